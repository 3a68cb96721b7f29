"""The recent changes of tokens, from which agents learn which cached permissions are stale.

The list needs no permission, so it names a token only by a short hash of its accessor. It is kept
in memory, and is not replicated.
"""

from collections import deque
from collections.abc import Iterable
from hashlib import blake2b

from coordd.access.builtin import ANONYMOUS
from coordd.messages.results import TokenChanges
from coordd.types import Index

_MAX_CHANGES = 32


def fingerprint(accessor: str) -> int:
    """Return the short hash of an accessor; "" stands for the anonymous token."""
    return int.from_bytes(blake2b((accessor or ANONYMOUS).encode(), digest_size=4).digest())


def changed_since(changes: TokenChanges | None, index: Index | None) -> frozenset[int] | None:
    """Return the fingerprints of the tokens that changed after `index`, or None if any token may have."""
    if changes is None or index is None or not changes.since <= index <= changes.until:
        return None
    return frozenset(token for changed_at, token in changes.changed if changed_at > index)


class RecentChanges:
    """A server's ring of the last changes after the index `since`."""

    def __init__(self, since: Index) -> None:
        self._since = since
        self._changes: deque[tuple[Index, int]] = deque()

    def record(self, index: Index, accessors: Iterable[str]) -> None:
        self._changes.extend((index, fingerprint(accessor)) for accessor in sorted(accessors))
        while len(self._changes) > _MAX_CHANGES:
            self._since = self._changes.popleft()[0]

    def until(self, index: Index) -> TokenChanges:
        return TokenChanges(self._since, index, tuple(self._changes))
