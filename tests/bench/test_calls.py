"""The count is exact, so it may be asserted. A change that needs a tenth more says why, and writes the new figures down."""

from coordd.server.consensus.apply_schedule import MAX_DELAYED_ENTRIES
from tests.bench.calls import count

LEADER, FOLLOWER = 310, 128
"""Python functions for one write of one client; `docs/benchmarks.md` has them too."""


def test_a_write_calls_no_more_than_is_written_down() -> None:
    rounds = MAX_DELAYED_ENTRIES  # followers apply once in so many writes
    leader, *followers = [cost.functions.total() / rounds for cost in count(1, rounds)]
    assert leader <= 1.1 * LEADER
    assert max(followers) <= 1.1 * FOLLOWER
