"""Keys for tests of recursive deletions."""

from collections.abc import Iterator

from coordd.messages.command import KvPut, Step, Transaction

ATOMIC_KEYS = 256
"""How many keys a recursive deletion deletes atomically, according to docs/kv.md."""
_STEPS = 100


def fill(prefix: str, count: int) -> Iterator[Transaction]:
    """Yield transactions that write the empty keys `PREFIX00000`, `PREFIX00001` and so on."""
    for first in range(0, count, _STEPS):
        numbers = range(first, min(first + _STEPS, count))
        yield Transaction(tuple(Step(change=KvPut(f"{prefix}{number:05}", b"")) for number in numbers))
