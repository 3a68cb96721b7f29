"""Handle operator requests: bootstrap, membership changes, leadership transfer and log reads.

The reply is sent after the last of several steps. For `add-peer`, for example:

  1. `_add` validates the request and allows the new server to connect.
  2. After that server's handshake, `_continue_adding` proposes the new configuration.
  3. Once the configuration is committed, `run_once` sends the reply.

Every wait ends at the request's deadline. A membership change also fails when this server steps
down. The reply is then *outcome unknown*, unless nothing was proposed yet.
"""

from collections.abc import Callable
from dataclasses import dataclass

import msgspec

from coordd.errors import (
    BusyError,
    ConflictError,
    InvalidError,
    NotFoundError,
    NotLeaderError,
    OutcomeUnknownError,
    StorageError,
)
from coordd.messages import client as wire
from coordd.messages import levels as features
from coordd.messages.archive import FollowLog
from coordd.raft.events import AddServer, MoveServer, RemoveServers
from coordd.raft.output import Accepted, LogEvent, Refusal
from coordd.resolver.hosts import is_numeric
from coordd.server.consensus.node import Node
from coordd.server.deps import Deps
from coordd.server.leader.autopilot_runner import AutopilotRunner
from coordd.server.members.bootstrap_state import BootstrapState
from coordd.server.members.feature_levels import Levels
from coordd.server.peers import key_rotation
from coordd.server.peers.roster import Contact
from coordd.server.requests.log_reader import LogReader
from coordd.server.requests.proposals import refusal_error
from coordd.server.requests.status import Overview
from coordd.server.rpc.replies import Waiter, error_body
from coordd.server.rpc.validation import require_address, require_key, require_newcomer
from coordd.types import Configuration, Member, ServerId, server_name

_MAX_WAITING = 64
_ADMISSION_S = 10.0
"""Handshake timeout for a server that the leader admits automatically."""


@dataclass(slots=True)
class _Adding:
    waiter: Waiter
    contact: Contact
    request: wire.AddServerRequest
    automatic: bool = False
    """Whether the leader admits the server automatically, without an operator."""


@dataclass(slots=True)
class _PendingReply:
    """A request that is answered once `done` is true."""

    waiter: Waiter
    done: Callable[[], bool]
    answer: Callable[[], wire.ReplyBody]
    lost: Callable[[], bool] = lambda: False
    """Returns whether the outcome of the change can no longer be determined."""
    progress: Callable[[], str] = lambda: ""
    """Returns what the request is waiting for, if that is known."""


