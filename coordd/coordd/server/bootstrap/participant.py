"""One participant in the bootstrap protocol. It applies the rules of `protocol.py` and returns the
messages to send.

The caller transports them, and calls `run_once` about once a second while there is no leader. `run_once`
retransmits whatever is still needed, because any message may be lost.

A server that has heard of a cluster with its name makes no promise and creates no cluster, unless an
operator forces it after that cluster has fallen silent. It still helps to complete a bootstrap that has
been decided.
"""

import uuid
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TypeAlias

from msgspec.structs import replace

from coordd.errors import ConfigError, DiskFullError
from coordd.messages import levels
from coordd.messages.bootstrap import (
    NO_BALLOT,
    AclDigests,
    AlreadyMember,
    Ballot,
    BallotRejected,
    BootstrapMessage,
    BootstrapReply,
    BootstrapRequested,
    Commit,
    Initiator,
    Pending,
    Prepare,
    Promise,
    Refused,
    Terms,
)
from coordd.messages.command import RaiseFeatureLevel, encode
from coordd.messages.entry import CommandHeader, encode_command
from coordd.server.bootstrap import protocol
from coordd.server.members.bootstrap_advice import has_heard_of, is_in_contact, waits_for_operator
from coordd.server.members.initial_acl import InitialAcl
from coordd.storage.bootstrap import BootstrapRecord
from coordd.types import BOOTSTRAP_TERM, Configuration, Member, server_name

Outgoing: TypeAlias = list[tuple[str, BootstrapMessage]]
"""Messages to send, each with the name of its receiver."""

_PROPOSER = ""
"""Key in `obstacles` for the sender of a prepare, which may claim to be the proposer under any
name."""
_FORCED_ROUNDS = 3
"""For how many calls of `run_once` a forced request counts. The requester repeats it while the
operator waits."""


def initial_entries(level: int, acl: InitialAcl | None) -> tuple[bytes, ...]:
    """Return the log entries after the initial configuration. They have no time: the cluster's clock
    starts with its first leader."""
    rise = [RaiseFeatureLevel(BOOTSTRAP_TERM, level)] if level > levels.FIRST else []
    commands = [*rise, *(acl.commands() if acl else ())]
    return tuple(encode_command(CommandHeader(state_time=0), encode(command)) for command in commands)


