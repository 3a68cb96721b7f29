"""A date, once shown, stays the same, whatever happens to the cluster later."""

import random

import pytest

from coordd.messages.acl import AclStart
from coordd.messages.command import NoteLeader, RaiseFeatureLevel
from coordd.messages.levels import SUPPORTED
from coordd.messages.query import ListTokens, Tokens
from coordd.server.leader.state_time import StateTime
from coordd.state.events import wall_clock
from tests.unit.state.harness import SECOND, StateHarness

HOUR = 3600 * SECOND
DAY = 24 * HOUR


def date_of(world: StateHarness, time: int) -> int:
    return wall_clock.WallClock(world.machine._rows)(time)


def test_upgrade_after_downtime_keeps_the_dates_of_existing_tokens() -> None:
    world = StateHarness()
    world.done(RaiseFeatureLevel(1, 6))
    world.time = 100 * DAY
    world.done(AclStart("root", bytes(32)))
    before = world.get(Tokens, ListTokens("root")).tokens[0].details.created
    world.time += SECOND
    world.done(RaiseFeatureLevel(1, SUPPORTED))
    world.done(NoteLeader(world.term, "a", 3 * DAY))
    assert world.get(Tokens, ListTokens("root")).tokens[0].details.created == before == 100 * DAY


def test_downtime_does_not_shift_the_last_write_before_it() -> None:
    world = StateHarness()
    world.done(RaiseFeatureLevel(1, SUPPORTED))
    world.done(NoteLeader(world.term, "a", 0))
    last_write = world.time = 100 * DAY
    world.time = StateTime(last_write, since=5.0, wall=103 * 86_400.0).at(5.0, 103 * 86_400.0)
    world.done(NoteLeader(world.term, "a", 3 * DAY))
    assert date_of(world, last_write) == last_write


@pytest.mark.parametrize("seed", range(3))
def test_dates_survive_the_pruning_of_the_clock_table(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Most terms begin after a second without a leader, and a few after days."""
    monkeypatch.setattr(wall_clock, "_MAX_ROWS", 100)
    rng, world = random.Random(seed), StateHarness()
    world.done(RaiseFeatureLevel(1, SUPPORTED))
    ahead, dates = 0, {}
    for number in range(400):
        ahead += DAY * rng.randint(1, 3) if number % 40 == 7 else rng.randint(-SECOND, SECOND)
        world.time += HOUR
        world.done(NoteLeader(world.term, "a", ahead))
        dates[world.time + SECOND] = world.time + SECOND + ahead
    assert world.machine._rows.clock.count <= 100
    assert max(abs(date_of(world, time) - date) for time, date in dates.items()) < 10 * SECOND
    assert date_of(world, world.time) == world.time + ahead


def test_level_10_prunes_the_oldest_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    """Servers of that level apply the same log."""
    monkeypatch.setattr(wall_clock, "_MAX_ROWS", 100)
    world = StateHarness()
    world.done(RaiseFeatureLevel(1, 10))
    for number in range(101):
        world.time += SECOND
        world.done(NoteLeader(world.term, "a", number * number))
    assert [row.ahead for row in world.machine._rows.clock.select("ORDER BY since")] == [n * n for n in range(64, 101)]