class Operator:
    """Handles operator requests, and holds those that wait for their replies."""

    def __init__(
        self,
        node: Node,
        deps: Deps,
        levels: Levels,
        log: LogReader,
        overview: Overview,
        autopilot: AutopilotRunner,
        bootstrap: BootstrapState,
    ) -> None:
        self._node = node
        self._deps = deps
        self._replies = deps.replies
        self._roster = deps.roster
        self._resolver = deps.resolver
        self._links = deps.links
        self._levels = levels
        self._log = log
        self.overview = overview
        self._autopilot = autopilot
        self._health = autopilot.health
        self._changes = autopilot.changes
        self.bootstrap = bootstrap
        self._adding: list[_Adding] = []
        self._pending_replies: list[_PendingReply] = []

    # --- requests -----------------------------------------------------------------------------------------------------

    def handle(self, body: wire.Body, waiter: Waiter, now: float) -> wire.ReplyBody | None:
        """Handle a request. Returns None if the answer follows later. Raises: RequestError."""
        waiting = len(self._adding) + len(self._pending_replies) + self._log.waiting + self.bootstrap.waiting
        if waiting >= _MAX_WAITING:
            raise BusyError("too many operator requests are pending: try again")
        match body:
            case wire.BootstrapRequest():
                self.bootstrap.request(body, waiter)
            case wire.AddServerRequest():
                self._add(body, waiter)
            case wire.RemoveServersRequest():
                self._remove(body, waiter, now)
            case wire.MoveServerRequest():
                self._move(body, waiter, now)
            case wire.ChangeKeyRequest():
                self._change_key(body, waiter, now)
            case wire.TransferRequest():
                self._transfer(body, waiter, now)
            case wire.UpgradeRequest():
                return self._hold_upgrade(body)
            case wire.LogRequest():
                self._log.ask(body, waiter)
            case FollowLog():
                self.require_leader()
                self._log.follow(body, waiter, self._links.cluster_id)
            case wire.HealthRequest():
                self.require_leader()
                return self._autopilot.cluster_health(now, self.overview.numeric, self.overview.lost_names())
            case _:
                raise InvalidError("not an operator request")
        return None

    def _hold_upgrade(self, request: wire.UpgradeRequest) -> wire.Ok:
        if self._levels.hold is None or self._levels.root_level is not None:
            raise ConflictError("a Raft group follows its root cluster's feature level: hold the upgrade there")
        try:
            self._levels.hold.set(held=request.hold)
        except StorageError as error:
            raise ConflictError(f"cannot store the hold: {error}") from error
        self._node.on_event(LogEvent("upgrade held" if request.hold else "upgrade hold ended", {}))
        return wire.Ok()

    def require_leader(self) -> None:
        """Require that this server is a ready leader. Raises: NotLeaderError, BusyError."""
        if not self._node.leading:
            raise NotLeaderError("this server does not lead", self.overview.leader_address())
        if not self._node.ready:
            raise BusyError("the leader has just been elected and is catching up: try again")

    def admit(self, request: wire.AddServerRequest, then: Callable[[wire.ReplyBody], None], now: float) -> None:
        """Start adding a server that the leader admits automatically. Raises: RequestError."""
        self._add(request, Waiter(b"", 0, now + _ADMISSION_S, then=then), automatic=True)

    def _add(self, request: wire.AddServerRequest, waiter: Waiter, *, automatic: bool = False) -> None:
        self.require_leader()
        require_newcomer(request)
        self._require_usable(request.raft_address, request.client_address)
        if request.standby:
            self._require_standby(request)
        contact = Contact(request.name, request.raft_address, request.client_address, request.public_key)
        configuration = self._node.configuration
        known = configuration.named(request.name) if configuration else None
        replaced = server_name(ServerId(request.replaces))
        if known is not None and replaced != known.name:
            raise ConflictError(f"server {request.name} is a member already; name it with --replaces to replace it")
        if known is not None and not (automatic or request.force):
            self._require_stopped(known)
        others = [m for m in self._node.members if m.name != replaced]
        key_rotation.require_free(others, request.public_key)
        if any(adding.contact.name == request.name for adding in self._adding):
            raise BusyError(f"server {request.name} is already being added: wait for that to finish")
        self._roster.expect(contact)
        self._links.follow_roster()
        self._adding.append(_Adding(waiter, contact, request, automatic))

    def _require_stopped(self, member: Member) -> None:
        """Raise BusyError if a running voter is to be replaced under its own name. Raft groups know
        servers by name, so they could not move from the one to the other."""
        if member.voter and self._node.machine.has_groups and not self._health.is_down(member.id):
            raise BusyError(
                f"server {member.name} is still responding, and may hold the data of Raft groups: give its replacement"
                " another name"
            )

    def _require_usable(self, *addresses: str) -> None:
        """Raise ConflictError if some server is too old for host names in these addresses."""
        if named := [address for address in addresses if address and not is_numeric(address)]:
            self._levels.require_level(features.HOST_NAMES, f"the name in {named[0]}")

    def _require_resolved(self, *addresses: str) -> None:
        """Raise ConflictError for unknown host names, BusyError while they are looked up."""
        for address in filter(None, addresses):
            if not self._resolver.choose(address):
                if error := self._resolver.error(address):
                    raise ConflictError(f"{error}; nothing was changed")
                raise BusyError(f"{address} is being looked up: try again")

    def _require_standby(self, request: wire.AddServerRequest) -> None:
        """Check that a standby can be added. Raises: ConflictError."""
        self._levels.require_level(features.STANDBYS, "a standby")
        replaced = self._find(request.replaces) if request.replaces else None
        if self._node.configuration and replaced in self._node.configuration.voters:
            raise ConflictError(f"{request.replaces} votes, and a standby does not: add this one without --standby")

    def _remove(self, request: wire.RemoveServersRequest, waiter: Waiter, now: float) -> None:
        self.require_leader()
        if self._has_followed_removal(request.servers):
            self._replies.send_to(waiter, wire.Ok(0, f"removed: {', '.join(request.servers)}"))
            return
        servers = tuple(map(self._find, request.servers))
        self._require_accepted(self._changes.request(RemoveServers(servers), now, force=request.force))
        lost = self._lost()

        def remaining() -> list[Member]:
            configuration = self._committed()
            return [member for member in configuration.members if member.id in servers] if configuration else []

        def is_unknown() -> bool:
            """Return whether the removal may have failed. Any leader removes a departing server."""
            return lost() and not all(member.is_departing for member in remaining())

        def progress() -> str:
            return next(self._changes.advice(self._deps.clock()), "")

        answer = wire.Ok(0, f"removed: {', '.join(servers)}")
        self._pending_replies.append(
            _PendingReply(waiter, lambda: not remaining(), lambda: answer, is_unknown, progress)
        )

    def _has_followed_removal(self, names: tuple[str, ...]) -> bool:
        """Return whether this is a Raft group, and these servers have left both it and the root cluster."""
        root = self._health.root_view
        if root is None or not names:
            return False
        members = {*root.voters, *root.non_voters, *(member.name for member in self._node.members)}
        return members.isdisjoint(server_name(ServerId(name)) for name in names)

    def _move(self, request: wire.MoveServerRequest, waiter: Waiter, now: float) -> None:
        self.require_leader()
        server = self._find(request.server)
        members = self._node.members
        (old,) = (member for member in members if member.id == server)
        raft, client = request.raft_address or old.raft_address, request.client_address or old.client_address
        require_address("Raft", raft)
        require_address("client", client)
        self._require_usable(request.raft_address, request.client_address)
        if not request.force:
            self._require_resolved(request.raft_address, request.client_address)
        for member in members:
            if member.id != server and {raft, client} & {member.raft_address, member.client_address}:
                raise ConflictError(f"server {member.name} has one of these addresses: nothing was changed")
        self._require_accepted(self._changes.request(MoveServer(server, raft, client), now, force=request.force))

        def moved() -> bool:
            configuration = self._committed()
            member = configuration.member(server) if configuration else None
            return member is not None and (member.raft_address, member.client_address) == (raft, client)

        self._pending_replies.append(
            _PendingReply(waiter, moved, lambda: wire.Ok(0, f"{server} is at {raft} and {client}"), self._lost())
        )

    def _change_key(self, request: wire.ChangeKeyRequest, waiter: Waiter, now: float) -> None:
        self.require_leader()
        require_key(request.public_key)
        self._levels.require_level(features.KEY_ROTATION, "another key")
        server = self._find(request.server)
        change = key_rotation.announced(self._node.members, server, request.public_key)
        self._require_accepted(self._changes.request(change, now))
        replica = self._node.raft.replica
        index = replica.configuration_index

        def known() -> bool:
            """Return whether the affected server has the committed entry or is down. A server that
            is down queries the cluster when it starts."""
            peer = replica.leading.peers.get(server) if replica.leading else None
            informed = (
                server == replica.me or (peer is not None and peer.match >= index) or self._health.is_down(server)
            )
            return replica.log.commit >= index and informed

        text = f"{server} may start with the key {request.public_key}"
        self._pending_replies.append(_PendingReply(waiter, known, lambda: wire.Ok(0, text), self._lost()))

    def _transfer(self, request: wire.TransferRequest, waiter: Waiter, now: float) -> None:
        self.require_leader()
        target = self._find(request.server) if request.server else None
        if target == self._node.raft.replica.me:
            raise ConflictError(f"server {request.server} is already the leader")
        if self._node.configuration is not None and len(self._node.configuration.voters) == 1:
            raise ConflictError("there is no other server that could lead")
        if target is not None:
            self._require_able_to_lead(target, request.server, now)
        chosen = self._node.transfer(target, now)
        if isinstance(chosen, Refusal):
            raise refusal_error(chosen)
        if not self._deps.is_group:
            self._autopilot.placer.record_manual_transfer(server_name(chosen), now)
        term = self._node.raft.replica.term

        def ended() -> bool:
            replica = self._node.raft.replica
            taken_over = replica.term > term and replica.leader is not None
            return taken_over or (replica.leading is not None and replica.leading.transfer is None)

        def outcome() -> wire.ReplyBody:
            leader = self._node.raft.replica.leader
            if leader == self._node.raft.replica.me:
                return error_body(
                    BusyError("the chosen server did not take over in time: this one is still the leader")
                )
            if target not in (None, leader):
                return error_body(ConflictError(f"leadership was lost to another server: {leader} leads now"))
            return wire.Ok(0, f"{leader} leads now")

        self._pending_replies.append(_PendingReply(waiter, ended, outcome))

    def _require_able_to_lead(self, target: ServerId, name: str, now: float) -> None:
        """Refuse a transfer that can't succeed, because each attempt pauses writes for an election timeout."""
        if self._health.is_down(target):
            raise ConflictError(f"server {name} is not responding; start it, or name another server")
        replica = self._node.raft.replica
        healthy = replica.healthy_voters(replica.leading, now) if replica.leading else ()
        if all(progress.peer != target for progress in healthy):
            raise BusyError(f"server {name} is not a healthy voter at the moment: try again")

    def _require_accepted(self, answer: Accepted | Refusal) -> None:
        if isinstance(answer, Refusal):
            if answer in (Refusal.UNKNOWN_SERVER,):
                raise NotFoundError(answer.value)
            if answer in (Refusal.NOT_LEADER, Refusal.BUSY, Refusal.TRANSFERRING, Refusal.NOT_READY, Refusal.UNHEARD):
                raise refusal_error(answer)
            if answer is Refusal.CHANGE_PENDING:
                raise BusyError(answer.value)
            raise ConflictError(answer.value)

    def _find(self, name: str) -> ServerId:
        configuration = self._node.configuration
        if configuration is not None:
            member = configuration.member(ServerId(name)) or configuration.named(name)
            if member is not None:
                return member.id
        raise NotFoundError(f"no server {name} in the configuration")

    # --- progress -----------------------------------------------------------------------------------------------------

    def run_once(self, now: float) -> None:
        """Continue the requests that wait, after the components that they wait for."""
        self.overview.run_once(now)
        self._autopilot.run_once(now)
        self.bootstrap.run_once(now)
        for adding in list(self._adding):
            try:
                settled = self._continue_adding(adding, now)
            except Exception as error:
                self._replies.send_to(adding.waiter, error_body(self._node.to_request_error(error)))
                settled = True
            if settled:
                self._adding.remove(adding)
                self._roster.stop_expecting(adding.contact.name)
                self._links.follow_roster()
        still = []
        for pending in self._pending_replies:
            if pending.done():
                self._replies.send_to(pending.waiter, pending.answer())
            elif pending.lost():
                text = "leadership was lost before the change was known to be committed: check the list of servers"
                self._replies.send_to(pending.waiter, error_body(OutcomeUnknownError(text)))
            elif pending.waiter.deadline <= now:
                text = f"not finished in time: {pending.progress() or 'the change is still in progress'}"
                self._replies.send_to(pending.waiter, error_body(OutcomeUnknownError(text)))
            else:
                still.append(pending)
        self._pending_replies = still
        self._log.run_once(now)

    def _continue_adding(self, adding: _Adding, now: float) -> bool:
        """Propose the new server's configuration after its handshake. Returns whether this step is
        finished. Raises: RequestError."""
        self.require_leader()
        if adding.waiter.deadline <= now:
            error = self._resolver.error(adding.contact.raft_address)
            raise ConflictError(
                f"server {adding.contact.name} has not completed a handshake from {adding.contact.raft_address} with that key;"
                f" nothing was changed{f' ({error})' if error else ''}"
            )
        server = self._roster.identity_under(adding.contact.public_key)
        if server is None or not self._levels.has_heard(adding.contact.public_key):
            return False  # a joining server is known before its hello reports its feature level
        self._levels.require_of_newcomer(adding.contact.public_key)
        request, contact = adding.request, adding.contact
        member = Member(
            server,
            contact.raft_address,
            contact.client_address,
            contact.public_key,
            voter=False,
            promote=not (request.learner or request.standby),
            standby=True if request.standby else msgspec.UNSET,
            admitted=True if adding.automatic else msgspec.UNSET,
        )
        replaces = self._find(request.replaces) if request.replaces else None
        answer = self._changes.request(AddServer(member, replaces), now, force=request.force)
        if answer in (Refusal.CHANGE_PENDING, Refusal.NOT_READY, Refusal.TRANSFERRING, Refusal.UNHEARD):
            return False
        self._require_accepted(answer)
        text = f"{server} is a learner" + (" and becomes a voter when caught up" if member.promote else "")
        if member.standby:
            text = f"{server} stands by"

        def added() -> bool:
            configuration = self._committed()
            return configuration is not None and configuration.member(server) is not None

        self._pending_replies.append(_PendingReply(adding.waiter, added, lambda: wire.Ok(0, text), self._lost()))
        return True

    def _lost(self) -> Callable[[], bool]:
        """Return a predicate that is true once the current leadership has ended."""
        replica = self._node.raft.replica
        term = replica.term
        return lambda: replica.leading is None or replica.term != term

    def _committed(self) -> Configuration | None:
        replica = self._node.raft.replica
        return replica.configuration_at(replica.log.commit)[1]
