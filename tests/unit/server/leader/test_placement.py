"""The decisions of leader placement, over hours of virtual time."""

import random
from collections import Counter
from collections.abc import Callable
from itertools import pairwise

import pytest
from msgspec.structs import replace

from coordd.messages.reports import ClusterStatus, LeaderMove, ServerCondition
from coordd.server.leader.placement import LASTING_S, Gain, Observation, place

NAMES = ("s1", "s2", "s3")
HOLD = 10.0


def conditions(s1_s2: float = 1, s1_s3: float = 1, s2_s3: float = 1) -> dict[str, ServerCondition]:
    """Return three healthy servers with these round trips in milliseconds."""
    times = {"s1": {"s2": s1_s2, "s3": s1_s3}, "s2": {"s1": s1_s2, "s3": s2_s3}, "s3": {"s1": s1_s3, "s2": s2_s3}}
    return {name: ServerCondition(False, {peer: ms / 1000 for peer, ms in times[name].items()}) for name in NAMES}


def cluster(leader: str, group: str = "", rate: float = 0.0, **priorities: int) -> ClusterStatus:
    return ClusterStatus(group, 1, leader, 1, NAMES, NAMES, dict.fromkeys(NAMES, 100) | priorities, rate)


class Model:
    """Clusters that carry out every move, unless `transfers_fail`."""

    def __init__(self, *clusters: ClusterStatus, servers: dict[str, ServerCondition] | None = None) -> None:
        self.clusters = {status.group: status for status in clusters}
        self.servers = conditions() if servers is None else servers
        self.moves: dict[LeaderMove, float] = {}
        self.now = 0.0
        self.transfers_fail = False
        self._gains: dict[Gain, float] = {}

    def run(self, seconds: float, step: float = 5.0, before_step: Callable[[], None] = lambda: None) -> None:
        for _ in range(int(seconds / step)):
            self.now += step
            before_step()
            seen = Observation(list(self.clusters.values()), self.servers, self.moves)
            decision = place(seen, self._gains, self.now, HOLD)
            self._gains = dict(decision.gains)
            if (move := decision.move) is not None:
                self.moves[replace(move, id=len(self.moves))] = self.now
                if not self.transfers_fail:
                    self.clusters[move.group] = replace(self.clusters[move.group], leader=move.target)

    @property
    def reasons(self) -> list[str]:
        return [move.reason for move in self.moves]

    def set_slow(self, *names: str) -> None:
        self.servers = {name: replace(old, has_slow_disk=name in names) for name, old in self.servers.items()}


def test_latency_gain_must_last() -> None:
    model = Model(cluster("s3"), servers=conditions(5, 40, 80))
    model.run(LASTING_S)
    model.servers = conditions()
    model.run(5)
    model.servers = conditions(5, 40, 80)
    model.run(LASTING_S)
    assert not model.moves
    model.run(7200)
    assert model.reasons == ["s1 reaches a quorum in 5 ms, s3 in 40 ms"]


@pytest.mark.parametrize("times", [(1, 9, 9), (100, 120, 120)])
def test_small_latency_gain_moves_nothing(times: tuple[int, int, int]) -> None:
    model = Model(cluster("s3"), servers=conditions(*times))
    model.run(600)
    assert not model.moves


def test_priority_outranks_health_and_health_outranks_latency() -> None:
    model = Model(cluster("s1", s2=200), cluster("s1", "g"), servers=conditions(5, 40, 80))
    model.set_slow("s1", "s2")
    model.run(7200)
    assert model.reasons == ["s2 has a higher priority than s1", "s1 has a slow disk"]
    assert [status.leader for status in model.clusters.values()] == ["s2", "s3"]


def test_leader_stays_if_every_disk_is_slow() -> None:
    model = Model(cluster("s1"))
    model.set_slow(*NAMES)
    model.run(600)
    assert not model.moves


def test_load_does_not_move_a_leader_to_a_server_with_high_latency() -> None:
    model = Model(*(cluster("s1", name, 500) for name in "abcd"), servers=conditions(5, 40, 80))
    model.run(7200)
    assert Counter(status.leader for status in model.clusters.values()) == {"s1": 2, "s2": 2}


@pytest.mark.slow
@pytest.mark.parametrize("root_rate", [0, 500])
def test_four_busy_groups_spread_over_three_servers_one_move_a_minute(root_rate: float) -> None:
    model = Model(cluster("s1", "", root_rate), *(cluster("s1", name, 500) for name in "abcd"))
    model.run(7200)
    busy = Counter(status.leader for status in model.clusters.values() if status.writes_per_second)
    assert max(busy.values()) == 2
    assert len(model.moves) == (3 if root_rate else 2)
    assert model.clusters[""].leader == "s1"
    assert all(later - earlier >= 60 for earlier, later in pairwise(model.moves.values()))


def test_idle_groups_stay_together() -> None:
    model = Model(*(cluster("s1", name, 1) for name in "abcd"))
    model.run(600)
    assert not model.moves


def test_leadership_does_not_return_within_an_hour() -> None:
    model = Model(cluster("s1"))
    model.run(3600, before_step=lambda: model.set_slow(model.clusters[""].leader))
    assert [(move.source, move.target) for move in model.moves] == [("s1", "s2"), ("s2", "s3")]


def test_failed_transfer_by_priority_is_retried_once_a_minute() -> None:
    model = Model(cluster("s1", s2=200), servers={})
    model.transfers_fail = True
    model.run(150, step=1)
    assert list(model.moves.values()) == [11, 71, 131]


def test_server_without_a_report_gets_leadership_only_by_priority() -> None:
    model = Model(cluster("s1", "a", 500), cluster("s1", "b", 500), servers={"s1": ServerCondition(has_slow_disk=True)})
    model.run(600)
    assert not model.moves


@pytest.mark.slow
def test_steady_cluster_moves_nothing_in_a_day() -> None:
    """Latency jitters, and slow writes and bursts of load last up to a minute."""
    rng = random.Random(1)
    model = Model(cluster("s2", "", 100), cluster("s1", "a", 500), cluster("s1", "b"))

    def vary() -> None:
        model.servers = conditions(*(ms + rng.expovariate(1 / 4) for ms in (5, 40, 80)))
        is_burst = model.now % 300 < 60
        model.set_slow(*(["s2"] if is_burst else []))
        model.clusters["b"] = replace(model.clusters["b"], writes_per_second=1000 * is_burst)

    model.run(86_400, step=10, before_step=vary)
    assert not model.moves
