"""Tests replicated time: it advances with the leader's monotonic clock, never goes back, and slews to the wall clock."""

import pytest

from coordd.server.leader.state_time import Calendar, StateTime

SECOND = 10**9


def test_time_continues_from_the_last_applied_command() -> None:
    time = StateTime(500 * SECOND, since=10.0, wall=500.0)
    assert time.at(10.0, 500.0) == 500 * SECOND + 1
    assert time.at(12.0, 502.0) == 502 * SECOND


def test_new_cluster_begins_with_the_wall_clock() -> None:
    assert StateTime(0, since=10.0, wall=1234.5).at(10.0, 1234.5) == int(1234.5 * SECOND)


@pytest.mark.parametrize("wall", [0.0, 1e6, 4e9])
def test_wrong_wall_clock_slews_time_by_at_most_one_percent(wall: float) -> None:
    time = StateTime(500 * SECOND, since=0.0, wall=500.0)
    passed = time.at(100.0, wall) - (500 * SECOND + 1)
    assert passed == 101 * SECOND if wall > 600 else passed == 99 * SECOND


def test_slewing_does_not_overshoot_the_wall_clock() -> None:
    time = StateTime(500 * SECOND, since=0.0, wall=500.0)
    assert time.at(100.0, 600.5) == int(600.5 * SECOND)


def test_time_never_goes_back() -> None:
    time = StateTime(500 * SECOND, since=100.0, wall=500.0)
    stamps = [
        time.at(now, wall) for now, wall in [(101.0, 501.0), (100.0, 501.0), (90.0, 10.0), (101.0, -50.0), (101.5, 0.0)]
    ]
    assert stamps == sorted(stamps)
    assert stamps[-1] - stamps[0] == pytest.approx(0.495 * SECOND)  # half a second after the latest moment seen


def test_time_is_constant_while_the_monotonic_clock_is() -> None:
    time = StateTime(500 * SECOND, since=0.0, wall=500.0)
    first = time.at(10.0, 510.0)
    assert [time.at(10.0, 9999.0) for _ in range(5)] == [first] * 5


def test_commands_within_a_millisecond_share_a_timestamp() -> None:
    time = StateTime(500 * SECOND, since=0.0, wall=500.0)
    stamps = [time.at(number / 10_000, 500.0) for number in range(10_001)]
    assert len(set(stamps)) <= 1001
    assert stamps[-1] >= 500 * SECOND + int(0.989 * SECOND), "no time is lost to rounding"


@pytest.mark.parametrize("days", [-41, 41])
def test_dates_follow_the_clocks_after_a_minute(days: int) -> None:
    """The cluster was bootstrapped on a host with a wrong clock, so replicated time is off by that much."""
    calendar, wall = Calendar(), 1e9
    over = [calendar.over(int((wall + second - days * 86400) * SECOND), second, wall + second) for second in range(62)]
    assert over[-1] == int((wall + 61) * SECOND)
    assert calendar.lag == days * 86400
    assert all(date <= int((wall + second) * SECOND) for second, date in enumerate(over)), "no date passes early"


def test_brief_clock_jump_expires_nothing() -> None:
    calendar = Calendar()
    clocks = [1e9 + second + (1e6 if 10 <= second < 60 else 0) for second in range(200)]
    over = [calendar.over(int((1e9 + second) * SECOND), second, wall) for second, wall in enumerate(clocks)]
    assert over == [int((1e9 + second) * SECOND) for second in range(200)]
    assert calendar.lag == 0
