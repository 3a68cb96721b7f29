"""Clients that follow a view through an agent, with one class for each API.

A reader behaves as a real client does: it retries after an error, and lists again after a watch was cancelled.
`current_at` is the last time at which its value was current, and the simulation compares that with the deadlines.
The readers themselves check the guarantees that hold even during faults.
"""

import asyncio
import contextlib
import itertools
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Sequence

import dnslib

from coordd.client import Freshness
from coordd.errors import CoorddError, DeniedError
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.errors import DENIED, PRECONDITION, UNAUTHENTICATED
from tests.correctness.sim.agents.cluster import MANAGEMENT_TOKEN, SimulatedCluster
from tests.correctness.sim.agents.grpc import GrpcError
from tests.correctness.sim.agents.host import SimulatedHost
from tests.correctness.sim.agents.http import Response
from tests.correctness.sim.agents.views import ETCD_END, ETCD_PREFIX, REFUSED, View
from tests.correctness.sim.randomness import SeededRandom

RETRY_S = 0.2
POLL_S = 0.4
AGE_TOLERANCE_S, SOCKET_AGE_TOLERANCE_S = 3.5, 6.5
"""How much older than its reported age a view may be, at the agent and in a client of its socket.
The reported age is 0 until a confirmation is overdue."""
_RANGE = {"key": ETCD_PREFIX.encode(), "range_end": ETCD_END.encode()}
_DELETE = 1


class UnavailableError(Exception):
    """The agent has responded with a transient error."""


class Reader(ABC):
    kind: str
    delay_s = 0.0
    """How much later than the agent this reader may learn of a change."""

    def __init__(
        self,
        cluster: SimulatedCluster,
        hosts: Sequence[SimulatedHost],
        view: View,
        rng: SeededRandom,
        fail: Callable[[Reader, str], None],
    ) -> None:
        self.hosts = hosts
        self.view = view
        self.updates = 0
        self.last_error = ""
        self._cluster = cluster
        self._rng = rng
        self._fail = fail
        self._observed: Hashable = None
        self._excused_until = time.monotonic()

    def __str__(self) -> str:
        return f"{self.kind} of {self.view} at {'+'.join(host.name for host in self.hosts)}"

    @property
    def current_at(self) -> float:
        """Return the last time at which the reader had the current value."""
        until = None if self._observed is None else self.view.current_until(self._observed)
        return max(self._excused_until, min(time.monotonic(), until or 0.0))

    @property
    def behind_since(self) -> float:
        """Return the time from which the reader's deadline is counted."""
        return self.current_at

    async def run(self) -> None:
        while True:
            try:
                await self._read()
            except (UnavailableError, CoorddError, GrpcError, ConnectionError, TimeoutError) as error:
                self.last_error = repr(error)
                self._cluster.record("read", f"{self}: {self.last_error}")
                self._excused_until, self._observed = self.current_at, None
            await asyncio.sleep(self.delay_s or RETRY_S)

    def check_age(self) -> None:  # noqa: B027  most readers learn an age only with a response
        """Check that the age which the reader was given is not too low."""

    @abstractmethod
    async def _read(self) -> None:
        """Poll once, or follow the view for as long as possible."""

    def _observe(self, value: Hashable, not_before: float = 0.0) -> None:
        """Record a received value, which must have been current at `not_before` or later."""
        until = self.view.current_until(value)
        if until is None:
            self._fail(self, f"shows a value that never existed: {describe(value)}")
        elif until < not_before:
            self._fail(self, f"shows a value that is {not_before - until:.1f} s older than it claims")
        if value != self._observed:
            self.updates += 1
            self._cluster.record("read", f"{self}: {describe(value)}")
        self._excused_until, self._observed, self.last_error = self.current_at, value, ""

    def _predates_agent(self, value: Hashable) -> bool:
        """Return whether a value was already outdated when the agent started.

        The agent may have received it from a server without a leader, which does not know how far it lags. The age
        then counts from the agent's request.
        """
        return (self.view.current_until(value) or 0.0) < self.hosts[0].started_at

    def _value_of(self, response: Response) -> Hashable:
        """Return the view's value in an HTTP response, or raise UnavailableError."""
        if response.status == 403:
            return REFUSED
        if response.status not in (200, 404):
            raise UnavailableError(response.status, response.text)
        return self.view.subject.from_json(response.json if response.status == 200 else ())

    async def _list(self) -> tuple[dict[str, bytes], int] | None:
        """Record and return etcd's keys with their revision, or None if the agent refuses."""
        began = time.monotonic()
        try:
            listed = await self.hosts[0].etcd("etcdserverpb.KV/Range", self.view.token, **_RANGE)
        except GrpcError as error:
            if error.code not in (DENIED, PRECONDITION, UNAUTHENTICATED) and "no history" not in error.text:
                raise
            self._observe(REFUSED)
            return None
        pairs = {pair.key.decode(): pair.value for pair in listed.kvs}
        self._observe(frozenset(pairs.items()), began)
        return pairs, listed.header.revision


