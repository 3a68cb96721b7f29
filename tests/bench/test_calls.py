"""Tests the exact number of function calls per write. A change that needs 5 % more must update these numbers."""

import pytest

from coordd.server.consensus.apply_schedule import MAX_DELAYED_ENTRIES
from tests.bench.calls import count

pytestmark = pytest.mark.processes

LEADER, FOLLOWER = 310, 128
"""The calls of Python functions for one write of one client."""
KUBERNETES_FOLLOWER = 185
_MARGIN = 1.05


def test_write_stays_within_its_call_count() -> None:
    rounds = MAX_DELAYED_ENTRIES  # followers apply once per this many writes
    leader, *followers = [cost.functions.total() / rounds for cost in count(1, rounds)]
    assert leader <= _MARGIN * LEADER
    assert max(followers) <= _MARGIN * FOLLOWER


def test_kubernetes_update_stays_within_its_call_count() -> None:
    rounds = MAX_DELAYED_ENTRIES
    _, *followers = [cost.functions.total() / rounds for cost in count(1, rounds, kubernetes=True)]
    assert max(followers) <= _MARGIN * KUBERNETES_FOLLOWER
