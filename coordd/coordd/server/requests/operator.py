"""Handle operator requests: bootstrap, membership changes, leadership transfer and log reads.

The reply is sent after the last of several steps. For `add-peer`, for example:

  1. `_add` validates the request and allows the new server to connect.
  2. After that server's handshake, `_continue_adding` proposes the new configuration.
  3. Once the configuration is committed, `run_once` sends the reply.

Every wait ends at the request's deadline. A membership change also fails when this server steps
down. The reply is then *outcome unknown*, unless nothing was proposed yet.
"""

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass

import msgspec

from coordd.errors import (
    BusyError,
    ConflictError,
    InvalidError,
    NotFoundError,
    NotLeaderError,
    OutcomeUnknownError,
    RequestError,
    StorageError,
)
from coordd.messages import client as wire
from coordd.messages import levels as features
from coordd.messages.archive import FollowLog
from coordd.messages.command import Command
from coordd.messages.datacenter import ServerElsewhere
from coordd.messages.reports import ClusterStatus, RootView
from coordd.raft.events import AddServer, MoveServer, RemoveServers
from coordd.raft.output import Accepted, LogEvent, Refusal
from coordd.resolver.hosts import is_numeric
from coordd.server.consensus.node import Node
from coordd.server.deps import Deps
from coordd.server.leader.auto_join import Admissions
from coordd.server.leader.duties import LeaderDuties
from coordd.server.leader.group_voters import health_of, weakness
from coordd.server.leader.membership_changes import MembershipChanges
from coordd.server.leader.placer import Placer, StatusSampler
from coordd.server.leader.reports import Reports
from coordd.server.leader.server_health import HealthWatch
from coordd.server.members import address_change
from coordd.server.members.bootstrap_advice import bootstraps_alone, next_step
from coordd.server.members.feature_levels import Levels
from coordd.server.peers import key_rotation
from coordd.server.peers.roster import Contact
from coordd.server.requests.log_reader import LogReader
from coordd.server.requests.proposals import refusal_error
from coordd.server.requests.status import Overview
from coordd.server.rpc.replies import Waiter, error_body
from coordd.server.rpc.validation import require_address, require_key, require_newcomer
from coordd.settings.formats import split_address
from coordd.settings.host_address import is_reachable
from coordd.types import Configuration, Member, ServerId, server_name

