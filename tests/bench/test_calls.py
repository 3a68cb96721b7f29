"""The count is exact, so it may be asserted. A change that needs a tenth more says why, and writes the new figures down."""

from tests.bench.calls import count

LEADER, FOLLOWER = 248, 120
"""Python functions for one write of one client; `docs/benchmarks.md` has them too."""


def test_a_write_calls_no_more_than_is_written_down() -> None:
    rounds = 20
    leader, *followers = [cost.functions.total() / rounds for cost in count(1, rounds)]
    assert leader <= 1.1 * LEADER
    assert max(followers) <= 1.1 * FOLLOWER
