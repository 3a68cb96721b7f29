"""Tests each rule of autopilot as a pure function of the servers' conditions (rule 77)."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import combinations, pairwise, repeat

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from coordd.messages.autopilot import Autopilot
from coordd.raft.events import Change, PromoteServer, RemoveServers, ReplaceVoter
from coordd.server.leader.autopilot import DEAD_S, REPLACED_S, Server, advise
from tests.support.server.builders import sid

STABLE_S = 100.0
"""The default for how long a server has been healthy."""


def server(name: str, **given: object) -> Server:
    known = Server(sid(name), voter=True, stable=STABLE_S)._replace(**given)
    return known._replace(stable=0.0) if known.silent else known


def standby(name: str, **given: object) -> Server:
    return server(name, **{"voter": False, "standby": True, **given})


def change(*servers: Server, **settings: object) -> Change | None:
    """Return the first change that autopilot would make."""
    advice = advise(servers, Autopilot(**settings))
    return next((item.change for item in advice if item.change is not None), None)


def advice_text(*servers: Server, **settings: object) -> str:
    return " ".join(advice.text for advice in advise(servers, Autopilot(**settings)))


A, B, C = server("a", leads=True), server("b"), server("c")
DEAD = server("c", silent=12.0)


def test_healthy_cluster_needs_no_change() -> None:
    assert advise([A, B, C, standby("d"), server("e", voter=False)], Autopilot()) == []


# --- a dead voter and a standby ---------------------------------------------------------------------------------------


def test_dead_voter_and_standby_swap() -> None:
    assert change(A, B, DEAD, standby("d")) == ReplaceVoter(sid("c"), sid("d"))


def test_swap_waits_for_the_stabilization_time_and_outlasts_a_restart() -> None:
    assert change(A, B, DEAD, standby("d"), stabilization_ms=15_000) is None
    assert "after 15 s" in advice_text(A, B, DEAD, standby("d"), stabilization_ms=15_000)
    assert change(A, B, server("c", silent=4.0), standby("d"), stabilization_ms=0) is None


@pytest.mark.parametrize("other", [standby("d", stable=9.0), standby("d", silent=3.0), standby("d", joining=True)])
def test_swap_needs_a_stable_standby(other: Server) -> None:
    assert change(A, B, DEAD, other) is None


def test_plain_learner_is_never_promoted() -> None:
    assert change(A, B, DEAD, server("d", voter=False)) is None


def test_swap_prefers_the_same_zone_and_then_an_unused_one() -> None:
    voters = A._replace(zone="x"), B._replace(zone="y"), DEAD._replace(zone="z")
    occupied, free, same = standby("d", zone="x", stable=900.0), standby("e", zone="w"), standby("f", zone="z")
    assert change(*voters, occupied, free) == ReplaceVoter(sid("c"), sid("e"))
    assert change(*voters, occupied, free, same) == ReplaceVoter(sid("c"), sid("f"))
    assert change(*voters, occupied) == ReplaceVoter(sid("c"), sid("d")), "better than none"


# --- removal ----------------------------------------------------------------------------------------------------------


def test_dead_voter_is_removed_after_another_has_joined_or_after_days() -> None:
    others = A, B, server("d")
    assert change(*others, server("c", silent=REPLACED_S, followed=True)) == RemoveServers((sid("c"),))
    assert change(*others, server("c", silent=REPLACED_S)) is None
    assert "after 3 days" in advice_text(*others, server("c", silent=REPLACED_S))
    assert "`coordctl operator raft remove-peer c`" in advice_text(*others, server("c", silent=REPLACED_S))
    assert change(*others, server("c", silent=DEAD_S)) == RemoveServers((sid("c"),))


def test_removal_keeps_three_healthy_voters_and_min_quorum() -> None:
    gone = server("c", silent=DEAD_S)
    assert change(A, B, gone) is None
    assert "3 must be left" in advice_text(A, B, gone)
    assert change(A, B, server("d"), gone, min_quorum=4) is None
    assert change(A, B, server("d", silent=DEAD_S), gone) is None
    assert change(A, B, server("d", stable=5.0), gone) is None
    assert change(A, B, server("d"), gone, cleanup_dead_servers=False) is None


def test_removal_needs_healthy_voters_even_without_a_stabilization_time() -> None:
    servers = A, B, server("d"), server("e", silent=20.0), server("c", silent=DEAD_S)
    assert change(*servers, stabilization_ms=0) is None
    assert change(A, B, server("d"), servers[-1], stabilization_ms=0) == RemoveServers((sid("c"),))


def test_dead_standby_is_removed_after_days() -> None:
    gone = standby("d", silent=DEAD_S)
    assert change(A, B, C, gone) == RemoveServers((sid("d"),))
    assert change(A, B, C, gone, cleanup_dead_servers=False) is None
    assert change(A, B, C, standby("d", silent=DEAD_S - 1)) is None


# --- more voters, or better ones --------------------------------------------------------------------------------------


def test_standbys_are_promoted_up_to_min_quorum() -> None:
    assert change(A, B, C, standby("d"), min_quorum=4) == PromoteServer(sid("d"))
    assert change(A, B, C, standby("d", joining=True), standby("e"), min_quorum=4) is None
    assert change(A, B, C, standby("d"), min_quorum=3) is None


def test_standby_replaces_a_voter_that_shares_its_zone() -> None:
    voters = A._replace(zone="x"), B._replace(zone="x"), C._replace(zone="y")
    assert change(*voters, standby("d", zone="z")) == ReplaceVoter(sid("b"), sid("d")), "not of the leader"
    assert change(*voters, standby("d", zone="y")) is None
    assert change(*voters, standby("d", zone=None)) is None
    assert change(voters[0], voters[1], voters[2]._replace(stable=1.0), standby("d", zone="z")) is None


def test_standby_of_a_higher_level_replaces_a_voter() -> None:
    newer = standby("d", level=2)
    assert change(A, B, C, newer) == ReplaceVoter(sid("b"), sid("d")), "not of the leader"
    assert change(A, B, C, newer, disable_upgrade_migration=True) is None
    zones = A._replace(zone="x"), B._replace(zone="y"), C._replace(zone="z")
    assert change(*zones, newer._replace(zone="y")) == ReplaceVoter(sid("b"), sid("d"))
    assert change(A._replace(level=2), B._replace(level=2), C, newer) == ReplaceVoter(sid("c"), sid("d"))
    assert change(A, B._replace(level=2), C._replace(level=2), newer) == ReplaceVoter(sid("a"), sid("d"))


def swapped_voters(servers: list[Server]) -> Iterator[list[Server]]:
    """Yield the voters before and after each swap. A replaced voter becomes a healthy standby."""
    for _ in range(50):
        yield [peer for peer in servers if peer.voter]
        if (swap := change(*servers)) is None:
            return
        assert isinstance(swap, ReplaceVoter)
        servers = [
            peer._replace(voter=not peer.voter, standby=peer.voter) if peer.id in (swap.voter, swap.standby) else peer
            for peer in servers
        ]
    raise AssertionError("the swaps don't come to rest")


def cluster(voters: int, zones: Iterable[str], levels: Iterable[int]) -> list[Server]:
    return [
        server(f"s{number}", zone=zone, level=level, voter=number < voters, standby=number >= voters, leads=not number)
        for number, (zone, level) in enumerate(zip(zones, levels, strict=False))
    ]


def zone_sizes(voters: Iterable[Server]) -> list[int]:
    return sorted(Counter(peer.zone or peer.id for peer in voters).values(), reverse=True)


def zones_needed_for_the_quorum(voters: list[Server]) -> set[str | None]:
    zones = {peer.zone for peer in voters if peer.zone}
    return {zone for zone in zones if sum(peer.zone != zone for peer in voters) <= len(voters) // 2}


def test_swaps_reach_every_zone_and_the_highest_level() -> None:
    *_, voters = swapped_voters(cluster(3, "xxxyzz", [1, 2, 1, 2, 1, 2]))
    assert {(peer.zone, peer.level) for peer in voters} == {("x", 2), ("y", 2), ("z", 2)}


@given(
    st.integers(3, 7), st.lists(st.sampled_from(["a", "a", "b", "b", "c", "d", ""]), min_size=8, max_size=9), st.data()
)
@example(5, "aabcab", None).via("one zone has got a third vote by a reboot")
@example(4, "aaabb", None).via("an even split over two zones would tolerate the loss of neither")
def test_swaps_come_to_rest_at_the_best_spread_and_never_endanger_the_quorum(
    voters: int, zones: Sequence[str], data: st.DataObject | None
) -> None:
    levels = data.draw(st.lists(st.integers(1, 3), min_size=9)) if data else range(9)
    servers = cluster(voters, zones, levels)
    history = list(swapped_voters(servers))
    for before, after in pairwise(history):
        assert zones_needed_for_the_quorum(after) <= zones_needed_for_the_quorum(before)
    possible = [zone_sizes(chosen) for chosen in combinations(servers, voters)]
    assert len(zone_sizes(history[-1])) == max(map(len, possible))
    if len(zone_sizes(servers)) >= 3:
        assert zone_sizes(history[-1]) == min(possible)


def test_successor_comes_from_the_zone_with_the_fewest_voters() -> None:
    servers = cluster(5, "aabbcac", repeat(1))
    servers[3], servers[5] = servers[3]._replace(silent=12.0, stable=0.0), servers[5]._replace(stable=900.0)
    assert change(*servers) == ReplaceVoter(sid("s3"), sid("s6"))


def test_standbys_beside_voters_without_tolerance_are_reported() -> None:
    assert "set MinQuorum to 3" in advice_text(A, standby("d"))
    assert "once they have been healthy for 10 s" in advice_text(A, B, standby("d", stable=1.0), min_quorum=3)
    assert "remove it with `coordctl operator raft remove-peer c`" in advice_text(
        A, B, C._replace(stable=0.0), standby("d")
    )
    assert advice_text(A, B) == advice_text(A, B, standby("d", silent=5.0)) == ""
