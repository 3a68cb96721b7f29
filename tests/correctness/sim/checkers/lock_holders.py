"""Mutual exclusion from the clients' point of view (invariant 14).

A client that was granted a lock relies on it until it releases the lock, learns that it has lost it, or its
session's guaranteed lifetime is over. Until then no conflicting holder may exist.
"""

from collections import defaultdict
from collections.abc import Callable
from typing import NamedTuple

from coordd.messages.lock import WantedLock
from tests.correctness.sim.checkers.violation import check
from tests.support.state.lock_model import LockModel

NAMES = {"m0": 0, "m1": 0, "m2": 2}
"""The limit of each lock: 0 for a read-write lock, otherwise the size of the semaphore."""


class Held(NamedTuple):
    wanted: WantedLock
    until: float


class LockHolders:
    """The locks that clients believe they hold. All clients share one instance."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._held: dict[str, dict[str, Held]] = defaultdict(dict)

    def holds(self, session: str, wanted: WantedLock, until: float, model: LockModel) -> None:
        self._held[wanted.name][session] = Held(wanted, until)
        self.verify(model)

    def extend(self, session: str, until: float, model: LockModel) -> None:
        for holders in self._held.values():
            if session in holders:
                holders[session] = holders[session]._replace(until=until)
        self.verify(model)

    def release(self, session: str, names: tuple[str, ...]) -> None:
        for name in names:
            self._held[name].pop(session, None)

    def verify(self, model: LockModel) -> None:
        now = self._clock()
        for name, limit in NAMES.items():
            holders = {session: held.wanted for session, held in self._held[name].items() if held.until > now}
            holders |= {
                holder.session: holder.wanted
                for holder in model.grants
                if holder.wanted.name == name and not holder.until
            }
            fits = len(holders) <= max(1, limit) or all(holder.shared for holder in holders.values())
            check(fits, 14, "conflicting holders overlap", lock=name, holders=holders)