def _acl_difference(first: str, its_acl: AclDigests, second: str, other_acl: AclDigests) -> str:
    """Return how the `[initial_acl]` of two servers differs, or ""."""
    if its_acl == other_acl:
        return ""
    if not its_acl or not other_acl:
        has, lacks = (first, second) if its_acl else (second, first)
        return f"server {has} has [initial_acl], but {lacks} lacks it: give both the same"
    keys = sorted({key for key, _ in set(its_acl) ^ set(other_acl)})
    return f"servers {first} and {second} differ in initial_acl.{' and '.join(keys)}: give both the same"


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
        level: int = levels.FIRST,
        read_acl: Callable[[], InitialAcl | None] = lambda: None,
        needs_operator: bool = False,
    ) -> None:
        """Create the participant.

        - `names` are the bootstrapping servers. This server need not be one of them.
        - `write` must make a record durable before it returns.
        - `cluster_id` returns the cluster that this server belongs to, or "".
        - `level` is the highest feature level at which the cluster may start.
        - `read_acl` returns the initial access control, or raises ConfigError.
        - With `needs_operator`, the settings of other servers can't start a bootstrap.
        """
        self._me = me
        self._cluster_name = cluster_name
        self._names = tuple(sorted(names))
        self._others = [name for name in self._names if name != me.name]
        self._record = record
        self._write = write
        self._led_cluster_id = cluster_id
        self._new_cluster_id = draw_id
        self._level = level
        self._read_acl = read_acl
        self._needs_operator = needs_operator
        self.wanted = False
        """Whether the settings of this or another server ask for a bootstrap."""
        self._is_requested = False
        """Whether an operator has asked for it. This is never stored."""
        self._forced_rounds = 0
        self.paused = False
        """Whether this server must neither begin a bootstrap nor promise now."""
        self.is_in_contact = False
        """Whether a server of the cluster in `heard_of` seems to be running."""
        self._reported_missing = self._names[:1]
        """The servers that the proposer waits for, as far as this acceptor knows."""
        self._preparing = False
        """Whether this process is in the prepare phase of the ballot in its record."""
        self._heard: Ballot = NO_BALLOT
        """The highest ballot seen from another server."""
        self._committed: set[str] = set()
        """Names of the other servers known to have committed the same configuration."""
        self._answers: dict[str, Promise | AlreadyMember] = {}
        """Each server's latest response to the proposer's ballot."""
        self._commit_message = Commit(record.told, own, record.entries) if (own := record.configuration) else None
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

    @property
    def entries(self) -> tuple[bytes, ...]:
        """Return the log entries that follow `configuration`."""
        return self._record.entries

    @property
    def heard_of(self) -> str:
        """Return the id of the cluster that keeps this server from bootstrapping, or ""."""
        return "" if self._record.configuration else self._record.heard_of

    def hear_of(self, cluster_id: str) -> None:
        """Record that a cluster of this name exists without this server. Raises: StorageError."""
        if not self._cluster_id() and not self._record.heard_of:
            self._record = replace(self._record, heard_of=cluster_id)
            with suppress(DiskFullError):  # a promise can't be stored either
                self._write(self._record)

    def request(self, *, force: bool = False) -> None:
        """Take an operator's request, which lasts until `give_up`. `force` must be repeated."""
        if not self._is_requested or (force and not self._forced_rounds):
            self.obstacles.clear()  # they may have been fixed since
        self._is_requested = True
        if force:
            self._forced_rounds = _FORCED_ROUNDS

    @property
    def _initiator(self) -> Initiator:
        return "force" if self._forced_rounds else "operator" if self._is_requested else "settings"

    def _cluster_id(self) -> str:
        own = self._record.configuration
        return own.cluster_id if own else self._led_cluster_id()

    @property
    def missing(self) -> list[str]:
        """Return the names of the servers that this one waits for."""
        if not self.is_proposer:
            return list(self._reported_missing)
        answered = self._committed if self._record.configuration else self._answers
        return [name for name in self._others if name not in answered]

    # --- --- proposer -----------------------------------------------------------------------------------------------------

    def run_once(self) -> Outgoing:
        """Return the messages to send now. Raises: StorageError."""
        try:
            return self._due_messages()
        except (DiskFullError, ConfigError) as error:
            self.obstacles[self._me.name] = f"server {self._me.name}: {error}"
            return self._commits()
        finally:
            self._forced_rounds = max(0, self._forced_rounds - 1)

    def _due_messages(self) -> Outgoing:
        self.obstacles.pop(self._me.name, None)
        if self._record.configuration is None and not self._is_active():
            self._preparing, self._commit_message = False, None
            return []
        if self.is_proposer and self._needs_ballot():
            self._persist(protocol.prepare(self._record, self._me.id, self._heard))
            self._preparing, self._answers, self._commit_message = True, {}, None
        self._conclude()
        if not self.is_proposer and self._commit_message is None:
            return [(name, BootstrapRequested(self._me.id, self._initiator)) for name in self._names[:1]]
        if not self._preparing:
            return self._commits()
        acl = self._terms(self._read_acl()).acl
        initiator = self._initiator
        if initiator == "settings" and (self._record.configuration or self.heard_of):
            initiator = "operator"  # this ballot can only complete a bootstrap that has been decided
        prepare = Prepare(self._record.promised, self._cluster_name, self._names, acl, initiator)
        prepares: Outgoing = [(name, prepare) for name in self._others]
        return prepares + self._commits()

    def _is_active(self) -> bool:
        """Return whether this server, which has committed nothing, sends messages."""
        if self._cluster_id() or self.paused:
            return False
        if reason := self._existing_cluster(self._initiator):
            self.obstacles[self._me.name] = reason
            # This proposer's ballot may keep members of that cluster from committing its configuration.
            return self.is_proposer and self._record.promised != NO_BALLOT
        return self.wanted or self._is_requested

    def _existing_cluster(self, initiator: Initiator) -> str:
        """Return why this server takes no part in a new cluster, or ""."""
        if not self.heard_of:
            return ""
        if "force" not in (initiator, self._initiator):
            return has_heard_of(self._me.name, self._cluster_name, self.heard_of)
        return is_in_contact(self._me.name, self._cluster_name) if self.is_in_contact else ""

    def _terms(self, acl: InitialAcl | None) -> Terms:
        return Terms(self._level, acl.digests if acl else ())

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
        """Forget the operator's request."""
        self._is_requested, self._forced_rounds = False, 0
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
            self._answers.pop(name, None)  # it may have heard of a cluster since its promise
        elif isinstance(answer, Pending):
            self._reported_missing = answer.missing
        elif isinstance(answer, BallotRejected):
            self._heard = max(self._heard, answer.ballot)
        elif self._preparing and answer.ballot == self._record.promised:
            self._answers[name] = answer
            if self._commit_message is None:
                with suppress(DiskFullError, ConfigError):  # `run_once` tries again, and reports the error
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
        ballot, acl = self._record.promised, self._read_acl()
        terms = self._terms(acl)
        for name, answer in self._answers.items():  # the token files may have changed since the prepare
            if isinstance(answer, Promise) and answer.terms.acl != terms.acl:
                self.obstacles[name] = _acl_difference(self._me.name, terms.acl, name, answer.terms.acl)

        def create(members: tuple[Member, ...], level: int) -> protocol.InitialLog:
            configuration = Configuration(self._new_cluster_id(), self._cluster_name, members)
            return protocol.InitialLog(configuration, initial_entries(level, acl))

        may_create = (self.wanted or self._is_requested) and not self._existing_cluster(self._initiator)
        own = Promise(ballot, self._me, terms) if may_create else None
        value = protocol.conclude(self._record, own, self._answers, self._others, create)
        if value is None:
            return
        record = protocol.commit(self._record, self._me.id, ballot, value)
        if record is not None:
            self._persist(record)
            self._preparing = False
        self._commit_message = Commit(ballot, *value)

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
            return self._handle_request(message.initiator)
        try:
            return self._handle_prepare(message) if isinstance(message, Prepare) else self._handle_commit(message)
        except DiskFullError as error:
            return Refused(self._me.id, f"server {self._me.name}: {error}")
        except ConfigError as error:
            reason = self.obstacles[_PROPOSER] = f"server {self._me.name}: {error}"
            return Refused(self._me.id, reason)

    def _handle_request(self, initiator: Initiator) -> BootstrapReply | None:
        if cluster_id := self._cluster_id():
            return AlreadyMember(NO_BALLOT, self._me.id, cluster_id, self._record.configuration, self.entries)
        if initiator != "settings":
            self.request(force=initiator == "force")
        elif not self._needs_operator:
            self.wanted = True
        elif not self._is_requested:
            return Refused(self._me.id, waits_for_operator(self._me.name))
        reason = "; ".join(self.obstacles.values())
        if initiator == "settings":
            return Refused(self._me.id, reason) if reason else None
        if reason:
            self.give_up()  # the operator gets the reason
        return Refused(self._me.id, reason) if reason else Pending(self._me.id, tuple(self.missing))

    def _handle_prepare(self, message: Prepare) -> BootstrapReply | None:
        proposer, terms = server_name(message.ballot[1]), Terms()
        reason = self._difference(message, proposer)
        if not reason and not self._cluster_id():
            if objection := self._objection(message.initiator):
                return Refused(self._me.id, objection)
            if self.paused:
                return None
            terms = self._terms(self._read_acl())
            reason = _acl_difference(proposer, message.acl, self._me.name, terms.acl)
        if reason:
            self.obstacles[_PROPOSER] = reason
            return Refused(self._me.id, reason)
        self.obstacles.pop(_PROPOSER, None)
        record, reply = protocol.handle_prepare(self._record, self._me, self._cluster_id(), message.ballot, terms)
        self._persist(record)
        return reply

    def _objection(self, initiator: Initiator) -> str:
        """Return why this server makes no promise to anybody, or ""."""
        lacks_operator = self._needs_operator and initiator == self._initiator == "settings"
        return self._existing_cluster(initiator) or (waits_for_operator(self._me.name) if lacks_operator else "")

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
            value = protocol.InitialLog(message.configuration, message.entries)
            record = protocol.commit(self._record, self._me.id, message.ballot, value)
            if record is not None:
                self._persist(record)
                self._commit_message = message
                cluster_id, own = message.configuration.cluster_id, message.configuration
            elif not cluster_id:
                return BallotRejected(self._record.promised, self._me.id)
        return AlreadyMember(message.ballot, self._me.id, cluster_id, own, self.entries)

    def _persist(self, record: BootstrapRecord) -> None:
        """Persist a changed record. A promise is valid only once it is durable."""
        if record != self._record:
            self._write(record)
            self._record = record
