"""The real server with counters in a shared file, and a `SharedClock` unless CLOCK is empty.

python -m tests.bench.scale.server COUNTERS CLOCK [OPTION OF coordd]...
"""

import enum
import sys
import time
from collections.abc import Callable, Collection
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from tests.bench.scale.clock import SharedClock, map_floats
from tests.bench.scale.hosts import SHARED_SERVICE, is_doomed, number_of


class Counter(enum.IntEnum):
    MAX_TURN = 0
    SENT_BYTES = 1
    ELECTIONS = 2
    FAILED_DOOMED = 3
    FAILED_OTHERS = 4
    """Nodes marked as failed, by `hosts.is_doomed`."""
    REQUEST_DELAY = 5
    """Set by the benchmark: the seconds for which the loop blocks on each request."""
    SNAPSHOTS = 6
    """Snapshots of the shared service that the change stream has begun."""


def open_counters(path: Path) -> memoryview[float]:
    return map_floats(path, len(Counter))


def _observe(owner: type, method: str, observer: Callable[..., None]) -> None:
    """Call `observer` with the arguments of each call of a method."""
    original = getattr(owner, method)

    def observed(self: object, *arguments: Any) -> Any:
        observer(*arguments)
        return original(self, *arguments)

    setattr(owner, method, observed)


def _install_counters(counters: memoryview[float], clock: SharedClock | None) -> None:
    from coordd.messages.query import ServiceHealth
    from coordd.server.leader.duties import LeaderDuties
    from coordd.server.leader.expiry import HeartbeatTimers
    from coordd.server.loop import Loop
    from coordd.server.requests.api import Api
    from coordd.server.requests.stream import Stream
    from coordd.server.requests.watches import StreamState, Subscription
    from coordd.transport.clients import ClientSocket

    def sent(connection: bytes, frame: bytes) -> None:
        counters[Counter.SENT_BYTES] += len(frame)

    def elected(now: float, wall: float) -> None:
        counters[Counter.ELECTIONS] += 1

    def flipped(node: str, passing: bool, now: float) -> None:
        if not passing and node.startswith("host-"):
            counters[Counter.FAILED_DOOMED if is_doomed(number_of(node)) else Counter.FAILED_OTHERS] += 1

    def streamed(watch: Subscription, state: StreamState, *_: object) -> None:
        if state.cursor == "" and watch.request.query == ServiceHealth(SHARED_SERVICE):
            counters[Counter.SNAPSHOTS] += 1

    def delay(*_: object) -> None:
        if seconds := counters[Counter.REQUEST_DELAY]:
            time.sleep(seconds)

    turn = Loop.run_once

    def timed_turn(loop: Loop, ready: Collection[object]) -> None:
        started = time.thread_time()
        turn(loop, ready)
        spent = time.thread_time() - started
        # The time slices for requests don't end while the clock is paused.
        if spent > counters[Counter.MAX_TURN] and not (clock and clock.is_paused):
            counters[Counter.MAX_TURN] = spent

    _observe(ClientSocket, "send", sent)
    _observe(LeaderDuties, "_start_term", elected)
    _observe(HeartbeatTimers, "_flip", flipped)
    _observe(Stream, "_delta", streamed)
    _observe(Api, "handle", delay)
    Loop.run_once = timed_turn


def _use_clock(clock: SharedClock) -> None:
    from coordd.server import daemon
    from coordd.transport import security

    sleep = daemon.Daemon._sleep
    daemon.Daemon._sleep = lambda self: sleep(self) * clock.slowdown
    daemon.clock = clock.now
    security.time = SimpleNamespace(monotonic=clock.now)
    time.time = lambda: 1.8e9 + clock.now()


def _use_real_time_slices(clock: SharedClock) -> None:
    """End time slices by the real clock. On the slowed one, they would take longer than in production.

    Call this before the modules that use `time_slices` are imported.
    """
    from coordd.server.runtime import time_slices

    begin, default_s = time_slices.begin_slice, time_slices.SLICE_S
    time_slices.begin_slice = lambda _, seconds=default_s: begin(time.monotonic, seconds)

    from coordd.server.requests import client_handler

    client_handler.SLICE_S = default_s / clock.slowdown  # it compares with the slowed clock itself


def main() -> None:
    counters_file, clock_file = sys.argv.pop(1), sys.argv.pop(1)
    clock = SharedClock(Path(clock_file)) if clock_file else None
    if clock:
        _use_real_time_slices(clock)
        _use_clock(clock)
    _install_counters(open_counters(Path(counters_file)), clock)

    from coordd.server.main import main as run_server

    run_server()


if __name__ == "__main__":
    main()
