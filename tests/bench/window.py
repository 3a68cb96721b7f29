"""Compare fixed and adaptive append windows in a deterministic model: `python -m tests.bench.window`.

Clients, each with one write in flight and a random think time, write through a leader to one follower, whose
acknowledgement commits. The link has a latency and a bandwidth. The follower has a cost per message, and a disk with
group commit.

The model uses the real `Window`, which is fixed if its minimum equals its maximum. It prints writes per second,
their median and p99 latency, and the p99 latency of heartbeats, which queue behind appends.
"""

import heapq
import random
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from coordd.raft.flow_control import Window

SECONDS = 25.0
WARM_UP = 5.0
MAX_BYTES = 4 * 1024 * 1024
APPEND_BYTES = 256 * 1024
APPEND_ENTRIES = 1024
TURN = 0.0003
"""The seconds between two iterations of the leader's loop, each of which sends one batch."""
HEARTBEAT = 0.060


class Scenario(NamedTuple):
    name: str
    clients: int
    pause: float
    """Seconds between a client's writes, on average."""
    size: int
    """Bytes of a write."""
    latency: float
    """One way, seconds."""
    bandwidth: float
    """Bytes a second."""
    message: float
    """The follower's fixed cost per message, in seconds."""
    sync: float
    disk: float
    """The disk's bytes per second, in addition to the time of the sync."""


SCENARIOS = (
    Scenario("same rack", 256, 0.005, 256, 0.0001, 1e9, 0.0001, 0.0015, 200e6),
    Scenario("slow disk", 256, 0.005, 256, 0.0001, 1e9, 0.0001, 0.020, 200e6),
    Scenario("busy follower", 1024, 0.005, 256, 0.0001, 1e9, 0.001, 0.0015, 200e6),
    Scenario("large values, slow disk", 256, 0.2, 16_384, 0.0001, 1e9, 0.0001, 0.005, 10e6),
    Scenario("other continent", 2048, 0.05, 1_024, 0.050, 100e6, 0.0001, 0.002, 200e6),
    Scenario("narrow link", 256, 0.05, 4_096, 0.010, 1.25e6, 0.0001, 0.002, 200e6),
)


class Result(NamedTuple):
    rate: float
    median: float
    p99: float
    heartbeat_p99: float


class Model:
    def __init__(self, scenario: Scenario, window: Window) -> None:
        self.scenario = scenario
        self.window = window
        self.now = 0.0
        self._agenda: list[tuple[float, int, Callable[[], None]]] = []
        self._order = 0
        self._rng = random.Random(1)
        self._waiting: deque[float] = deque()
        """The creation time of each unsent write."""
        self._sent: deque[tuple[int, list[float]]] = deque()
        self._last = 0
        self._link_free = 0.0
        self._follower_free = 0.0
        self._to_disk: list[tuple[int, int]] = []
        self._writing = False
        self.latencies: list[float] = []
        self.heartbeats: list[float] = []

    def run(self) -> Result:
        for _ in range(self.scenario.clients):
            self._pause()
        self._at(TURN, self._turn)
        self._at(HEARTBEAT, self._heartbeat)
        while self._agenda and self.now < SECONDS:
            self.now, _, action = heapq.heappop(self._agenda)
            action()
        done, heartbeats = sorted(self.latencies), sorted(self.heartbeats)
        return Result(
            len(done) / (SECONDS - WARM_UP),
            done[len(done) // 2],
            done[len(done) * 99 // 100],
            heartbeats[len(heartbeats) * 99 // 100],
        )

    def _at(self, when: float, action: Callable[[], None]) -> None:
        self._order += 1
        heapq.heappush(self._agenda, (when, self._order, action))

    def _pause(self) -> None:
        when = self.now + self._rng.expovariate(1 / self.scenario.pause)
        self._at(when, lambda: self._waiting.append(when))

    def _turn(self) -> None:
        self._flush()
        self._at(self.now + TURN, self._turn)

    def _flush(self) -> None:
        """Send appends as `raft.replication` does."""
        while self._waiting:
            if self.window.full:
                self.window.hold()
                return
            count = min(len(self._waiting), APPEND_ENTRIES, max(1, APPEND_BYTES // self.scenario.size))
            created = [self._waiting.popleft() for _ in range(count)]
            self._last += count
            size = count * self.scenario.size
            self.window.sent(self._last, size, self.now)
            self._sent.append((self._last, created))
            last = self._last
            self._at(self._through_link(size), lambda last=last, size=size: self._arrived(last, size))

    def _through_link(self, size: int) -> float:
        self._link_free = max(self._link_free, self.now) + size / self.scenario.bandwidth
        return self._link_free + self.scenario.latency

    def _heartbeat(self) -> None:
        sent = self.now

        def delivered() -> None:
            if sent > WARM_UP:
                self.heartbeats.append(max(self.now, self._follower_free) - sent)

        self._at(self._through_link(50), delivered)
        self._at(self.now + HEARTBEAT, self._heartbeat)

    def _arrived(self, last: int, size: int) -> None:
        self._follower_free = max(self._follower_free, self.now) + self.scenario.message
        self._at(self._follower_free, lambda: self._received(last, size))

    def _received(self, last: int, size: int) -> None:
        self._to_disk.append((last, size))
        if not self._writing:
            self._write()

    def _write(self) -> None:
        group, self._to_disk = self._to_disk, []
        self._writing = bool(group)
        if group:
            took = self.scenario.sync + sum(size for _, size in group) / self.scenario.disk
            self._at(self.now + took, lambda: self._written(group))

    def _written(self, group: list[tuple[int, int]]) -> None:
        for last, _ in group:
            self._at(self.now + self.scenario.latency, lambda last=last: self._acknowledged(last))
        self._write()

    def _acknowledged(self, last: int) -> None:
        self.window.acknowledged(last, self.now)
        while self._sent and self._sent[0][0] <= last:
            for created in self._sent.popleft()[1]:
                if created > WARM_UP:
                    self.latencies.append(self.now - created)
                self._pause()
        self._flush()


def measure(scenario: Scenario, minimum: int, maximum: int) -> Result:
    return Model(scenario, Window(minimum, maximum, MAX_BYTES, APPEND_BYTES)).run()


def main() -> None:
    print(f"{'':<26} {'window':>8} {'writes/s':>9} {'p50 ms':>8} {'p99 ms':>8} {'heartbeat p99 ms':>17}")
    for scenario in SCENARIOS:
        for name, minimum, maximum in (("2", 2, 2), ("64", 64, 64), ("adaptive", 2, 64)):
            rate, median, p99, heartbeat = measure(scenario, minimum, maximum)
            print(
                f"{scenario.name:<26} {name:>8} {rate:>9,.0f} {median * 1e3:>8.1f} {p99 * 1e3:>8.1f} {heartbeat * 1e3:>17.1f}"
            )


if __name__ == "__main__":
    main()
