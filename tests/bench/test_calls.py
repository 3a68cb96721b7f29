"""Tests the exact number of function calls per write. A change that needs 5 % more must update these numbers."""

import itertools
import time

import pytest

from coordd.server.consensus.apply_schedule import MAX_DELAYED_ENTRIES
from tests.bench.calls import Cost, count

pytestmark = pytest.mark.processes

LEADER, FOLLOWER = 313, 128
"""The calls of Python functions for one write of one client."""
KUBERNETES_FOLLOWER = 185
_MARGIN = 1.05


def assert_within(cost: Cost, expected: int) -> None:
    calls = cost.functions.total() / MAX_DELAYED_ENTRIES
    listing = "\n".join(f"{times:6} {name}" for name, times in cost.functions.most_common(40))
    assert calls <= _MARGIN * expected, f"{cost.turns} loop iterations, and these calls:\n{listing}"


@pytest.mark.parametrize("racing_clock", [None, "thread_time", "perf_counter"])
def test_write_stays_within_its_call_count(racing_clock: str | None, monkeypatch: pytest.MonkeyPatch) -> None:
    """A racing clock stands for a busy machine, on which each apply or each log write takes long."""
    if racing_clock:
        monkeypatch.setattr(time, racing_clock, itertools.count(0.0).__next__)
    leader, *followers = count(1, MAX_DELAYED_ENTRIES)  # followers apply once per this many writes
    assert_within(leader, LEADER)
    for follower in followers:
        assert_within(follower, FOLLOWER)


def test_kubernetes_update_stays_within_its_call_count() -> None:
    _, *followers = count(1, MAX_DELAYED_ENTRIES, kubernetes=True)
    for follower in followers:
        assert_within(follower, KUBERNETES_FOLLOWER)
