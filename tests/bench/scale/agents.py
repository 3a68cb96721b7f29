"""Simulated agents: many in one process, each with its own encrypted connections.

An agent runs the product's `ClientCore` and `Links`, so its retries, keepalives, reconnects and
subscriptions are the real ones. On top of them it sends the periodic requests of `coordd-agent`.
The entries of deltas are not decoded: one process could not keep up with hundreds of snapshots.
"""

import heapq
import itertools
import math
import random
import select
from collections.abc import Callable, Mapping, Sequence
from functools import partial, reduce
from operator import or_
from typing import get_args

import msgspec
import zmq

from coordd.client.connections.links import Links
from coordd.client.protocol.core import ClientCore, Result
from coordd.client.protocol.subscriptions import Subscription
from coordd.errors import RequestError
from coordd.messages import codec
from coordd.messages.client import AgentBeat, Body, HeartbeatAck, Read, Reply, ReplyBody, Write
from coordd.messages.command import Command, encode
from coordd.messages.coordinate import Coordinate, UpdateCoordinates
from coordd.messages.query import ListNodes, NodeCatalog, ResolveToken, ServiceHealth
from coordd.messages.stream import Delta
from coordd.transport.clients import Connection, open_context
from coordd.transport.security import generate
from coordd_agent import agent as real_agent
from coordd_agent.access import tokens
from coordd_agent.catalog import heartbeats, host
from coordd_agent.settings import SyncSettings
from tests.bench.scale import hosts
from tests.bench.scale.clock import SharedClock
from tests.bench.scale.report import TARGET_FLEET

_BATCH = 64
_MAX_WAIT = 0.05
_COORDINATE = Coordinate((0.001,) * 8)
_COORDINATE_S = TARGET_FLEET / heartbeats.REPORTS_PER_SECOND
"""A real agent reports its coordinate when that has moved. This is its highest rate in the target fleet."""


class _UndecodedDelta(Delta, frozen=True, tag="dl"):
    value: msgspec.Raw


def skip_entries_of_deltas() -> None:
    """Make this process leave the entries of all deltas encoded."""
    body = reduce(or_, (_UndecodedDelta if kind is Delta else kind for kind in get_args(ReplyBody)))
    codec._reply = msgspec.msgpack.Decoder(msgspec.defstruct("Reply", [("body", body)], bases=(Reply,), frozen=True))


class Loop:
    """The timers and sockets of all agents in a process."""

    def __init__(self, clock: SharedClock, worker: int | None) -> None:
        """With a `worker` number, the clock waits for this loop."""
        self.context, self.keys = open_context(), generate()
        self.context.set(zmq.MAX_SOCKETS, 65_535)
        self.now = clock.now
        self._clock, self._worker = clock, worker
        self._epoll = select.epoll()
        self._handlers: dict[int, Callable[[], None]] = {}
        self._timers: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()

    def call_at(self, when: float, callback: Callable[[], None]) -> None:
        heapq.heappush(self._timers, (max(when, self.now()), next(self._order), callback))

    def watch(self, descriptor: int, handler: Callable[[], None]) -> None:
        self._handlers[descriptor] = handler
        self._epoll.register(descriptor, select.EPOLLIN)

    def unwatch(self, descriptor: int) -> None:
        del self._handlers[descriptor]
        self._epoll.unregister(descriptor)

    def run_once(self) -> None:
        now = self.now()
        for _ in range(_BATCH):
            if not self._timers or self._timers[0][0] > now:
                break
            heapq.heappop(self._timers)[2]()
        due = self._timers[0][0] if self._timers else math.inf
        if self._worker is not None:
            self._clock.report_progress(self._worker, min(due, self.now()))
        wait = min(max(due - self.now(), 0.0), _MAX_WAIT) * self._clock.slowdown
        for descriptor, _ in self._epoll.poll(wait, 4 * _BATCH):
            if handler := self._handlers.get(descriptor):
                handler()


