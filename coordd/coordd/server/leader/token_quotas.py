"""Limit how many clients, sessions and events one token may have, so that one program can't use up
the places of all others. No input or output.

The leader counts in its memory. A new leader begins with the sessions that the state knows. The
total of all tokens is always known.
"""

from collections import Counter, deque
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from typing import Generic, TypeVar

from coordd.errors import BusyError
from coordd.quotas import Places, Share

_OF_TOKEN = Share(1 / 4, "with this token")
_EVENT_SECONDS = 10.0
"""Time within which programs that wait for events have read them."""

T = TypeVar("T", int, str)


class Shares(Generic[T]):
    """Places in a table of the state, each taken under an ID."""

    def __init__(self, maximum: int, what: str) -> None:
        self._places = Places(maximum, what)
        self._owners: dict[T, str] = {}
        """The accessor of the token that took each place, by ID."""

    def take(self, ids: Collection[T], accessor: str, taken: int) -> None:
        """Take places for new IDs of a token without operator:write. `taken` is the number that the
        state has. Raises: BusyError."""
        new = [one for one in ids if one not in self._owners]
        if not new:
            return  # the request is a repetition
        self._places.taken = max(taken, len(self._owners))
        self._places.take(((_OF_TOKEN, accessor),), len(new))
        self._owners |= dict.fromkeys(new, accessor)

    def left(self, one: T) -> None:
        if (accessor := self._owners.pop(one, None)) is not None:
            self._places.leave(((_OF_TOKEN, accessor),))

    def sync(self, present: Iterable[T]) -> None:
        """Forget all IDs that are not in the state."""
        for gone in self._owners.keys() - set(present):
            self.left(gone)

    def begin(self, owners: Mapping[T, str]) -> None:
        """Begin anew with the owners that the state knows."""
        self.sync(())
        self._places.taken = 0
        with suppress(BusyError):  # there are more than are allowed now
            for one, accessor in owners.items():
                self._places.take(((_OF_TOKEN, accessor),), trusted=True)
                self._owners[one] = accessor


class EventShares:
    """Shares of the last `maximum` events: one token must not replace them all unread."""

    def __init__(self, maximum: int) -> None:
        self._maximum = maximum
        self._fired: deque[tuple[float, str]] = deque()
        """Time of each recent event, and the accessor of its token."""
        self._counts: Counter[str] = Counter()

    def take(self, accessor: str, now: float) -> None:
        """Count an event of a token without operator:write. Raises: BusyError."""
        while self._fired and self._fired[0][0] <= now - _EVENT_SECONDS:
            self._counts[self._fired.popleft()[1]] -= 1
        self._counts += Counter()  # removes the tokens whose count is 0
        if self._counts[accessor] >= _OF_TOKEN.part * self._maximum:
            raise BusyError(f"{self._counts[accessor]} events in {_EVENT_SECONDS:g} s are all that one token may fire")
        self._fired.append((now, accessor))
        self._counts[accessor] += 1
