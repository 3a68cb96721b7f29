"""Clocks that differ are found by the answers to heartbeats, and told to those who have them."""

from coordd.messages.peer import Heartbeat, HeartbeatResponse
from coordd.raft.output import LogEvent
from coordd.server.consensus.clock_skew import Clocks
from coordd.server.runtime.metrics import ServerMetrics
from tests.unit.server.builders import sid

DAY = 86_400.0
NAMES = ("s1", "s2", "s3")


class Host:
    def __init__(self, name: str, wrong: float = 0.0) -> None:
        self.id = sid(name)
        self.wrong = wrong
        self.now = 1_800_000_000.0
        self.observed = ServerMetrics()
        self.facts: list[LogEvent] = []
        self.clocks = Clocks(self.observed, self.facts.append, lambda: self.now + self.wrong)


def hosts(*wrong: float) -> list[Host]:
    return [Host(name, one) for name, one in zip(NAMES, wrong, strict=False)]


def heartbeat(leader: Host, *followers: Host, delay: float = 0.0) -> None:
    """One round of heartbeats and answers, of which each is so long on its way."""
    for follower in followers:
        follower.clocks.heard(leader.clocks.stamped(Heartbeat(1, leader.id, follower.id, 1, 0, 1)))
        answer = follower.clocks.stamped(HeartbeatResponse(1, follower.id, leader.id, 1, 1, 1))
        leader.now += delay
        leader.clocks.heard(answer)
        leader.now -= delay


def ahead(*found: Host) -> list[float]:
    return [round(one.observed.clock_ahead_seconds) for one in found]


def test_a_leader_finds_out_that_its_own_clock_is_wrong() -> None:
    leader, *others = found = hosts(-DAY, 0.0, 0.5)
    for _ in range(6):
        heartbeat(leader, *others)
    assert ahead(*found) == [-DAY, 0, 0]
    assert [fact.name for fact in leader.facts] == ["clock is wrong"]
    assert leader.clocks.ahead_of_others(leader.id) == -DAY
    leader.wrong = 0.0
    for _ in range(20):
        heartbeat(leader, *others)
    assert [fact.name for fact in leader.facts] == ["clock is wrong", "clock is right again"]
    assert ahead(*found) == [0, 0, 0]


def test_follower_learns_that_its_clock_is_wrong() -> None:
    leader, second, third = found = hosts(0.0, DAY, 0.0)
    for _ in range(6):
        heartbeat(leader, second, third)
    assert ahead(*found) == [0, DAY, 0]
    assert [len(one.facts) for one in found] == [0, 1, 0]


def test_of_two_servers_it_is_said_that_they_differ() -> None:
    found = hosts(0.0, DAY)
    for _ in range(6):
        heartbeat(*found)
    assert ahead(*found) == [0, DAY]


def test_delayed_responses_do_not_indicate_a_wrong_clock() -> None:
    leader, *others = found = hosts(0.0, 0.0, 0.0)
    for _ in range(5):
        heartbeat(leader, *others)
        heartbeat(leader, *others, delay=60.0)
    assert ahead(*found) == [0, 0, 0]


def test_a_server_of_an_older_version_is_not_compared_and_a_removed_one_not_any_more() -> None:
    leader, second, third = hosts(0.0, DAY, DAY)
    leader.clocks.heard(HeartbeatResponse(1, second.id, leader.id, 1, 1, 1))
    assert ahead(leader) == [0]
    for _ in range(4):
        heartbeat(leader, second, third)
    assert ahead(leader) == [-DAY]
    leader.clocks.keep_only([leader.id])
    assert leader.clocks.ahead_of_others(leader.id) is None


def test_a_new_leader_changes_no_verdict_before_it_has_heard_enough() -> None:
    first, second, third = found = hosts(0.0, 0.0, DAY)
    for _ in range(6):
        heartbeat(first, second, third)
    for rounds in range(12):
        heartbeat(third, second, first) if rounds % 2 else heartbeat(third, first)
    assert ahead(*found) == [0, 0, DAY]
    assert [len(one.facts) for one in found] == [0, 0, 1]
