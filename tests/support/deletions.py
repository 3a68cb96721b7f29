"""Keys for tests of recursive deletions."""

from collections.abc import Iterator
from contextlib import AbstractContextManager
from unittest.mock import patch

from coordd.messages.command import KvPut, Step, Transaction

ATOMIC_KEYS = 256
"""How many keys one step of a recursive deletion deletes, according to docs/reference/keys.md."""
_STEPS = 100


def forced_steps() -> AbstractContextManager[object]:
    """Make the servers in this process treat every tree as too large for one entry."""
    return patch("coordd.state.keys.tree_size.count_if_small", return_value=None)


def fill(prefix: str, count: int) -> Iterator[Transaction]:
    """Yield transactions that write the empty keys `PREFIX00000`, `PREFIX00001` and so on."""
    for first in range(0, count, _STEPS):
        numbers = range(first, min(first + _STEPS, count))
        yield Transaction(tuple(Step(change=KvPut(f"{prefix}{number:05}", b"")) for number in numbers))
