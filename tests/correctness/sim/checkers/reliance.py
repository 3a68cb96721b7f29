"""Who relies on which lock. Whoever was told that it has one relies on that until it has given it back, is told otherwise, or the
last promise to its session is over. Until then nobody else may have the lock who excludes it.
"""

from collections import defaultdict
from collections.abc import Callable
from typing import NamedTuple

from coordd.messages.lock import WantedLock
from tests.correctness.sim.checkers.violation import check
from tests.unit.state.locks.lock_model import LockModel

__all__ = ["NAMES", "Believed"]

NAMES = {"m0": 0, "m1": 0, "m2": 2}
"""Locks, and how many places each has."""


class Held(NamedTuple):
    wanted: WantedLock
    until: float


class Believed:
    """Who relies on which lock. One for all clients."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._held: dict[str, dict[str, Held]] = defaultdict(dict)

    def holds(self, session: str, wanted: WantedLock, until: float, model: LockModel) -> None:
        self._held[wanted.name][session] = Held(wanted, until)
        self.update(model)

    def extend(self, session: str, until: float, model: LockModel) -> None:
        for of_lock in self._held.values():
            if session in of_lock:
                of_lock[session] = of_lock[session]._replace(until=until)
        self.update(model)

    def gives_up(self, session: str, names: tuple[str, ...]) -> None:
        for name in names:
            self._held[name].pop(session, None)

    def update(self, model: LockModel) -> None:
        now = self._clock()
        for name, places in NAMES.items():
            holders = {session: held.wanted for session, held in self._held[name].items() if held.until > now}
            holders |= {one.session: one.wanted for one in model.places if one.wanted.name == name and not one.until}
            fits = len(holders) <= max(1, places) or all(one.shared for one in holders.values())
            check(fits, 14, "holders that exclude each other overlap", lock=name, holders=holders)
