"""The shares of a rate limit that former members still use. No I/O.

A permit in a group of N members counts for N intervals, even if its member leaves earlier. Until the
time in that member's record, the others therefore divide the rate by the largest size that the group
had while the member was in it, unless all permits of that time are over. Records are not added up: a
member that joins waits for the recorded time and so takes over a share, and a member without a permit
repeats an earlier record.
"""

from collections.abc import Collection, Mapping

_MAX_FORMER_MEMBERS = 256
"""How many former members are remembered. A member's record appears only after it has left."""


class Reservations:
    """One thread may call `update` while others call `group_size`."""

    def __init__(self, per_second: float) -> None:
        self._per_second = per_second
        self._size = 0
        self._recent: dict[int, float] = {}
        """When the last permit is over that any member can have taken at each size of the group."""
        self._peaks: dict[str, int] = {}
        """The largest size of the group during each session's membership, last seen last."""
        self._recorded: set[str] | None = None
        self._until: dict[int, float] = {}
        """When each size of the group stops counting."""

    def update(self, members: Collection[str], records: Mapping[str, float], now: float) -> None:
        """Take in the lock's state. `records` has the seconds until the next permit, by session. The
        records of the first call are skipped, because a new member waits for those."""
        new = set() if self._recorded is None else records.keys() - self._recorded
        self._recorded = set(records)
        present = {*members, *(new - self._peaks.keys())}  # a short job can come and go between two reads
        for session in present:
            self._peaks[session] = max(self._peaks.pop(session, 0), len(present))
        self._recent = {size: at for size, at in self._recent.items() if at > now}
        self._recent |= {size: now + size / self._per_second for size in (self._size, len(present))}
        self._size = len(present)
        until = {size: at for size, at in self._until.items() if at > now}
        for session in new:
            size = min(self._peaks.pop(session), max(self._recent))
            until[size] = max(until.get(size, now), now + records[session])
        self._until = until
        for session in list(self._peaks)[: -len(present) - _MAX_FORMER_MEMBERS]:
            del self._peaks[session]

    def group_size(self, now: float) -> int:
        """Return the number of shares that unexpired records require, or 0."""
        return max((size for size, at in self._until.items() if at > now), default=0)
