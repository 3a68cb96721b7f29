"""Tests that clock skew is detected from heartbeat responses, and reported on the server whose clock is wrong."""

from coordd.messages.peer import Heartbeat, HeartbeatResponse
from coordd.raft.output import LogEvent
from coordd.server.consensus.clock_skew import Clocks
from coordd.server.runtime.metrics import ServerMetrics
from tests.support.server.builders import sid

DAY = 86_400.0
NAMES = ("s1", "s2", "s3")


class ServerClock:
    def __init__(self, name: str, wrong: float = 0.0) -> None:
        self.id = sid(name)
        self.wrong = wrong
        self.now = 1_800_000_000.0
        self.metrics = ServerMetrics()
        self.events: list[LogEvent] = []
        self.clocks = Clocks(self.metrics, self.events.append, lambda: self.now + self.wrong)


def make_clocks(*wrong: float) -> list[ServerClock]:
    return [ServerClock(name, skew) for name, skew in zip(NAMES, wrong, strict=False)]


def heartbeat(leader: ServerClock, *followers: ServerClock, delay: float = 0.0) -> None:
    """Run one round of heartbeats, in which each response arrives after `delay`."""
    for follower in followers:
        follower.clocks.heard(leader.clocks.stamped(Heartbeat(1, leader.id, follower.id, 1, 0, 1)))
        response = follower.clocks.stamped(HeartbeatResponse(1, follower.id, leader.id, 1, 1, 1))
        leader.now += delay
        leader.clocks.heard(response)
        leader.now -= delay


def ahead(*clocks: ServerClock) -> list[float]:
    return [round(server.metrics.clock_ahead_seconds) for server in clocks]


def test_leader_detects_that_its_own_clock_is_wrong() -> None:
    leader, *others = clocks = make_clocks(-DAY, 0.0, 0.5)
    for _ in range(6):
        heartbeat(leader, *others)
    assert ahead(*clocks) == [-DAY, 0, 0]
    assert [event.name for event in leader.events] == ["clock is wrong"]
    assert leader.clocks.ahead_of_others(leader.id) == -DAY
    leader.wrong = 0.0
    for _ in range(20):
        heartbeat(leader, *others)
    assert [event.name for event in leader.events] == ["clock is wrong", "clock is right again"]
    assert ahead(*clocks) == [0, 0, 0]


def test_follower_learns_that_its_clock_is_wrong() -> None:
    leader, second, third = clocks = make_clocks(0.0, DAY, 0.0)
    for _ in range(6):
        heartbeat(leader, second, third)
    assert ahead(*clocks) == [0, DAY, 0]
    assert [len(server.events) for server in clocks] == [0, 1, 0]


def test_skew_between_two_servers_is_attributed_to_the_follower() -> None:
    clocks = make_clocks(0.0, DAY)
    for _ in range(6):
        heartbeat(*clocks)
    assert ahead(*clocks) == [0, DAY]


def test_delayed_responses_do_not_indicate_a_wrong_clock() -> None:
    leader, *others = clocks = make_clocks(0.0, 0.0, 0.0)
    for _ in range(5):
        heartbeat(leader, *others)
        heartbeat(leader, *others, delay=60.0)
    assert ahead(*clocks) == [0, 0, 0]


def test_older_and_removed_servers_are_not_compared() -> None:
    leader, second, third = make_clocks(0.0, DAY, DAY)
    leader.clocks.heard(HeartbeatResponse(1, second.id, leader.id, 1, 1, 1))
    assert ahead(leader) == [0]
    for _ in range(4):
        heartbeat(leader, second, third)
    assert ahead(leader) == [-DAY]
    leader.clocks.keep_only([leader.id])
    assert leader.clocks.ahead_of_others(leader.id) is None


def test_new_leader_keeps_verdicts_until_it_has_enough_samples() -> None:
    first, second, third = clocks = make_clocks(0.0, 0.0, DAY)
    for _ in range(6):
        heartbeat(first, second, third)
    for rounds in range(12):
        heartbeat(third, second, first) if rounds % 2 else heartbeat(third, first)
    assert ahead(*clocks) == [0, 0, DAY]
    assert [len(server.events) for server in clocks] == [0, 0, 1]
