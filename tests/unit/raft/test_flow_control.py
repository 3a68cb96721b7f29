"""Tests of the adaptive window of appends to one follower (rules 42, 46 and 47)."""

from coordd.messages.peer import AppendEntries
from coordd.raft.flow_control import Window
from coordd.raft.progress import ProgressState
from coordd.raft.settings import RaftSettings
from tests.support.raft.builders import confirm_round
from tests.support.raft.cluster import T, with_leader

RTT = 0.010
"""Seconds of a round trip without a queue."""


class Stream:
    """A sender that always has more to send than the window allows. The test chooses each round-trip time."""

    def __init__(self, window: Window) -> None:
        self.window = window
        self.now = 100.0
        self.index = 0
        self.acknowledged = 0

    def fill(self, *, hold: bool = True) -> int:
        """Send appends until the window is full, and return their number."""
        before = self.index
        while not self.window.full:
            self.index += 1
            self.window.sent(self.index, 1000, self.now)
        if hold:
            self.window.hold()
        return self.index - before

    def trip(self, seconds: float, *, hold: bool = True) -> int:
        """Fill the window, acknowledge it after `seconds`, and return the new limit."""
        self.fill(hold=hold)
        self.now += seconds
        self.window.acknowledged(self.index, self.now)
        return self.window.limit

    def grown(self, trips: int = 20) -> int:
        for _ in range(trips):
            self.trip(RTT)
        return self.window.limit


def empty(window: Window) -> bool:
    return not window.overdue(float("inf"), 0.0)


def window(minimum: int = 2, maximum: int = 64, max_bytes: int = 1 << 22) -> Window:
    return Window(minimum, maximum, max_bytes, 1 << 10)


def test_rule_46_window_grows_to_its_maximum_without_queueing() -> None:
    stream = Stream(window())
    assert stream.window.limit == 2
    assert stream.grown() == 64
    assert stream.grown() == 64


def test_rule_46_window_does_not_grow_unless_it_limits_the_sender() -> None:
    stream = Stream(window())
    limits = {stream.trip(RTT, hold=False) for _ in range(20)}
    assert limits == {2}


def test_rule_46_window_shrinks_to_its_minimum_under_queueing() -> None:
    stream = Stream(window())
    stream.grown()
    assert stream.trip(5 * RTT) == 48
    limits = [stream.trip(5 * RTT) for _ in range(20)]
    assert limits == sorted(limits, reverse=True)
    assert limits[-1] == 2


def test_rule_46_window_is_stable_at_a_moderate_delay() -> None:
    stream = Stream(window())
    stream.grown(3)
    before = stream.window.limit
    assert {stream.trip(2.2 * RTT) for _ in range(5)} == {before}


def test_rule_46_window_grows_slowly_after_queueing() -> None:
    stream = Stream(window())
    stream.grown()
    stream.trip(5 * RTT)
    assert [stream.trip(RTT) for _ in range(2)] == [55, 62]


def test_rule_46_window_follows_the_fastest_ack_of_a_round() -> None:
    stream = Stream(window())
    stream.grown()
    stream.fill()
    stream.now += RTT
    stream.window.acknowledged(stream.index - 60, stream.now)
    stream.now += 10 * RTT
    stream.window.acknowledged(stream.index, stream.now)
    assert stream.window.limit == 64


def test_rule_46_window_learns_a_longer_base_round_trip() -> None:
    stream = Stream(window())
    stream.grown()
    limits = [stream.trip(5 * RTT) for _ in range(1000)]  # 50 seconds, after which the old base round trip is forgotten
    assert limits[20] == 2
    assert max(limits[-200:]) == 64
    assert 2 in limits[-400:], "the base round trip is remeasured at the minimum window"


def test_rule_42_byte_limit_scales_with_the_window() -> None:
    wide = Stream(Window(32, 64, 16_000, 1))
    assert wide.fill(hold=False) == 8
    wide.grown()
    assert wide.fill() == 16
    narrow = Stream(window(max_bytes=4000))
    assert narrow.fill() == 2
    narrow.grown()
    assert narrow.fill() == 4


def test_window_minimum_is_capped_by_its_maximum() -> None:
    stream = Stream(window(minimum=8, maximum=3))
    assert stream.grown() == 3


def test_stale_ack_does_not_change_the_window() -> None:
    stream = Stream(window())
    stream.fill()
    stream.window.acknowledged(0, stream.now + 1000)
    assert (stream.window.full, stream.window.limit) == (True, 2)


def test_window_limit_survives_clearing() -> None:
    stream = Stream(window())
    stream.grown()
    room = stream.fill()
    stream.window.clear()
    assert empty(stream.window)
    assert (stream.window.limit, stream.fill()) == (64, room)


# --- in the core ------------------------------------------------------------------------------------------------------


def test_rule_46_leader_obeys_and_adapts_the_window() -> None:
    cluster, leader = with_leader(settings=RaftSettings(max_append_entries=1))
    cluster.propose("a", *"12345678")
    assert len(cluster.sent(AppendEntries, receiver="b")) == 2
    cluster.settle()
    assert leader.progress("b").match == 9
    assert leader.progress("b").window.limit > 2


def test_rule_47_overdue_append_falls_back_to_probing() -> None:
    """The follower answers heartbeats, but never its appends."""
    cluster, leader = with_leader(settings=RaftSettings(max_inflight_messages=2))
    for text in "123":
        cluster.propose("a", text)
    began = cluster.now
    while leader.progress("b").state is ProgressState.REPLICATE and cluster.now < began + 60:
        assert leader.progress("b").window.full
        cluster.heartbeat("a")
        confirm_round(cluster, "bc")
        cluster.network.clear()
    assert 10 * T < cluster.now - began < 11 * T
    assert empty(leader.progress("b").window)
    assert "append overdue" in leader.log_events
    cluster.heartbeat_round("a")
    assert leader.progress("b").match == 4
    assert cluster["b"].entries() == leader.entries()


def test_rule_46_ack_of_a_retransmission_is_not_measured() -> None:
    """The ack may be for the first transmission, which would give a base round trip that is far too short."""
    stream = Stream(window())
    assert stream.grown() == 64
    stream.fill()
    sent = range(stream.index - 63, stream.index + 1)
    stream.now += RTT - 0.0002
    stream.window.clear()
    for index in sent:
        stream.window.sent(index, 1000, stream.now)
    stream.now += 0.0002
    stream.window.acknowledged(stream.index, stream.now)
    assert {stream.trip(RTT) for _ in range(10)} == {64}
