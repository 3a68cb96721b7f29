"""The wall-clock date of an event does not change through later downtime, upgrades or pruning."""

import random

import pytest

from coordd.messages.acl import AclStart
from coordd.messages.command import KvPut, NoteLeader, Register, ServiceDefinition
from coordd.messages.key_versions import EnableVersions, KeyVersions, ListVersions
from coordd.messages.query import ListTokens, Tokens
from coordd.messages.timeline import ListTimeline, Timeline
from coordd.server.leader.state_time import StateTime
from coordd.state.events import wall_clock
from tests.support.state.harness import SECOND, StateHarness

HOUR = 3600 * SECOND
DAY = 24 * HOUR


def date_of(state: StateHarness, time: int) -> int:
    return wall_clock.WallClock(state.machine._rows)(time)


def test_upgrade_after_downtime_keeps_the_dates_of_existing_tokens() -> None:
    state = StateHarness(level=6)
    state.time = 100 * DAY
    state.done(AclStart("root", bytes(32)))
    before = state.get(Tokens, ListTokens("root")).tokens[0].details.created
    state.time += SECOND
    state.raise_level()
    state.done(NoteLeader(state.term, "a", 3 * DAY))
    assert state.get(Tokens, ListTokens("root")).tokens[0].details.created == before == 100 * DAY


@pytest.mark.parametrize("ahead", [-5, 0, 5])
def test_logged_offset_predicts_the_lag_until_it_is_gone(state: StateHarness, ahead: int) -> None:
    state.raise_level()
    assert wall_clock.latest(state.machine._rows) is None
    for offset in (HOUR, ahead * SECOND):
        state.time += DAY
        state.done(NoteLeader(state.term, "a", offset))
    clock = wall_clock.latest(state.machine._rows)
    assert clock is not None
    wall = state.time // SECOND + ahead
    leader = StateTime(state.time, since=0.0, wall=wall)
    for elapsed in (0, 300, 1000):
        time = leader.at(elapsed, wall + elapsed)
        assert time + wall_clock.lag_at(clock, time) == pytest.approx((wall + elapsed) * SECOND, abs=1000)


def test_downtime_does_not_shift_the_last_write_before_it(state: StateHarness) -> None:
    state.raise_level()
    state.done(NoteLeader(state.term, "a", 0))
    last_write = state.time = 100 * DAY
    state.time = StateTime(last_write, since=5.0, wall=103 * 86_400.0).at(5.0, 103 * 86_400.0)
    state.done(NoteLeader(state.term, "a", 3 * DAY))
    assert date_of(state, last_write) == last_write


@pytest.mark.parametrize("seed", range(3))
def test_dates_survive_the_pruning_of_the_clock_table(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Most terms begin after a second without a leader, and a few after days."""
    monkeypatch.setattr(wall_clock, "_MAX_ROWS", 100)
    rng, state = random.Random(seed), StateHarness()
    state.raise_level()
    ahead, dates = 0, {}
    for number in range(400):
        ahead += DAY * rng.randint(1, 3) if number % 40 == 7 else rng.randint(-SECOND, SECOND)
        state.time += HOUR
        state.done(NoteLeader(state.term, "a", ahead))
        dates[state.time + SECOND] = state.time + SECOND + ahead
    assert state.machine._rows.clock.count <= 100
    assert max(abs(date_of(state, time) - date) for time, date in dates.items()) < 10 * SECOND
    assert date_of(state, state.time) == state.time + ahead


def test_level_10_prunes_the_oldest_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    """Level 10 logs must replay unchanged."""
    monkeypatch.setattr(wall_clock, "_MAX_ROWS", 100)
    state = StateHarness(level=10)
    for number in range(101):
        state.time += SECOND
        state.done(NoteLeader(state.term, "a", number * number))
    assert [row.ahead for row in state.machine._rows.clock.select("ORDER BY since")] == [n * n for n in range(64, 101)]


@pytest.mark.parametrize("ahead", [-4, 4])
@pytest.mark.parametrize("elapsed", [0, 100, 300, 1000])
def test_times_follow_the_clock_while_the_replicated_time_catches_up(
    state: StateHarness, ahead: int, elapsed: int
) -> None:
    state.raise_level()
    state.done(EnableVersions("app/"))
    state.time = 100 * DAY
    state.done(NoteLeader(state.term, "a", ahead * SECOND))
    wall = state.time // SECOND + ahead
    state.time = StateTime(state.time, since=0.0, wall=wall).at(elapsed, wall + elapsed)
    state.done(KvPut("app/a", b"1"))
    state.done(Register("n1", "10.0.0.1", services=(ServiceDefinition("web", "web"),)))
    expected = pytest.approx((wall + elapsed) * SECOND, abs=SECOND // 100)
    assert state.get(Timeline, ListTimeline()).rows[0].time == expected
    assert state.get(KeyVersions, ListVersions("app/a")).versions[0].time == expected
    # The stored date is part of the state's digest, so it must not change.
    assert wall_clock.date(state.machine._rows) == state.machine._rows.now + ahead * SECOND
