"""Measures the latency of puts at a fixed rate, and their delay to watchers.

The load is an open loop: a put never waits for an earlier one, and its times count from when it was due. So a stall
counts for every put that it delays, without coordinated omission.
"""

import random
import select
import selectors
import statistics
import time
from collections.abc import Iterable, Iterator
from contextlib import closing
from typing import NamedTuple

from coordd_agent.etcd.connection import wire
from tests.bench.etcd import PUT
from tests.bench.grpc_calls import Caller
from tests.bench.load import KEYS, VALUE_BYTES
from tests.bench.shared import cpu_seconds
from tests.bench.speed.deployments import Deployment
from tests.bench.workloads import stores
from tests.bench.workloads.stores import Results, Run
from tests.support.etcd_client import prefix
from tests.support.waiting import TIMEOUT_S

RATE, WATCHERS = 200, 64
_WATCH = "/etcdserverpb.Watch/Watch"
_PREFIX = b"watched/"
_NUMBER_BYTES = 4
"""A value begins with the number of its put."""


class _Load:
    """Every watcher and every put in flight has its own connection."""

    def __init__(self, address: str, puts: int, rate: int) -> None:
        self._address, self._puts, self._rate = address, puts, rate
        self._selector = selectors.EpollSelector()
        self._idle: list[Caller] = []
        self._in_flight: dict[Caller, int] = {}
        self._responses: dict[Caller, list[tuple[float, bytes]]] = {}
        """What each watcher has received, and when. It is decoded afterwards, so as not to delay the others."""
        self._began = 0.0
        self.latencies: dict[int, float] = {}

    def close(self) -> None:
        for key in self._selector.get_map().values():
            key.data.socket.close()
        self._selector.close()

    def run(self) -> None:
        request = wire.WatchRequest(create_request=prefix(_PREFIX)).SerializeToString()
        for _ in range(WATCHERS):
            watcher = self._connect(_WATCH)
            watcher.send(request, ended=False)
            while not list(watcher.messages()):  # the first response confirms the watch
                pass
            self._responses[watcher] = []
        self._began = time.perf_counter()
        for number in range(self._puts):
            while (wait_s := self._due(number) - time.perf_counter()) > 0:
                self._receive(wait_s)
            self._put(number)
        deadline = time.perf_counter() + TIMEOUT_S
        while self._receive(0.5) or self._in_flight or not self._has_all_events():
            if time.perf_counter() > deadline:
                raise RuntimeError("a put has no response, or has not reached every watcher")

    def delays(self) -> Iterator[tuple[int, float]]:
        """Yield the number of the put and the delay, for each event at each watcher."""
        for responses in self._responses.values():
            for received_at, response in responses:
                for event in wire.WatchResponse.FromString(response).events:
                    number = int.from_bytes(event.kv.value[:_NUMBER_BYTES])
                    yield number, received_at - self._due(number)

    def _has_all_events(self) -> bool:
        return sum(1 for _ in self.delays()) == self._puts * WATCHERS

    def _due(self, number: int) -> float:
        return self._began + number / self._rate

    def _connect(self, method: str) -> Caller:
        caller = Caller(self._address, method, timeouts=method == PUT)
        self._selector.register(caller.socket, selectors.EVENT_READ, caller)
        return caller

    def _put(self, number: int) -> None:
        caller = self._idle.pop() if self._idle else self._connect(PUT)
        self._in_flight[caller] = number
        value = number.to_bytes(_NUMBER_BYTES) + random.randbytes(VALUE_BYTES - _NUMBER_BYTES)
        caller.send(wire.PutRequest(key=b"%s%05d" % (_PREFIX, random.randrange(KEYS)), value=value).SerializeToString())

    def _receive(self, wait_s: float) -> bool:
        """Wait up to `wait_s` for responses, and return whether there were any."""
        select.select([self._selector], [], [], wait_s)  # epoll would round the timeout up to a millisecond
        ready, now = self._selector.select(0), time.perf_counter()
        for key, _ in ready:
            caller = key.data
            if caller in self._responses:
                self._responses[caller] += ((now, message) for message in caller.messages())
            elif caller.receive() is not None:
                number = self._in_flight.pop(caller)
                self.latencies[number] = now - self._due(number)
                self._idle.append(caller)
        return bool(ready)


class FanOut(NamedTuple):
    """Times are in ms. A pair has the median and the 99th percentile."""

    cpu: dict[str, float]
    """CPU time for a put and its events, by role."""
    put: tuple[float, float]
    delay: tuple[float, float]


def _percentiles(seconds: Iterable[tuple[int, float]], warm_up_puts: int) -> tuple[float, float]:
    cuts = statistics.quantiles((each * 1000 for number, each in seconds if number >= warm_up_puts), n=100)
    return cuts[49], cuts[98]


def fan_out(deployment: Deployment, seconds: float, rate: int = RATE) -> FanOut:
    """Connect new watchers, warm up for a second, and measure for `seconds`."""
    puts = rate + max(2, round(seconds * rate))
    pids = {role: pids[0] for role, pids in deployment.roles().items()}
    with closing(_Load(deployment.address, puts, rate)) as load:
        before = {role: cpu_seconds(pid) for role, pid in pids.items()}
        load.run()
        cpu = {role: (cpu_seconds(pid) - before[role]) * 1000 / puts for role, pid in pids.items()}
        return FanOut(cpu, _percentiles(load.latencies.items(), rate), _percentiles(load.delays(), rate))


def watch(run: Run) -> Results:
    with stores.start(run, 3) as store:
        cpu, put, delay = fan_out(store.deployment, run.seconds)
    cpu_ms = (f"{cpu[role]:.2f}" if role in cpu else "-" for role in ("agent", "leader", "follower"))
    yield "CPU time for a put and its events: agent, leader, follower", f"{', '.join(cpu_ms)} ms"
    yield f"a put, at {RATE} a second: median; 99th percentile", f"{put[0]:.1f}; {put[1]:.1f} ms"
    yield f"its delay to each of {WATCHERS} watchers: the same", f"{delay[0]:.1f}; {delay[1]:.1f} ms"
