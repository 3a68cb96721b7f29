"""The count is exact, so it may be asserted. A change that needs 5 % more says why, and writes the new figures down."""

from coordd.server.consensus.apply_schedule import MAX_DELAYED_ENTRIES
from tests.bench.calls import count

LEADER, FOLLOWER = 328, 128
"""Python functions for one write of one client."""
KUBERNETES_FOLLOWER = 185
_MARGIN = 1.05


def test_a_write_calls_no_more_than_is_written_down() -> None:
    rounds = MAX_DELAYED_ENTRIES  # followers apply once in so many writes
    leader, *followers = [cost.functions.total() / rounds for cost in count(1, rounds)]
    assert leader <= _MARGIN * LEADER
    assert max(followers) <= _MARGIN * FOLLOWER


def test_kubernetes_update_stays_within_its_call_count() -> None:
    rounds = MAX_DELAYED_ENTRIES
    _, *followers = [cost.functions.total() / rounds for cost in count(1, rounds, kubernetes=True)]
    assert max(followers) <= _MARGIN * KUBERNETES_FOLLOWER
