"""Tests of the virtual connections: bandwidth, queues, timeouts and faults."""

import math

import pytest

from tests.correctness.sim.agents.switch import PEER_PORT, Route, Switch
from tests.correctness.sim.agents.tcp import BUFFER_BYTES, GIVES_UP_S, Endpoint, SocketOptions
from tests.correctness.sim.randomness import SeededRandom
from tests.correctness.sim.virtual.clock import Schedule
from tests.correctness.sim.virtual.network import Network

QUEUE = 8


class Flow:
    """A connection from `source` to `target`, and the arrival times of its frames."""

    def __init__(self, switch: Switch, source: str = "a", target: str = "b", *, reads: bool = True) -> None:
        self.arrivals: list[float] = []
        self.lost_at: float | None = None
        self._schedule, self._reads = switch.schedule, reads
        route, options = Route(source, target, PEER_PORT), SocketOptions(QUEUE, QUEUE)
        self.sender = Endpoint(switch, source, route, options, switch.rng, self._on_lost)
        self.receiver = Endpoint(switch, target, route, options, switch.rng, self._on_frame)
        self.sender.join(self.receiver)

    def _on_lost(self, frame: bytes | None) -> None:
        self.lost_at = self._schedule.now

    def _on_frame(self, frame: bytes | None) -> None:
        if frame is not None:
            self.arrivals.append(self._schedule.now)
            if self._reads:
                self.receiver.mark_read(frame)


@pytest.fixture
def switch() -> Switch:
    schedule, rng = Schedule(), SeededRandom("tcp")
    return Switch(schedule, Network(schedule, rng, lambda receiver, message: None), rng)


@pytest.mark.parametrize("queue_s", [0.0, 0.1])
@pytest.mark.parametrize("direction", ["up", "down"])
def test_connections_share_a_line_equally(switch: Switch, direction: str, queue_s: float) -> None:
    switch.limit(*((switch.uplinks, "a") if direction == "up" else (switch.downlinks, "b")), 8e6, queue_s)
    short, long = Flow(switch), Flow(switch)
    long.sender.send(bytes(2_000_000))
    short.sender.send(bytes(1_000_000))
    switch.schedule.run(10)
    assert short.arrivals + long.arrivals == pytest.approx([2.1, 3.15], abs=0.02 + 1.5 * queue_s)


@pytest.mark.parametrize(("queue_s", "delay_s"), [(0.0, 0.0), (0.4, 0.4)])
def test_small_frame_waits_only_for_the_queue_of_the_line(switch: Switch, queue_s: float, delay_s: float) -> None:
    switch.limit(switch.uplinks, "a", 8e6, queue_s)
    bulk, other = Flow(switch), Flow(switch)
    bulk.sender.send(bytes(2_000_000))
    switch.schedule.run(1)
    for flow in (bulk, other):
        flow.sender.send(b"small")
    switch.schedule.run(10)
    assert other.arrivals == pytest.approx([1 + delay_s], abs=0.03)
    assert bulk.arrivals[1] > 2


def test_slow_link_keeps_its_connection_and_is_not_silent(switch: Switch) -> None:
    switch.limit(switch.uplinks, "a", 64_000)
    flow = Flow(switch)
    assert flow.receiver.received_at == -math.inf
    flow.sender.send(bytes(100_000))
    switch.schedule.run(10)
    assert (flow.arrivals, flow.lost_at) == ([], None)
    assert flow.receiver.received_at == pytest.approx(10, abs=0.2)
    switch.schedule.run(15)
    assert len(flow.arrivals) == 1


def test_blocked_port_stops_only_connections_to_it(switch: Switch) -> None:
    blocked, reverse, other = Flow(switch), Flow(switch, "b", "a"), Flow(switch, "c", "b")
    switch.block("b", PEER_PORT, ["a"])
    assert all(flow.sender.send(b"x") for flow in (blocked, reverse, other))
    switch.schedule.run(10)
    assert [len(flow.arrivals) for flow in (blocked, reverse, other)] == [0, 1, 1]
    assert blocked.lost_at == pytest.approx(GIVES_UP_S, abs=0.01)


def test_large_frame_blocks_its_connection_until_the_black_hole_is_gone(switch: Switch) -> None:
    flow, undo = Flow(switch), switch.drop_large_packets("b")
    for size in (100, 2000, 100):
        flow.sender.send(bytes(size))
    switch.schedule.run(1)
    assert len(flow.arrivals) == 1
    undo()
    switch.schedule.run(10)
    assert (len(flow.arrivals), flow.lost_at) == (3, None)


def test_queue_is_bounded_and_dropped_by_close(switch: Switch) -> None:
    switch.limit(switch.uplinks, "a", 8e6)
    flow, frame = Flow(switch), bytes(BUFFER_BYTES // 2 - 100)
    assert sum(flow.sender.send(frame) for _ in range(100)) == 3 + QUEUE
    flow.sender.close()
    switch.schedule.run(10)
    assert len(flow.arrivals) == 2
    assert not flow.receiver.is_open


@pytest.mark.parametrize("reads_in_time", [True, False])
def test_receiver_that_does_not_read_blocks_the_sender(switch: Switch, reads_in_time: bool) -> None:
    flow, frame = Flow(switch, reads=False), bytes(BUFFER_BYTES)
    for _ in range(QUEUE + 1):
        assert flow.sender.send(frame)
        switch.schedule.run(switch.schedule.now + 0.1)
    assert len(flow.arrivals) == QUEUE
    if reads_in_time:
        flow.receiver.mark_read(frame)
    switch.schedule.run(10)
    assert (len(flow.arrivals), flow.sender.is_open) == (QUEUE + reads_in_time, reads_in_time)
