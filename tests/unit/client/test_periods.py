"""The periods of cron expressions, and the schedules that are refused."""

from datetime import datetime, timedelta
from itertools import pairwise, takewhile
from zoneinfo import ZoneInfo

import pytest
from cronsim import CronSim

from coordd.client import HttpClient, PeriodicJob
from coordd.client.recipes.periods import Period, Schedule
from coordd.errors import InvalidError

CLOCK_CHANGES = [
    ("Europe/Berlin", "2027-03-28"),
    ("Europe/Berlin", "2027-10-31"),
    ("America/Santiago", "2027-04-04"),
    ("America/Santiago", "2027-09-05"),
    ("Australia/Lord_Howe", "2027-04-04"),
    ("Australia/Lord_Howe", "2027-10-03"),
]


@pytest.mark.parametrize(("zone", "day"), CLOCK_CHANGES)
@pytest.mark.parametrize("expression", ["30 2 * * *", "0 0 * * *", "30 23 * * *", "45 1,2 * * *", "*/20 * * * *"])
def test_periods_agree_with_the_forward_series_around_a_clock_change(zone: str, day: str, expression: str) -> None:
    midnight = datetime.fromisoformat(day).replace(tzinfo=ZoneInfo(zone))
    assert (midnight - timedelta(days=1)).utcoffset() != (midnight + timedelta(days=1)).utcoffset()
    series = (each.timestamp() for each in CronSim(expression, midnight - timedelta(days=3)))
    times = list(takewhile(lambda each: each < midnight.timestamp() + 3 * 86_400, series))
    schedule = Schedule("report", expression, zone)
    for now in range(int(midnight.timestamp()) - 3 * 3600, int(midnight.timestamp()) + 7 * 3600, 900):
        expected = next(Period(*pair) for pair in pairwise(times) if pair[0] <= now < pair[1])
        assert schedule.period_at(now) == schedule.period_at(now + 0.5) == expected


@pytest.mark.parametrize(
    ("noon", "run_id"),
    [("2027-03-28T12:00Z", "2027-03-28T01:00:00Z"), ("2027-10-31T12:00Z", "2027-10-31T00:30:00Z")],
    ids=["skipped", "repeated"],
)
def test_half_past_two_runs_once_on_the_day_of_a_clock_change(noon: str, run_id: str) -> None:
    schedule = Schedule("report", "30 2 * * *", "Europe/Berlin")
    assert schedule.period_at(datetime.fromisoformat(noon).timestamp()).run_id == run_id


def test_daily_schedules_of_both_kinds_share_their_periods() -> None:
    now = 1_800_000_000.5
    assert Schedule("report", 86_400).period_at(now) == Schedule("report", "0 0 * * *").period_at(now)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"schedule": "0 0 3 * * *"}, "five fields"),
        ({"schedule": "60"}, "a number of seconds, or five fields"),
        ({"schedule": "@daily"}, "five fields"),
        ({"schedule": "0 25 * * *"}, "Bad hour"),
        ({"schedule": "0 0 30 2 *"}, "Bad day-of-month"),
        ({"schedule": "0 0 */31 2 1#2"}, "no date matches"),
        ({"schedule": 0.5}, "at least 1 s"),
        ({"schedule": 60, "timezone": "Europe/Berlin"}, "needs a cron expression"),
        ({"timezone": "Berlin"}, "unknown time zone"),
        ({"timezone": "Europe"}, "unknown time zone"),
        ({"timezone": "../etc/passwd"}, "unknown time zone"),
        ({"timezone": ""}, "unknown time zone"),
        ({"starting_deadline": 5}, "at least 10 s"),
        ({"ttl": 0}, "TTL must be"),
        ({"name": ""}, "name"),
        ({"name": "a" * 129}, "128"),
        ({"work": None}, "callable"),
    ],
)
def test_invalid_job_is_refused_by_its_constructor(arguments: dict[str, object], message: str) -> None:
    valid = {"name": "report", "schedule": "0 3 * * *", "work": print}
    with HttpClient("http://127.0.0.1:1") as client, pytest.raises(InvalidError, match=message):
        PeriodicJob(client, **valid | arguments)
