"""One participant in the bootstrap protocol. It applies the rules of `protocol.py` and returns the
messages to send.

The caller transports them, and calls `run_once` about once a second while there is no leader. `run_once`
retransmits whatever is still needed, because any message may be lost.
"""

import uuid
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TypeAlias

from coordd.errors import DiskFullError
from coordd.messages.bootstrap import (
    NO_BALLOT,
    AlreadyMember,
    Ballot,
    BallotRejected,
    BootstrapMessage,
    BootstrapReply,
    BootstrapRequested,
    Commit,
    Prepare,
    Promise,
    Refused,
)
from coordd.server.bootstrap import protocol
from coordd.storage.bootstrap import BootstrapRecord
from coordd.types import Configuration, Member, server_name

Outgoing: TypeAlias = list[tuple[str, BootstrapMessage]]
"""Messages to send, each with the name of its receiver."""

_PROPOSER = ""
"""Key in `obstacles` for the sender of a prepare, which may claim to be the proposer under any
name."""


class BootstrapParticipant:
    """One server's state in the bootstrap protocol, as proposer or acceptor."""

    def __init__(
        self,
        *,
        me: Member,
        cluster_name: str,
        names: Sequence[str],
        record: BootstrapRecord,
        write: Callable[[BootstrapRecord], None],
        cluster_id: Callable[[], str],
        draw_id: Callable[[], str] = lambda: uuid.uuid4().hex,
    ) -> None:
        """Create the participant.

        - `names` are the bootstrapping servers. This server need not be one of them.
        - `write` must make a record durable before it returns.
        - `cluster_id` returns the cluster that this server belongs to, or "".
        """
        self._me = me
        self._cluster_name = cluster_name
        self._names = tuple(sorted(names))
        self._others = [name for name in self._names if name != me.name]
        self._record = record
        self._write = write
        self._led_cluster_id = cluster_id
        self._new_cluster_id = draw_id
        self.wanted = False
        """Whether an operator or another server has requested a bootstrap."""
        self.paused = False
        """Whether this server must not begin a bootstrap now, even if one is wanted."""
        self._preparing = False
        """Whether this process is in the prepare phase of the ballot in its record."""
        self._heard: Ballot = NO_BALLOT
        """The highest ballot seen from another server."""
        self._committed: set[str] = set()
        """Names of the other servers known to have committed the same configuration."""
        self._answers: dict[str, Promise | AlreadyMember] = {}
        """Each server's latest response to the proposer's ballot."""
        self._commit_message = Commit(record.told, record.configuration) if record.configuration else None
        self.obstacles: dict[str, str] = {}
        """Problems that block the bootstrap until an operator fixes them, by server name."""

    @property
    def is_proposer(self) -> bool:
        return self._names[:1] == (self._me.name,)

    @property
    def configuration(self) -> Configuration | None:
        """Return the log's initial configuration, or None. The proposer campaigns as soon as it has
        a log, so it waits until a majority has committed the configuration."""
        waits = self.is_proposer and 2 * (1 + len(self._committed)) <= len(self._names)
        return None if waits else self._record.configuration

    def _cluster_id(self) -> str:
        own = self._record.configuration
        return own.cluster_id if own else self._led_cluster_id()

    @property
    def missing(self) -> list[str]:
        """Return the names of the servers that this one waits for."""
        return [name for name in self._others if name not in self._answers] if self.is_proposer else [*self._names[:1]]

    # --- --- proposer -----------------------------------------------------------------------------------------------------

    def run_once(self) -> Outgoing:
        """Return the messages to send now. Raises: StorageError."""
        try:
            return self._due_messages()
        except DiskFullError as error:
            self.obstacles[self._me.name] = f"server {self._me.name}: {error}"
            return []

    def _due_messages(self) -> Outgoing:
        if self._record.configuration is None and (self._cluster_id() or self.paused or not self.wanted):
            self._preparing, self._commit_message = False, None
            return []
        if self.is_proposer and self._needs_ballot():
            self._persist(protocol.prepare(self._record, self._me.id, self._heard))
            self._preparing, self._answers, self._commit_message = True, {}, None
        self._conclude()
        if self.wanted and not self.is_proposer and self._commit_message is None:
            return [(name, BootstrapRequested(self._me.id)) for name in self._names[:1]]
        prepare = Prepare(self._record.promised, self._cluster_name, self._names)
        prepares: Outgoing = [(name, prepare) for name in self._others if self._preparing]
        return prepares + self._commits()

    def _needs_ballot(self) -> bool:
        """Return whether the proposer needs a new ballot. Each ballot carries only one
        configuration."""
        if self._preparing and self._heard > self._record.promised:
            return True
        if self._record.configuration is not None:
            return not self._preparing and self._heard > self._record.told
        if self._commit_message is not None:  # the configuration belongs to a cluster without this server
            known = self._commit_message.configuration.cluster_id
            return all(isinstance(a, Promise) or a.cluster_id != known for a in self._answers.values())
        return not self._preparing

    def give_up(self) -> None:
        """Stop proposing until a bootstrap is requested again."""
        self.wanted = False
        self.obstacles.clear()

    def answered(self, name: str, answer: BootstrapReply) -> Outgoing:
        """Handle a response from the server reached under this name. Return the messages to send
        immediately. Raises: StorageError."""
        sender = answer.member.id if isinstance(answer, Promise) else answer.sender
        self.obstacles.pop(name, None)
        if isinstance(answer, AlreadyMember) and answer.cluster_id == self._cluster_id():
            self._committed.add(name)
        elif isinstance(answer, AlreadyMember) and not self._awaits_commit(answer):
            self.obstacles[name] = (
                f"server {name} belongs to a cluster already, {answer.cluster_id}: start the other servers of that cluster;"
                f" if their disks are permanently lost, run `coordctl operator recover` on {name}"
            )
        if server_name(sender) != name:
            self.obstacles[name] = f"the name {name} resolves to server {server_name(sender)}: fix one of the names"
        elif isinstance(answer, Refused):
            self.obstacles[name] = answer.reason
        elif isinstance(answer, BallotRejected):
            self._heard = max(self._heard, answer.ballot)
        elif self._preparing and answer.ballot == self._record.promised:
            self._answers[name] = answer
            if self._commit_message is None:
                with suppress(DiskFullError):  # `run_once` tries again, and reports the full disk
                    self._conclude()
                return self._commits()
        return []

    def _awaits_commit(self, answer: AlreadyMember) -> bool:
        """Return whether this server is in the sender's configuration but has not committed it
        yet."""
        bootstrapped = answer.configuration
        return (
            self._record.configuration is None
            and bootstrapped is not None
            and bootstrapped.member(self._me.id) is not None
        )

    def _conclude(self) -> None:
        if not self._preparing or self._commit_message is not None:
            return
        ballot = self._record.promised
        configuration = protocol.conclude(self._record, self._me, self._answers, self._others, self._make)
        if configuration is None:
            return
        record = protocol.commit(self._record, self._me.id, ballot, configuration)
        if record is not None:
            self._persist(record)
            self._preparing = False
        self._commit_message = Commit(ballot, configuration)

    def _make(self, members: tuple[Member, ...]) -> Configuration:
        return Configuration(self._new_cluster_id(), self._cluster_name, members)

    def _commits(self) -> Outgoing:
        commit = self._commit_message
        if commit is None:
            return []
        members = {member.name for member in commit.configuration.members}
        return [(name, commit) for name in self._others if name in members]

    # --- --- acceptor -----------------------------------------------------------------------------------------------------

    def heard(self, message: BootstrapMessage) -> BootstrapReply | None:
        """Handle a request and return the response, if any. Raises: StorageError."""
        if isinstance(message, BootstrapRequested):
            if cluster_id := self._cluster_id():
                return AlreadyMember(NO_BALLOT, self._me.id, cluster_id, self._record.configuration)
            self.wanted = True
            return Refused(self._me.id, "; ".join(self.obstacles.values())) if self.obstacles else None
        try:
            return self._handle_prepare(message) if isinstance(message, Prepare) else self._handle_commit(message)
        except DiskFullError as error:
            return Refused(self._me.id, f"server {self._me.name}: {error}")

    def _handle_prepare(self, message: Prepare) -> BootstrapReply:
        proposer = server_name(message.ballot[1])
        if reason := self._difference(message, proposer):
            self.obstacles[_PROPOSER] = reason
            return Refused(self._me.id, reason)
        self.obstacles.pop(_PROPOSER, None)
        record, reply = protocol.handle_prepare(self._record, self._me, self._cluster_id(), message.ballot)
        self._persist(record)
        return reply

    def _difference(self, message: Prepare, founder: str) -> str:
        """Return the mismatch that prevents the two servers from bootstrapping together, or ""."""
        if message.cluster_name != self._cluster_name:
            return (
                f"server {founder} calls its cluster {message.cluster_name}, server {self._me.name} calls it"
                f" {self._cluster_name}: give both the same cluster_name"
            )
        if founder == self._me.name:
            return f"two servers are called {founder}: give one of them another name"
        if message.names != self._names or self._me.name not in self._names:
            return (
                f"server {founder} bootstraps a cluster of {', '.join(message.names)}, but the file of {self._me.name} names"
                f" {', '.join(self._names) or 'no servers'}: give both the same list"
            )
        return ""

    def _handle_commit(self, message: Commit) -> BootstrapReply:
        cluster_id, own = self._cluster_id(), self._record.configuration
        if own is None and cluster_id in ("", message.configuration.cluster_id):
            record = protocol.commit(self._record, self._me.id, message.ballot, message.configuration)
            if record is not None:
                self._persist(record)
                self._commit_message = message
                cluster_id, own = message.configuration.cluster_id, message.configuration
            elif not cluster_id:
                return BallotRejected(self._record.promised, self._me.id)
        return AlreadyMember(message.ballot, self._me.id, cluster_id, own)

    def _persist(self, record: BootstrapRecord) -> None:
        """Persist a changed record. A promise is valid only once it is durable."""
        if record != self._record:
            self._write(record)
            self._record = record
