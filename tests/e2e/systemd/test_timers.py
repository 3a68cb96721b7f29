"""The schedules of the shipped timers, as systemd evaluates them."""

import os
import re
import subprocess
from datetime import datetime
from itertools import pairwise
from pathlib import Path

import pytest

pytestmark = pytest.mark.needs("systemd-analyze")
TIMERS = sorted((Path(__file__).parents[3] / "systemd").glob("*.timer"))


@pytest.mark.parametrize("timer", TIMERS, ids=lambda timer: timer.name)
def test_timer_keeps_its_interval_when_daylight_saving_time_ends(timer: Path) -> None:
    (schedule,) = re.findall(r"^OnCalendar=(.*)", timer.read_text(), re.MULTILINE)
    command = ["systemd-analyze", "calendar", "--base-time=2027-10-30 22:57:30 UTC", "--iterations=200", schedule]
    printed = subprocess.check_output(command, env=os.environ | {"TZ": "Europe/Berlin"}, text=True)
    times = [datetime.fromisoformat(text) for text in re.findall(r"\(in UTC\): \w+ (.*) UTC", printed)]
    assert len({later - earlier for earlier, later in pairwise(times)}) == 1
