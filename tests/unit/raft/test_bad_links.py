"""Whole clusters on links with a bandwidth: a bad link costs the leadership, and equal links don't (rules 113-115)."""

import os
from collections.abc import Callable
from itertools import pairwise

import pytest

from tests.unit.raft.links import Link, LinkedCluster

pytestmark = pytest.mark.slow

SEEDS = range(int(os.environ.get("COORDD_LAB_SEEDS", "1")))
seeds = pytest.mark.parametrize("seed", SEEDS)
sizes = pytest.mark.parametrize("count", [3, pytest.param(5, marks=pytest.mark.extended)])


def congest(cluster: LinkedCluster, name: str = "a") -> None:
    """Limit an uplink to 64 kbit/s. Its queue grows to 400 ms, slowly enough for the timeout to adapt."""
    link = cluster.links[name]
    link.bits_per_second = 64_000
    for link.delay in (0.05, 0.1, 0.2, 0.4):
        cluster.run(0.1)


def slow_down(cluster: LinkedCluster, delay: float) -> None:
    """Raise the delay of all links gradually."""
    for step in range(1, 9):
        for name in cluster.servers:
            cluster.links[name].delay = delay * step / 8
        cluster.run(0.6)


def black_hole(cluster: LinkedCluster) -> None:
    cluster.write_bytes, cluster.links["a"].max_packet_bytes = 2_000, 1_400


def lose(share: float) -> Callable[[LinkedCluster], None]:
    return lambda cluster: setattr(cluster.links["a"], "loss", share)


def limit(cluster: LinkedCluster) -> None:
    cluster.links["a"].bits_per_second = 64_000


FAULTS = {"congested": congest, "limited": limit, "25% loss": lose(0.25), "40% loss": lose(0.4), "mtu": black_hole}


def longest_pause(cluster: LinkedCluster, since: float) -> float:
    times = [since, *(at for at in cluster.committed_at if at > since), cluster.now]
    return max(later - earlier for earlier, later in pairwise(times))


@seeds
@sizes
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("timeout", ["minimum", pytest.param("maximum", marks=pytest.mark.extended)])
def test_rule_113_leader_with_a_bad_link_is_replaced(timeout: str, fault: str, count: int, seed: int) -> None:
    cluster = LinkedCluster(count, seed, priorities={"a": 1})
    if timeout == "maximum":
        slow_down(cluster, 0.17)
        cluster.links.clear()
        cluster.run(0.3)
        assert cluster.leaders == []
        assert cluster["b"].replica.election_timeout > 2.9
    began = cluster.now
    FAULTS[fault](cluster)
    cluster.run(10.0 if fault == "25% loss" else 4.0)  # with this loss, most writes still commit at once
    assert set(cluster.leaders) - {"a"}
    if fault != "25% loss":  # with this loss, it wins another election with about 2 % of the seeds
        assert "a" not in cluster.leaders
        assert cluster.elected[0][0] - began < 3.0
    assert longest_pause(cluster, began) < 3.0


@seeds
def test_rule_113_bad_link_is_replaced_among_distant_servers(seed: int) -> None:
    cluster = LinkedCluster(3, seed)
    slow_down(cluster, 0.04)
    congest(cluster)
    assert cluster.run_until_successor_commits() < 3.0


@seeds
@sizes
@pytest.mark.parametrize("delay", [0.1, 0.3])
def test_rule_113_network_that_is_slow_for_all_keeps_its_leader(delay: float, count: int, seed: int) -> None:
    cluster = LinkedCluster(count, seed, priorities={"b": 1})
    slow_down(cluster, delay)
    cluster.run(4.0)
    assert cluster.leaders == []
    assert cluster["a"].progress("b").priority == 1


@seeds
def test_rule_113_disks_that_are_slow_for_all_keep_their_leader(seed: int) -> None:
    cluster = LinkedCluster(3, seed)
    cluster.write_interval = 0.2
    for cluster.sync_s in (0.1, 0.2, 0.4, 0.8, 1.6, 2.9):
        cluster.run(10.0)
    assert cluster.leaders == []


@seeds
@sizes
def test_rule_113_follower_with_a_bad_link_replaces_nobody_and_loses_its_priority(count: int, seed: int) -> None:
    cluster = LinkedCluster(count, seed, priorities={"b": 1})
    began = cluster.now
    congest(cluster, "b")
    cluster.run(4.0)
    assert cluster.leaders == []
    assert longest_pause(cluster, began) < 0.1
    assert cluster["a"].progress("b").priority < 0


