"""The server's side of the gateway to remote datacenters.

The gateway process runs only while a datacenter is joined. If it exits or hangs, it is restarted
with backoff, and requests in flight fail with `outcome-unknown`.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec

from coordd.access.authorizer import ALLOW_ALL
from coordd.backoff import time_to_work
from coordd.errors import BusyError, InvalidError, NoPathError, OutcomeUnknownError, RequestError, TransportError
from coordd.messages import gateway
from coordd.messages.client import Read, ReadResult, ReplyBody, Servers, ServersRequest, Write
from coordd.messages.codec import decode_body, unwrap_forwarded, wrap_for_forwarding
from coordd.messages.command import Command, command_decoder
from coordd.messages.datacenter import DatacenterInfo, Elsewhere, RenewDatacenter, ServerElsewhere
from coordd.messages.entry import UNREADABLE
from coordd.messages.groups import EndMove
from coordd.messages.mirror import CopyKeys, ListCopies, Mirrors
from coordd.messages.prepared_query import PreparedQuery
from coordd.messages.query import TokenRules
from coordd.messages.value_count import decoded_size
from coordd.quotas import OF_CONNECTION, OF_TOKEN, UNAUTHENTICATED, AcceptedTokens, Caller
from coordd.server.consensus.node import Node
from coordd.server.deps import Deps
from coordd.server.rpc.quotas import RequestQuota
from coordd.server.rpc.replies import Waiter, Waits, error_body
from coordd.server.runtime.child_process import Process, Restarts, start_child
from coordd.state.schema import DatacenterRow
from coordd.transport.pipe import Pipe

PROPOSED: frozenset[type] = frozenset((RenewDatacenter, CopyKeys, EndMove))
"""Commands that only the gateway may propose. No token may send them."""
NO_PATH = "No path to datacenter"
"""Consul's error text, which its clients match on."""
MAX_REQUESTS, MAX_WAITING = 2_048, 8_192
"""Limits per remote datacenter: requests in flight, and blocking queries."""
_SILENT_S = 15.0
"""A gateway that is silent for this long is considered hung."""
_RENEW_S, _RENEW_COLOCATED_S = 10.0, 1.0
_PROPOSAL_S = 30.0


class _Traffic:
    """The requests to one datacenter."""

    def __init__(self, name: str) -> None:
        self.passed = self.refused = 0
        """Number of requests since this server started."""
        self.requests = RequestQuota(MAX_REQUESTS, f"requests to {name}")
        self.waits = RequestQuota(MAX_WAITING, f"reads of {name} that wait for a change")
        self.accepted = AcceptedTokens()

    def caller(self, token: str, connection: bytes, *, acl_enabled: bool) -> Caller:
        """Return the caller whose quota a request counts against. This cluster can't validate a
        remote token, so a token gets its own quota only after the remote datacenter has accepted
        it."""
        over = OF_CONNECTION, connection
        if not acl_enabled:
            return (over,)
        return over, (OF_TOKEN, token) if token and token in self.accepted else (UNAUTHENTICATED, "")


class _Waiting(NamedTuple):
    number: int
    waiter: Waiter
    traffic: _Traffic
    token: str
    """The token that a successful response proves valid in the remote datacenter, or ""."""
    release: Callable[[], None]
    """Releases the request's quota slot. The cluster's own requests take none."""


