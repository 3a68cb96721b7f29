"""Sizes the state's transactions by the CPU time of their commits.

A commit writes each dirty page once, so larger transactions write less. But it can't be paused, and
SQLite does not report the number of dirty pages. For the same work, that number is many times higher
with random keys in a large state than with a few hot keys. So the limit on a transaction's work
(`file/meter.py`) follows the time that recent commits have taken.
"""

TARGET_S = 0.02
INITIAL_WORK = 20_000
"""About `TARGET_S` with random keys. It stays the limit if there is no clock."""
MIN_WORK = 5_000
_BYTES_PER_UNIT = 256
"""The order of the size of the pages that a unit of work dirties with random keys."""
_MAX_SHRINK, _MAX_GROWTH = 0.5, 1.25


def next_limit(limit: int, work: int, seconds: float, max_bytes: int) -> int:
    """Return the limit after a transaction with this much work took `seconds` to commit.

    The ceiling follows `max_bytes`, which is less on a small disk. It also bounds the first commit
    after the load has changed, and the work that is repeated after a commit has failed.
    """
    if seconds <= TARGET_S and 2 * work < limit:  # the fixed costs of a small commit predict little
        return limit
    fitting = work * TARGET_S / seconds if seconds else limit * _MAX_GROWTH
    step = min(max(fitting, limit * _MAX_SHRINK), limit * _MAX_GROWTH)
    return min(max(int(step), MIN_WORK), max(INITIAL_WORK, max_bytes // _BYTES_PER_UNIT))