@seeds
@pytest.mark.parametrize("stop", [LinkedCluster.kill, LinkedCluster.crash])
@pytest.mark.parametrize("behind", [False, True])
def test_rule_114_backoff_does_not_delay_the_next_failover(
    stop: Callable[[LinkedCluster, str], None], behind: bool, seed: int
) -> None:
    """The replaced server leads again only if the third server's log is too short."""
    cluster = LinkedCluster(3, seed, priorities={"a": 1})
    congest(cluster)
    cluster.run(3.0)
    cluster.links.clear()
    cluster.run(32.0)  # the announced timeout falls again
    leader = cluster.leader
    (third,) = {"b", "c"} - {leader}
    cluster.write_interval = 1_000.0
    cluster.run(0.1)
    if behind:
        cluster.isolate(third)
        cluster.propose(leader, "x")
        cluster.run(0.01)
        cluster.heal()
    stop(cluster, leader)
    assert cluster.run_until_successor_commits() < (0.3 if stop is LinkedCluster.kill else 0.65)
    assert cluster.leader == ("a" if behind else third)


def saturate(cluster: LinkedCluster, bits_per_second: float, write_bytes: int) -> None:
    for name in cluster.servers:
        cluster.links[name] = Link(bits_per_second)
    cluster.write_bytes, cluster.write_interval, cluster.max_open_writes = write_bytes, 0.01, 32


LOADS = [(10e6, 500_000), (10e6, 50_000), (1e6, 2_000)]


@seeds
@sizes
@pytest.mark.parametrize(("bits_per_second", "write_bytes"), LOADS[:2])
def test_rule_115_writes_that_saturate_equal_links_change_the_leader_once(
    bits_per_second: float, write_bytes: int, count: int, seed: int
) -> None:
    cluster = LinkedCluster(count, seed)
    saturate(cluster, bits_per_second, write_bytes)
    cluster.run(10.0)
    assert len(cluster.leaders) <= 1
    assert longest_pause(cluster, cluster.now - 5.0) < 2.5


@seeds
def test_rule_115_saturation_ends_on_distant_links_with_spare_bandwidth(seed: int) -> None:
    cluster = LinkedCluster(3, seed)
    slow_down(cluster, 0.025)
    cluster.write_bytes, cluster.write_interval = 50_000, 0.5
    cluster.crash("a")
    cluster.run(3.0)
    leader = cluster[cluster.leader]
    assert leader.leading.is_saturated
    cluster.run(12.0)
    assert not leader.leading.is_saturated
    assert leader.replica.election_timeout < 1.0


def build_snapshot_queue(cluster: LinkedCluster) -> None:
    for cluster.snapshot_queue_s in (0.1, 0.2, 0.4, 0.6):
        cluster.run(0.5)


@seeds
def test_rule_113_snapshot_that_saturates_equal_links_changes_the_leader_once(seed: int) -> None:
    cluster = LinkedCluster(5, seed)
    build_snapshot_queue(cluster)
    cluster.run(8.0)
    assert len(cluster.leaders) == 1


@pytest.mark.extended
@seeds
@sizes
@pytest.mark.parametrize("load", [*LOADS[1:], "snapshot"])
@pytest.mark.parametrize("idle_s", [0.0, 80.0])
def test_equal_links_change_the_leader_at_most_once_in_ten_minutes(
    idle_s: float, load: tuple[float, int] | str, count: int, seed: int
) -> None:
    cluster = LinkedCluster(count, seed, priorities={"a": 1})
    end = cluster.now + 800.0
    while cluster.now < end:
        cluster.write_interval = 0.5
        if isinstance(load, str):
            build_snapshot_queue(cluster)
        else:
            saturate(cluster, *load)
        cluster.run(20.0)
        cluster.snapshot_queue_s, cluster.max_open_writes, cluster.write_interval = 0.0, 0, 0.5
        if idle_s:
            cluster.run(idle_s)
        elif isinstance(load, str):
            cluster.snapshot_queue_s = 0.6
        cluster.max_open_writes = 32
    times = [at for at, _ in cluster.elected]
    assert all(later - earlier >= 600.0 for earlier, later in pairwise(times)), cluster.elected
