"""Per-token quotas on clients, sessions and events, so that one program can't starve the others. No
I/O.

The leader counts in memory. A new leader starts from the sessions in the state. The total over all
tokens is always known.
"""

from collections import Counter, deque
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress

from coordd.errors import BusyError
from coordd.quotas import Quota, Share

_OF_TOKEN = Share(1 / 4, "with this token")
_EVENT_S = 10.0
"""Time within which programs that wait for events have read them."""


class Shares[T: (int, str)]:
    """Per-token quota on the rows of one state table, tracked by ID."""

    def __init__(self, maximum: int, what: str) -> None:
        self._quota = Quota(maximum, what)
        self._owners: dict[T, str] = {}
        """The accessor of the token that owns each ID."""

    def take(self, ids: Collection[T], accessor: str, taken: int) -> None:
        """Acquire slots for new IDs of a token without operator:write. `taken` is the number of
        rows in the state. Raises: BusyError."""
        new = [id_ for id_ in ids if id_ not in self._owners]
        if not new:
            return  # the request is a retry
        self._quota.taken = max(taken, len(self._owners))
        self._quota.acquire(((_OF_TOKEN, accessor),), len(new))
        self._owners |= dict.fromkeys(new, accessor)

    def left(self, id_: T) -> None:
        if (accessor := self._owners.pop(id_, None)) is not None:
            self._quota.release(((_OF_TOKEN, accessor),))

    def sync(self, present: Iterable[T]) -> None:
        """Forget all IDs that are not in the state."""
        for gone in self._owners.keys() - set(present):
            self.left(gone)

    def begin(self, owners: Mapping[T, str]) -> None:
        """Reset the owners to those recorded in the state."""
        self.sync(())
        self._quota.taken = 0
        with suppress(BusyError):  # there are more than are allowed now
            for id_, accessor in owners.items():
                self._quota.acquire(((_OF_TOKEN, accessor),), trusted=True)
                self._owners[id_] = accessor


class EventShares:
    """Per-token quota on the last `maximum` events, so that one token can't evict them all before
    they are read."""

    def __init__(self, maximum: int) -> None:
        self._maximum = maximum
        self._fired: deque[tuple[float, str]] = deque()
        """Time of each recent event, and the accessor of its token."""
        self._counts: Counter[str] = Counter()

    def take(self, accessor: str, now: float) -> None:
        """Count an event of a token without operator:write. Raises: BusyError."""
        while self._fired and self._fired[0][0] <= now - _EVENT_S:
            self._counts[self._fired.popleft()[1]] -= 1
        self._counts += Counter()  # removes the tokens whose count is 0
        if self._counts[accessor] >= _OF_TOKEN.part * self._maximum:
            raise BusyError(f"{self._counts[accessor]} events in {_EVENT_S:g} s is the limit for one token")
        self._fired.append((now, accessor))
        self._counts[accessor] += 1