_MAX_WAITING = 64
_ANSWER_S = 5.0
"""How long a server waits for the leader to report why it is not admitted."""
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
    """Handles operator requests, and carries out the leader's automatic membership changes."""

    def __init__(
        self,
        node: Node,
        deps: Deps,
        levels: Levels,
        duties: LeaderDuties,
        log: LogReader,
        propose: Callable[[Command, float], None],
    ) -> None:
        """`propose` queues a command of the leader itself."""
        self._refusal: str | None = None
        """Why the leader does not admit this server, "" if it has not answered in time, or None."""
        self._admission_requested_at = math.inf
        """When this server discovered the cluster and requested admission."""
        self._node = node
        self._deps = deps
        self._replies = deps.replies
        self._roster = deps.roster
        self._resolver = deps.resolver
        self._links = deps.links
        self._levels = levels
        self._log = log
        self.overview = Overview(node, deps, levels, log)
        self._health = HealthWatch(node, levels)
        self.admissions = Admissions(node, self._health, deps.links.address_of, self._admit)
        self.reports = Reports(node, deps)
        self.changes = MembershipChanges(node, deps, duties, self.reports)
        self._sampler = StatusSampler(node, self._health)
        self.placer = Placer(node, deps, self.reports, StatusSampler(node, self._health), propose)
        self._adding: list[_Adding] = []
        self._pending_replies: list[_PendingReply] = []
        self.bootstrap_asked = deps.settings.bootstrap
        self.bootstrap_refusal = ""
        """Why this server does not bootstrap although it knows no member of a cluster, or ""."""
        self.awaited: Callable[[], list[str]] = list
        """Returns the names of the servers whose handshakes bootstrap is waiting for."""
        self._bootstrap_waiters: list[Waiter] = []

    # --- requests -----------------------------------------------------------------------------------------------------

    def handle(self, body: wire.Body, waiter: Waiter, now: float) -> wire.ReplyBody | None:
        """Handle a request. Returns None if the answer follows later. Raises: RequestError."""
        waiting = len(self._adding) + len(self._pending_replies) + self._log.waiting + len(self._bootstrap_waiters)
        if waiting >= _MAX_WAITING:
            raise BusyError("too many operator requests are pending: try again")
        match body:
            case wire.BootstrapRequest():
                self._bootstrap(waiter)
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
                return self._cluster_health(now)
            case _:
                raise InvalidError("not an operator request")
        return None

    def _cluster_health(self, now: float) -> wire.ClusterHealth:
        """Return the health of the servers, with the failure tolerance of the weakest Raft group."""
        root = self._health.report(now, self.overview.numeric)
        voters = [server_name(server.id) for server in root.servers if server.voter]
        healthy = self._health.healthy_voters(now)
        groups = tuple(health_of(status, healthy) for status in self.reports.groups(now))
        weak = [text for group in groups if (text := weakness(group, voters, root.failure_tolerance))]
        warnings = (*weak, *self.changes.advice(now), *self.overview.lost_names(), *self._bootstrap_warnings())
        return wire.ClusterHealth(
            root.healthy and not weak,
            min([root.failure_tolerance, *(group.failure_tolerance for group in groups)]),
            root.servers,
            (*root.advice, *warnings, *self.admissions.reasons, *self.placer.advice(now)),
            groups,
        )

    def _bootstrap_warnings(self) -> list[str]:
        members = self._node.members
        if len(members) == 1 or self._deps.delegated_acl is not None:
            return []
        hellos = map(self._levels.hello_of, members)
        return [bootstraps_alone(hello.name) for hello in hellos if hello and hello.bootstraps_alone]

    def exchange_with_parent(self, view: RootView, now: float) -> ClusterStatus:
        """In a Raft group, take the root cluster's membership and return the group's status."""
        self._health.root_view, self._levels.root_level = view, view.feature_level
        status = self._sampler.sample(self._deps.settings.cluster_name, now)
        return msgspec.structs.replace(status, servers=self.overview.servers().for_remote() if self._node.ready else ())

    def colocated_servers(self, cluster: str, now: float) -> tuple[ServerElsewhere, ...]:
        """Return the reported servers of a Raft group or, in a group, of the root cluster."""
        if (root := self._health.current_root(now)) is not None:
            return root.servers
        return next((status.servers for status in self.reports.groups(now) if status.group == cluster), ())

    def _hold_upgrade(self, request: wire.UpgradeRequest) -> wire.Ok:
        if self._levels.hold is None or self._levels.root_level is not None:
            raise ConflictError("a Raft group follows its root cluster's feature level: hold the upgrade there")
        try:
            self._levels.hold.set(held=request.hold)
        except StorageError as error:
            raise ConflictError(f"cannot store the hold: {error}") from error
        self._node.on_event(LogEvent("upgrade held" if request.hold else "upgrade hold ended", {}))
        return wire.Ok()

    def _bootstrap(self, waiter: Waiter) -> None:
        if self._node.configuration is not None:
            raise ConflictError("this server belongs to a cluster already")
        if not self._roster.listed():
            raise ConflictError("this server can only join a cluster, not bootstrap one: its configuration has [join]")
        if self.knows_cluster or self.bootstrap_refusal:
            raise ConflictError(self.next_step())
        self.bootstrap_asked = True
        self._bootstrap_waiters.append(waiter)

    @property
    def knows_cluster(self) -> bool:
        """Return whether there is already a cluster that this server belongs to or could join."""
        return bool(self._links.cluster_id or self._roster.vouched)

    def refused(self, reason: str) -> None:
        """Record why the cluster rejects this server, and log it if this server was a member."""
        if self._node.configuration is not None and reason != self._refusal:
            self._node.on_event(LogEvent("server not admitted", {"reason": reason}))
        self._refusal = reason

    def next_step(self) -> str:
        """Return instructions for the operator of this server, which has no configuration yet."""
        if self.bootstrap_refusal:
            return self.bootstrap_refusal
        cluster, key = self._links.cluster_id, self._roster.key_in_use()
        return next_step(self._deps.settings, self._deps.me, key, cluster, self._roster.vouched, self._refusal)

    def bootstrapped(self) -> None:
        self.bootstrap_asked = False
        self._end_bootstrap(wire.Ok(1, "the cluster is bootstrapped"))

    def bootstrap_failed(self, error: RequestError) -> None:
        self.bootstrap_asked = False
        self._end_bootstrap(error_body(error))

    def _end_bootstrap(self, body: wire.ReplyBody) -> None:
        for waiter in self._bootstrap_waiters:
            self._replies.send_to(waiter, body)
        self._bootstrap_waiters = []

    def require_leader(self) -> None:
        """Require that this server is a ready leader. Raises: NotLeaderError, BusyError."""
        if not self._node.leading:
            raise NotLeaderError("this server does not lead", self.overview.leader_address())
        if not self._node.ready:
            raise BusyError("the leader has just been elected and is catching up: try again")

    def _admit(self, request: wire.AddServerRequest, then: Callable[[wire.ReplyBody], None], now: float) -> None:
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
        self._require_accepted(self.changes.request(RemoveServers(servers), now, force=request.force))
        lost = self._lost()

        def remaining() -> list[Member]:
            configuration = self._committed()
            return [member for member in configuration.members if member.id in servers] if configuration else []

        def is_unknown() -> bool:
            """Return whether the removal may have failed. Any leader removes a departing server."""
            return lost() and not all(member.is_departing for member in remaining())

        def progress() -> str:
            return next(self.changes.advice(self._deps.clock()), "")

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
        self._require_accepted(self.changes.request(MoveServer(server, raft, client), now, force=request.force))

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
        self._require_accepted(self.changes.request(change, now))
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
        if self._deps.delegated_acl is None:
            self.placer.record_manual_transfer(server_name(chosen), now)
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
        """Continue requests that wait, and make changes that are due."""
        self._health.run_once(now)
        self.overview.run_once(now)
        self.changes.run_once(now)
        self._change_automatically(now)
        # The root cluster also places the leaders of its groups, once its servers exchange reports.
        if self._deps.delegated_acl is None or self._node.machine.feature_level < features.LEADER_REPORTS:
            self.reports.tick(now)
            self.placer.tick(now)
        self.admissions.run_once(now)
        if self._roster.vouched:
            self._admission_requested_at = min(self._admission_requested_at, now)
            if self._refusal is None and now - self._admission_requested_at >= _ANSWER_S:
                self._refusal = ""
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
        late = [waiter for waiter in self._bootstrap_waiters if waiter.deadline <= now]
        for waiter in late:
            missing = ", ".join(self.awaited()) or "the other servers"
            text = f"still waiting for a handshake from {missing}; bootstrap completes when it arrives"
            self._replies.send_to(waiter, error_body(OutcomeUnknownError(text)))
            self._bootstrap_waiters.remove(waiter)
        self._log.run_once(now)

    def _change_automatically(self, now: float) -> None:
        """Make the next automatic membership change. A rejected change is retried in the next
        iteration."""
        members = self._node.members if self._node.ready else ()
        if (change := key_rotation.completed(members, self._key_in_use)) is not None:
            if isinstance(self.changes.request(change, now), Accepted):
                self._node.on_event(LogEvent("key changed", {"server": change.server, "key": change.public_key}))
            return
        if (move := self._move_due(members, now)) is not None:
            # Forced, since the server is already reached at the new address.
            if isinstance(self.changes.request(move, now, force=True), Accepted):
                fields: dict[str, object] = {
                    "server": move.server,
                    "raft": move.raft_address,
                    "client": move.client_address,
                }
                self._node.on_event(LogEvent("moved", fields))
            return
        for advice in self._health.advice(now):
            if advice.change is not None:
                if isinstance(self.changes.request(advice.change, now), Accepted):
                    self._node.on_event(LogEvent("autopilot", {"why": advice.text}))
                return

    def _move_due(self, members: Iterable[Member], now: float) -> MoveServer | None:
        me = self._node.raft.replica.me

        def advertised_by(member: Member) -> tuple[str, str]:
            hello = self._levels.hello_of(member)
            return (hello.raft_address, hello.client_address) if hello else ("", "")

        def address_of(member: Member) -> str:
            if member.id != me:
                return self._links.address_of(member, now)
            if own := advertised_by(member)[0]:
                return self._resolver.choose(own)
            # This host may be on several networks, and only its peers know which address they reach
            # it at.
            addresses = [
                candidate
                for candidate in self._levels.reported_addresses().values()
                if is_reachable(split_address(candidate)[0])
            ]
            known = [candidate for candidate in addresses if candidate in self._resolver.addresses(member.raft_address)]
            return next(iter(known or addresses), "") or self._links.address_of(member, now)

        with_names = self._node.machine.feature_level >= features.HOST_NAMES
        return address_change.due(members, address_of, advertised_by, self._resolver, with_names=with_names)

    def _key_in_use(self, member: Member) -> str | None:
        own = member.id == self._node.raft.replica.me
        return self._roster.key_in_use() if own else self._levels.key_in_use(member)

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
        answer = self.changes.request(AddServer(member, replaces), now, force=request.force)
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