class DnsReader(Reader):
    """DNS has no field for an age. So if the answers are old, the agent's metrics must show it."""

    kind, delay_s = "DNS", POLL_S

    @property
    def behind_since(self) -> float:
        """Excuse the time in which the token was refused, because an agent then keeps its answers."""
        return max(self.current_at, min(time.monotonic(), self.view.current_until(REFUSED) or 0.0))

    async def run(self) -> None:
        self._client = self.hosts[0].client(MANAGEMENT_TOKEN, timeout=1.0)
        await super().run()

    async def _read(self) -> None:
        not_before, began = 0.0, time.monotonic()
        if self._observed is not None and self.current_at < began - AGE_TOLERANCE_S:
            with contextlib.suppress(DeniedError):
                oldest_ms = int((await self._client.info()).figures["views_oldest_ms"])
                not_before = began - oldest_ms / 1000 - AGE_TOLERANCE_S
        reply = await self.hosts[0].dns(self.view.subject.name, "SRV")
        if reply.header.rcode not in (dnslib.RCODE.NOERROR, dnslib.RCODE.NXDOMAIN):
            raise UnavailableError(dnslib.RCODE[reply.header.rcode])
        instances = frozenset((str(record.rdata.target).partition(".")[0], record.rdata.port) for record in reply.rr)
        self._observe(instances, 0.0 if self._predates_agent(instances) else not_before)


class CachedReader(Reader):
    kind, delay_s = "?cached", POLL_S

    async def _read(self) -> None:
        began = time.monotonic()
        response = await self.hosts[0].http("GET", f"{self.view.subject.path}cached", token=self.view.token)
        value, age_s = self._value_of(response), int(response.headers.get("age", 0))
        is_excused = response.headers.get("x-consul-knownleader") == "false" and self._predates_agent(value)
        self._observe(value, 0.0 if value is REFUSED or is_excused else began - age_s - AGE_TOLERANCE_S)


class BlockingReader(Reader):
    """Sends each request to the next of its agents, as behind a load balancer. Sometimes it takes
    a break, so that the agent drops its subscription."""

    kind = "blocking query"
    _consistency = ""
    _index = 0
    _value: Hashable = None
    """The value that came with `_index`."""

    async def _read(self) -> None:
        break_probability = self._rng.choice([0.0, 0.0, 0.2])
        self._observed = self._value
        for host in itertools.cycle(self._rng.sample(self.hosts, len(self.hosts))):
            await self._request(host)
            pause_s = 0.05 if self._index else RETRY_S
            if self._rng.happens(break_probability):
                pause_s = self._rng.choice([1.0, 11.0])
                self._excused_until = time.monotonic() + pause_s
            await asyncio.sleep(pause_s)

    async def _request(self, host: SimulatedHost) -> None:
        began, path = time.monotonic(), f"{self.view.subject.path}{self._consistency}index={self._index}"
        response = await host.http("GET", path, token=self.view.token)
        value = self._value_of(response)
        self._observe(value, 0.0 if self._consistency or value is REFUSED else began)
        index = 0 if value is REFUSED else response.index
        self._cluster.record("read", f"{self}: index {self._index} -> {index} from {host.name}")
        if (
            value != self._value
            and 0 < index <= self._index
            and not self._consistency
            and self._cluster.bootstraps == 1
        ):
            self._fail(self, f"shows a new value with an old index: {index} after {self._index}")
        self._index, self._value = index, value


class StaleBlockingReader(BlockingReader):
    kind = "stale blocking query"
    _consistency = "stale&"


class Subscriber(Reader):
    """Subscribes on the local socket, as templates and `coordctl watch` do."""

    kind = "subscriber"

    async def run(self) -> None:
        self._client = self.hosts[0].client(self.view.token)
        await super().run()

    def check_age(self) -> None:
        if self._observed not in (None, REFUSED):
            hidden_s = time.monotonic() - self.current_at - self._freshness.age()
            if hidden_s > SOCKET_AGE_TOLERANCE_S:
                self._fail(self, f"has a view that is {hidden_s:.1f} s older than it claims")

    async def _read(self) -> None:
        self._freshness = Freshness()
        results = self._client.subscribe(self.view.subject.query, freshness=self._freshness)
        try:
            async with contextlib.aclosing(results):
                async for result in results:
                    self._observe(self.view.subject.from_result(result.value))
        except DeniedError:
            self._observe(REFUSED)


class Watcher(Reader):
    """Lists etcd's keys and then watches them, as Kubernetes does."""

    kind = "etcd watch"

    async def _read(self) -> None:
        if (listed := await self._list()) is None:
            return
        pairs, revision = listed
        with self.hosts[0].grpc("etcdserverpb.Watch/Watch", self.view.token) as call:
            call.send(wire.WatchRequest(create_request={**_RANGE, "start_revision": revision + 1}).SerializeToString())
            while (message := await call.receive()) is not None:
                response = wire.WatchResponse.FromString(message)
                if response.canceled:
                    raise UnavailableError("cancelled", response.cancel_reason, response.compact_revision)
                for event in response.events:
                    if event.type == _DELETE:
                        pairs.pop(event.kv.key.decode(), None)
                    else:
                        pairs[event.kv.key.decode()] = event.kv.value
                if response.events:
                    self._observe(frozenset(pairs.items()))


class RangeReader(Reader):
    """Reads etcd's keys so often that the agent answers from a replica."""

    kind, delay_s = "etcd range", POLL_S

    async def _read(self) -> None:
        await self._list()


def describe(value: Hashable) -> str:
    return " ".join(sorted(map(str, value))) or "nothing" if isinstance(value, frozenset) else str(value)