class SimulatedAgent:
    def __init__(self, loop: Loop, number: int, seeds: Mapping[str, str], has_token: bool, fleet_size: int) -> None:
        """Connect to the servers. `fleet_size` is what an agent that has run for long would know."""
        self.number = number
        self.alive = True
        self.has_heartbeat = False
        """Whether a server has accepted a heartbeat."""
        self.indexes: dict[Subscription, int] = {}
        """The index of each subscription's last complete view."""
        self.pending_writes = 0
        self._loop = loop
        self._name = hosts.name_of(number)
        self._core = ClientCore(seeds, loop.now(), rng=random.Random(number), token=self._name if has_token else "")
        self._core.fleet.observe(HeartbeatAck(0, agents=fleet_size))
        self._links = Links(self._core, loop.context, loop.keys, self._watch, self._unwatch)
        self._wake_at = math.inf
        self._measured_server = ""
        self._interval = 1.0
        self._turn()

    @property
    def server(self) -> str:
        return self._core.servers.preferred

    @property
    def connections(self) -> int:
        return len(self._core.servers.up)

    def follow_acl_changes(self) -> None:
        self._follow(self._core.new_subscription(ResolveToken(with_changes=True), ""))

    def subscribe(self, service: str) -> None:
        subscription = self._core.new_subscription(ServiceHealth(service))
        subscription.raw = True
        self._follow(subscription)

    def write(self, command: Command) -> None:
        """Write a command, and retry until it succeeds, as anti-entropy does."""

        def done(result: Result, now: float) -> None:
            self.pending_writes -= 1
            if isinstance(result, RequestError):
                self.write(command)

        self.pending_writes += 1
        self._request(_write(command), done)

    def reconnect(self) -> None:
        """Lose all connections, as if the network had reset them."""
        for link in self._links._links.values():
            link.connection.lost, link.quiet = True, False
        self._turn()

    def vanish(self) -> None:
        """Stop sending, without closing the connections."""
        self.alive = False
        for link in self._links._links.values():
            self._unwatch(link.connection)

    def send_heartbeats(self) -> None:
        def done(result: Result, now: float) -> None:
            delay = min(self._interval, 1.0)
            if isinstance(result, HeartbeatAck):
                delay = self._interval = result.interval_ms / 1000
                self.has_heartbeat, self._measured_server = True, result.server
            self._loop.call_at(started + delay * random.uniform(0.85, 1.0), self.send_heartbeats)

        started, node_id = self._loop.now(), hosts.id_of(self.number)
        heartbeat = AgentBeat(self._name, node_id, node_id, _COORDINATE, self._measured_server, 500)
        self._request(heartbeat, done, heartbeats.TIMEOUT_S)

    def start_periodic_requests(self) -> None:
        """Start all periodic requests at random phases, as in a fleet that has run for long."""
        slowdown, now = self._core.fleet.slowdown, self._loop.now()
        requests: Sequence[tuple[float, Body]] = (
            (real_agent._SWEEP_S, Read(ResolveToken())),  # at most this often, to filter the server list for DNS
            (SyncSettings().interval_s * slowdown, Read(NodeCatalog(self._name))),
            (tokens._ASK_EVERY_S * slowdown, Read(ResolveToken())),
            (host._DUPLICATE_CHECK_S, Read(ListNodes(address=hosts.address_of(self.number)))),
            (_COORDINATE_S, _write(UpdateCoordinates(((self._name, _COORDINATE),)))),
        )
        for seconds, body in requests:
            self._loop.call_at(now + random.uniform(0, seconds), partial(self._repeat, seconds, body))
        self._core._keep_alive(now)
        self._core._request_list(now)
        self._core._keepalive_at = random.uniform(now, self._core._keepalive_at)
        self._core._list_at = random.uniform(now, self._core._list_at)
        self._turn()

    def postpone_keepalives(self) -> None:
        """Send a keepalive now, so that none disturbs a measurement in the next seconds."""
        self._core._keep_alive(self._loop.now())
        self._turn()

    def _repeat(self, seconds: float, body: Body) -> None:
        self._loop.call_at(self._loop.now() + seconds, partial(self._repeat, seconds, body))
        self._request(body)

    def _follow(self, subscription: Subscription) -> None:
        self.indexes[subscription] = 0
        self._core.follow(subscription, self._loop.now())
        self._turn()

    def _request(
        self, body: Body, done: Callable[[Result, float], None] = lambda result, now: None, timeout: float = 10.0
    ) -> None:
        def deferred(result: Result, now: float) -> None:
            self._loop.call_at(now, partial(done, result, now))

        if self.alive:
            now = self._loop.now()
            self._core.start(self._core.new_call(body, now, timeout=timeout), now, deferred)
            self._turn()

    def _watch(self, connection: Connection) -> None:
        self._loop.watch(connection.poll_target, partial(self._turn, connection))

    def _unwatch(self, connection: Connection) -> None:
        self._loop.unwatch(connection.poll_target)

    def _turn(self, *woken: Connection) -> None:
        while self.alive and (self._links.run_once(self._loop.now(), woken) | self._take_views()):
            woken = ()
        if self.alive and (deadline := self._links.next_deadline or math.inf) < self._wake_at:
            self._wake_at = deadline
            self._loop.call_at(deadline, partial(self._wake, deadline))

    def _wake(self, deadline: float) -> None:
        if deadline == self._wake_at:
            self._wake_at = math.inf
            self._turn()

    def _take_views(self) -> bool:
        views = self._core.take_views()
        for subscription, view in views:
            if isinstance(view, RequestError):
                raise view
            self._core.taken(subscription, self._loop.now())
            if not getattr(view, "more", False):
                self.indexes[subscription] = view.index
            if isinstance(subscription.query, ResolveToken) and not view.previous:  # a real agent validates its token
                self._loop.call_at(0.0, partial(self._request, Read(ResolveToken())))
        return bool(views)


def _write(command: Command) -> Write:
    return Write(msgspec.Raw(encode(command)))