class GatewayProcess:
    """Supervises the gateway process and forwards requests to it. Runs on the server's loop."""

    def __init__(
        self,
        node: Node,
        deps: Deps,
        propose: Callable[[Command, Waiter, float], None],
        servers: Callable[[], Servers],
    ) -> None:
        """Initialize without starting the process. `propose` proposes a command on the leader's own
        behalf."""
        self._node = node
        self._replies = deps.replies
        self._propose = propose
        self._log = deps.log
        self._servers = servers
        self._start = deps.start_gateway
        self._watch = deps.watch
        self._pipe: Pipe | None = None
        self._process: Process | None = None
        self._version = -1
        self._joined: dict[str, tuple[DatacenterRow, gateway.Joined]] = {}
        self._link_statuses: dict[str, gateway.LinkStatus] = {}
        self._status_at = 0.0
        self._restarts = Restarts()
        self._numbers = 0
        self._waiting: dict[int, _Waiting] = {}
        self.waiting: Waits[_Waiting] = Waits()
        """The same requests, excluding the cluster's own."""
        self._traffic: dict[str, _Traffic] = {}
        self._renewed_at = 0.0
        self._leads = False
        self.colocated_servers: Callable[[str, float], tuple[ServerElsewhere, ...]] = lambda cluster, now: ()
        """Returns the servers of a Raft group or its root cluster as this host knows them, or ()."""
        self.starts = 0

    # --- requests -----------------------------------------------------------------------------------------------------

    def ask(
        self,
        token: str,
        body: Elsewhere,
        waiter: Waiter,
        now: float,
        choice: PreparedQuery | None = None,
        rules: TokenRules | None = None,
    ) -> None:
        """Forward a request with this token, even while the WAN link is down: the gateway may have
        a cached response.

        `choice` restricts the result to the instances that this query selects, and `rules` to those
        that the rules allow. Raises: NoPathError, BusyError.
        """
        if body.datacenter not in self._joined:
            raise NoPathError(NO_PATH)
        traffic = self._traffic[body.datacenter]
        if self._pipe is None:
            traffic.refused += 1
            raise NoPathError(NO_PATH)
        budget = int(1000 * time_to_work(waiter.deadline - now, maximum=0.5))
        self._numbers += 1
        remote_query = unwrap_forwarded(body)
        quota = traffic.waits if isinstance(remote_query, Read) and remote_query.waits else traffic.requests
        caller = traffic.caller(token, waiter.connection, acl_enabled=self._node.machine.acl_enabled)
        size = max(waiter.size, decoded_size(remote_query))  # the gateway keeps it decoded
        release: Callable[[], None] = partial(quota.finish, caller, size) if waiter.connection else lambda: None
        proved = token if isinstance(remote_query, Read | Write) else ""
        pending = _Waiting(self._numbers, waiter, traffic, proved, release)
        ask = gateway.Forward(
            pending.number, body.datacenter, token, max(1, budget), body.body, body.service, choice, rules
        )
        try:
            if waiter.connection:
                quota.admit(caller, size)
            if not self._pipe.send(gateway.encode_gateway(ask)):
                release()
                raise BusyError("the gateway to other datacenters is overloaded: try again")
        except BusyError:
            traffic.refused += 1
            raise
        traffic.passed += 1
        self._waiting[pending.number] = pending
        if waiter.connection and (earlier := self.waiting.add(waiter, pending)) is not None:
            self._forget(earlier)

    def forward_own(
        self, datacenter: str, body: Read | Write, then: Callable[[ReplyBody], None], deadline: float, now: float
    ) -> None:
        """Send a request to a remote datacenter with this cluster's own token. Raises: as `ask`."""
        if datacenter not in self._joined:
            raise NoPathError(NO_PATH)
        token = self._joined[datacenter][1].token
        self.ask(token, wrap_for_forwarding(datacenter, body), Waiter(b"", 0, deadline, then=then), now)

    def cancel(self, connection: bytes, request: int) -> None:
        """Drop a request whose client has stopped waiting, if it exists."""
        if (pending := self.waiting.remove(connection, request)) is not None:
            self._forget(pending)

    def gone(self, connection: bytes) -> None:
        """Drop the requests of a lost connection."""
        for pending in self.waiting.remove_all(connection):
            self._forget(pending)

    def _forget(self, pending: _Waiting) -> None:
        if pending.waiter.audit is not None:
            pending.waiter.audit(error_body(OutcomeUnknownError("the client left before the response arrived")))
        del self._waiting[pending.number]
        pending.release()
        if self._pipe is not None:
            self._pipe.send(gateway.encode_gateway(gateway.Forget(pending.number)))

    def has_remotes(self) -> bool:
        """Return whether the state has a joined datacenter or a Raft group."""
        return self._node.machine.has_datacenters

    def wait_load(self) -> float:
        """Return the highest fraction of its blocking reads that any remote cluster's quota has in use."""
        return max((len(traffic.waits) / traffic.waits.maximum for traffic in self._traffic.values()), default=0.0)

    def datacenters(self, *, groups: bool = False) -> tuple[DatacenterInfo, ...]:
        """Return the joined datacenters, nearest first. With `groups`, include Raft groups."""
        datacenters = []
        for name, (row, _) in self._joined.items():
            if not groups and self._node.machine.is_colocated_with(name):
                continue
            link = self._link_statuses.get(name) or gateway.LinkStatus(
                name, up=False, round_trip_us=0, contact_ms=-1, fault="the gateway is starting", servers=()
            )
            traffic = self._traffic[name]
            datacenters.append(
                DatacenterInfo(
                    name,
                    row.cluster_id,
                    link.up,
                    link.round_trip_us,
                    link.contact_ms,
                    traffic.passed,
                    traffic.refused,
                    link.fault,
                    row.create_index,
                )
            )
        return tuple(sorted(datacenters, key=lambda dc: (not dc.up, dc.round_trip_us, dc.name)))

    def metrics(self) -> dict[str, int | str]:
        """Return metrics for `coordctl info`, aggregated over all datacenters."""
        datacenters = self.datacenters()
        beside = [remote for remote in self.datacenters(groups=True) if remote not in datacenters]
        return {
            "datacenters_joined": len(datacenters),
            "datacenters_cut": sum(not remote.up for remote in datacenters),
            "lost_datacenters": ", ".join(sorted(remote.name for remote in datacenters if not remote.up)),
            "datacenter_round_trip_ms": max((remote.round_trip_us for remote in datacenters), default=0) // 1000
            if datacenters
            else -1,
            "datacenter_contact_ms": max((remote.contact_ms for remote in datacenters), default=-1),
            "datacenter_requests": sum(remote.requests for remote in datacenters),
            "datacenter_refused": sum(remote.refused for remote in datacenters),
            "groups": len(beside),
            "groups_cut": sum(not remote.up for remote in beside),
            "lost_groups": ", ".join(sorted(remote.name for remote in beside if not remote.up)),
            **self._mirror_metrics(),
        }

    def _mirror_metrics(self) -> dict[str, int]:
        mirrors = self._node.machine.query(ListCopies(), ALLOW_ALL).value
        copies = mirrors.copies if isinstance(mirrors, Mirrors) else ()
        current = min((mirror.current_at for mirror in copies if mirror.current_at and not mirror.in_charge), default=0)
        failing = [
            mirror
            for mirror in copies
            if mirror.stopped or (mirror.trouble and not (mirror.in_charge and mirror.trouble == NO_PATH))
        ]
        return {
            "copies": len(copies),
            "copies_failing": len(failing),
            "copy_behind_ms": max(0, time.time_ns() - current) // 1_000_000 if current else 0,
        }

    # --- the process --------------------------------------------------------------------------------------------------

    @property
    def poll_target(self) -> int:
        assert self._pipe is not None
        return self._pipe.poll_target

    @property
    def unsent(self) -> bool:
        """Return whether `flush` should be called soon."""
        return self._pipe is not None and self._pipe.unsent

    def flush(self) -> None:
        if self._pipe is not None:
            self._pipe.flush()

    def receive(self, now: float) -> None:
        """Handle messages from the gateway. Call this when `poll_target` is readable."""
        if self._pipe is None:
            return
        for frame in self._pipe.receive():
            try:
                message = gateway.from_gateway.decode(frame)
            except UNREADABLE as error:
                self._restart_later(now, f"it sent an unreadable message: {error}")
                return
            match message:
                case gateway.Answer(number, body):
                    if number in self._waiting:
                        self._waiting[number].traffic.accepted.add(self._waiting[number].token)
                    self._answer(number, body)
                case gateway.Failed(number, failure):
                    if failure.code == NoPathError.code and number in self._waiting:
                        self._waiting[number].traffic.refused += 1
                    self._answer(number, failure)
                case gateway.StatusReport(links):
                    self._handle_status(links, now)
                case gateway.GatewayRequest(number, body):
                    self._handle_own_request(number, body, now)
        if self._pipe.ended:
            self._restart_later(now, "it exited")

    def tick(self, now: float) -> None:
        """Pick up state changes, and supervise the process."""
        if not self._joined and not self._node.machine.has_datacenters:
            return
        if self._leads is not self._node.ready:
            self._leads = self._node.ready
            self._configure()
        version = self._node.machine.topic_index((("datacenters",),))
        if version != self._version:
            self._version = version
            self._sync_datacenters()
        if not self._joined:
            if self._pipe is not None:
                self.close()
            return
        self.flush()
        if self._pipe is None:
            if self._restarts.are_due(now):
                self._start_process(now)
            return
        if self._process is not None and self._process.poll() is not None:
            self._restart_later(now, "it exited")
        elif now - self._status_at > _SILENT_S:
            self._restart_later(now, "it does not respond")
        late = [number for number, pending in self._waiting.items() if pending.waiter.deadline <= now]
        for number in late:
            self._pipe.send(gateway.encode_gateway(gateway.Forget(number)))
            self._answer(number, error_body(OutcomeUnknownError("the remote datacenter did not respond in time")))

    def close(self) -> None:
        """Stop the process, and fail the pending requests."""
        if self._pipe is not None:
            self._watch(self, False)
            self._pipe.close()
            self._pipe = None
        if self._process is not None:
            self._process.kill()
            self._process.poll()
            self._process = None
        self._link_statuses = {}
        for number in list(self._waiting):
            self._answer(number, error_body(OutcomeUnknownError("the gateway exited before the response arrived")))

    def _start_process(self, now: float) -> None:
        try:
            self._pipe, self._process = self._start()
        except (OSError, TransportError) as error:
            self._restart_later(now, f"it can't be started: {error}")
            return
        self.starts += 1
        self._status_at = now
        self._watch(self, True)
        self._configure()

    def _restart_later(self, now: float, reason: str) -> None:
        self._log.warning("gateway failed; restarting it", reason=reason, pause_s=self._restarts.seconds)
        self.close()
        self._restarts.lost(now)

    def _sync_datacenters(self) -> None:
        """Update the set of joined datacenters from the state."""
        self._joined = {
            row.name: (row, gateway.Joined(row.name, row.cluster_id, servers, row.token))
            for row, servers in self._node.machine.datacenters()
        }
        self._traffic = {name: self._traffic.get(name) or _Traffic(name) for name in self._joined}
        self._link_statuses = {name: link for name, link in self._link_statuses.items() if name in self._joined}
        self._configure()

    def _configure(self) -> None:
        if self._pipe is not None:
            joined = tuple(remote for _, remote in self._joined.values())
            self._pipe.send(gateway.encode_gateway(gateway.Configure(joined, self._leads)))

    def _handle_status(self, links: tuple[gateway.LinkStatus, ...], now: float) -> None:
        self._status_at = now
        for link in links:
            unsettled = not link.up and not link.fault  # still connecting, so the link is not lost
            if link.name not in self._joined or unsettled:
                continue
            old, known = self._link_statuses.get(link.name), self._joined[link.name][1]
            kind = "cluster" if self._node.machine.is_colocated_with(link.name) else "datacenter"
            if link.up and (old is None or not old.up):
                self._restarts.reset()
                self._log.info(f"{kind} reached", **{kind: link.name}, round_trip_ms=link.round_trip_us / 1000)
            elif not link.up and (known.cluster_id if old is None else old.up):  # a new group is not bootstrapped yet
                self._log.warning(f"{kind} lost", **{kind: link.name}, reason=link.fault)
            self._link_statuses[link.name] = link
        if self._node.ready:
            self._persist_addresses(now)

    def _persist_addresses(self, now: float) -> None:
        """Persist the addresses of remote servers in the state, so that they survive a restart. A
        Raft group that was bootstrapped again (`coordctl operator recover`) has a new ID."""
        groups = {row.name for row in self._node.machine.groups()}
        elapsed = now - self._renewed_at
        for name, (row, known) in self._joined.items():
            link, is_colocated = self._link_statuses.get(name), self._node.machine.is_colocated_with(name)
            if link is None or elapsed < (_RENEW_COLOCATED_S if is_colocated else _RENEW_S):
                continue
            cluster_id = link.cluster_id or row.cluster_id
            # A link that is down knows only old addresses, unless another cluster answers there.
            servers = link.servers if link.up or cluster_id != row.cluster_id else ()
            if name in groups or (is_colocated and not link.up):  # the link may miss a quick replacement of all servers
                servers = self.colocated_servers(name, now) or servers
            is_same_cluster = cluster_id == row.cluster_id or name in groups
            if servers and is_same_cluster and (servers, cluster_id) != (known.servers, row.cluster_id):
                self._renewed_at = now
                renewed = RenewDatacenter(name, cluster_id, servers)
                with suppress(RequestError):  # the next round tries again
                    self._propose(renewed, Waiter(b"", 0, now + _RENEW_S, then=lambda body: None), now)

    def _handle_own_request(self, number: int, raw: msgspec.Raw, now: float) -> None:
        """Handle a request from the gateway itself, which may read the state and propose
        `PROPOSED`."""

        def answer(body: ReplyBody) -> None:
            if self._pipe is not None:
                self._pipe.send(gateway.encode_gateway(gateway.GatewayReply(number, body)))

        try:
            match decode_body(raw):
                case Read(query):
                    result = self._node.machine.query(query, ALLOW_ALL)
                    answer(ReadResult(result.index, result.value))
                case ServersRequest():
                    answer(self._servers())
                case Write(encoded) if type(command := command_decoder.decode(encoded)) in PROPOSED:
                    self._propose(command, Waiter(b"", 0, now + _PROPOSAL_S, then=answer), now)
                case _:
                    raise InvalidError("the gateway is not allowed to send this request")
        except Exception as error:
            answer(error_body(self._node.to_request_error(error)))

    def _answer(self, number: int, body: object) -> None:
        pending = self._waiting.pop(number, None)
        if pending is not None:
            pending.release()
            self.waiting.remove(pending.waiter.connection, pending.waiter.request)
            # The remote's reply is forwarded unchanged; only the gateway has decoded it.
            (pending.waiter.then or partial(self._replies.send_to, pending.waiter))(body)  # type: ignore[arg-type]


def start_process(directory: Path, log_format: str = "text", log_level: str = "info") -> tuple[Pipe, Process]:
    """Start the gateway, which exits when this process does. Raises: OSError."""
    end, process = start_child("coordd.gateway.main", str(directory / "elsewhere.cache"), log_format, log_level)
    return Pipe(end), process
