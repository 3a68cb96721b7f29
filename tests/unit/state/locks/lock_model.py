"""A reference model of shared locks, semaphores and multi-lock requests, with one global FIFO queue.

`model.Model` uses it beside its own exclusive locks, whose names must be different.
"""

from dataclasses import dataclass, field

from coordd.messages.command import AcquireLocks, ForceLockRelease, ReleaseLocks
from coordd.messages.lock import WantedLock

__all__ = ["LockModel", "RefusedError"]


class RefusedError(Exception):
    """The model refuses the command. The message is the error code."""


@dataclass
class Place:
    """A grant of a lock. If `until` is set, the holder is gone and the slot stays blocked until then."""

    session: str
    wanted: WantedLock
    token: int
    until: int = 0


@dataclass
class Waiter:
    number: tuple[bool, int]
    """The sort key. An upgrade from shared to exclusive comes first."""
    session: str
    wanted: tuple[WantedLock, ...]
    deadline: int


@dataclass
class LockModel:
    places: list[Place] = field(default_factory=list)
    waiters: list[Waiter] = field(default_factory=list)
    lost: dict[tuple[str, str], Place] = field(default_factory=dict)
    last: dict[str, int] = field(default_factory=dict)

    def let_time_pass(self, now: int) -> None:
        self.places = [place for place in self.places if not place.until or place.until > now]
        self.waiters = [waiter for waiter in self.waiters if waiter.deadline > now]

    def held(self, name: str, session: str) -> Place | None:
        matches = (
            place for place in self.places if (place.wanted.name, place.session, place.until) == (name, session, 0)
        )
        return next(matches, None)

    def writes(self, name: str, token: int) -> bool:
        return any((one.wanted.name, one.token, one.until) == (name, token, 0) for one in self.places)

    def acquire(self, index: int, now: int, command: AcquireLocks) -> tuple[tuple[int, ...], bool]:
        """Return the fencing tokens and whether the session waits, or raise `RefusedError`."""
        session, wanted = command.session, command.locks
        names = {one.name for one in wanted}
        if any((session, name) in self.lost for name in names):
            raise RefusedError("lock-lost")
        held = [self.held(one.name, session) for one in wanted]
        waiting = next((one for one in self.waiters if one.session == session and names & names_of(one)), None)
        is_conversion = len(wanted) == 1 and held[0] is not None and held[0].wanted != wanted[0]
        tokens = tuple(place.token for place, one in zip(held, wanted, strict=True) if place and place.wanted == one)
        if len(tokens) == len(wanted):
            if len(wanted) == 1 and waiting is not None:
                self.waiters.remove(waiting)
            return tokens, False
        if is_conversion and wanted[0].shared and held[0] is not None:
            held[0].wanted = wanted[0]
            self.waiters = [one for one in self.waiters if one is not waiting]
            return (held[0].token,), False
        if (any(held) and not is_conversion) or (waiting is not None and set(waiting.wanted) != set(wanted)):
            raise RefusedError("conflict")
        if waiting is None:
            waiting = Waiter((not is_conversion, index), session, wanted, 0)
            if is_conversion and any(not one.number[0] and names & names_of(one) for one in self.waiters):
                raise RefusedError("conflict")
            self.waiters.append(waiting)
            self.waiters.sort(key=lambda one: one.number)
        if self.has_turn(waiting):
            return self.grant(index, waiting), False
        if command.wait_ms == 0:
            self.waiters.remove(waiting)
            return (), False
        waiting.deadline = now + command.wait_ms * 1_000_000
        return (), True

    def may_have(self, waiter: Waiter) -> bool:
        return all(self.is_free(one, waiter.session) for one in waiter.wanted)

    def is_free(self, wanted: WantedLock, session: str) -> bool:
        others = [
            one for one in self.places if one.wanted.name == wanted.name and (one.session != session or one.until)
        ]
        if wanted.places:
            return len(others) < wanted.places
        return not others or (wanted.shared and all(one.wanted.shared for one in others))

    def has_turn(self, waiter: Waiter) -> bool:
        before = self.waiters[: self.waiters.index(waiter)]
        return self.may_have(waiter) and not any(names_of(one) & names_of(waiter) for one in before)

    def grant(self, index: int, waiter: Waiter) -> tuple[int, ...]:
        self.waiters.remove(waiter)
        tokens = []
        for one in waiter.wanted:
            if (shared := self.held(one.name, waiter.session)) is not None:
                self.places.remove(shared)
            self.last[one.name] = max(index, self.last.get(one.name, 0) + 1)
            tokens.append(self.last[one.name])
            self.places.append(Place(waiter.session, one, tokens[-1]))
        return tuple(tokens)

    def grant_all(self, index: int) -> None:
        while (ready := next((one for one in self.waiters if self.has_turn(one)), None)) is not None:
            self.grant(index, ready)

    def release(self, command: ReleaseLocks) -> bool:
        names, session = set(command.names), command.session
        known = [self.lost.pop((session, name), None) for name in names]
        mine = [one for one in self.places if one.session == session and not one.until and one.wanted.name in names]
        left = [one for one in self.waiters if one.session == session and names & names_of(one)]
        self.places = [one for one in self.places if one not in mine and not any(one is each for each in known)]
        self.waiters = [one for one in self.waiters if one not in left]
        return bool(mine or left or any(known))

    def force(self, now: int, ttl_ms: dict[str, int], command: ForceLockRelease) -> bool:
        taken = [one for one in self.places if one.wanted.name == command.name and not one.until]
        for one in taken:
            one.until = now + ttl_ms[one.session] * 1_000_000
            self.lost[one.session, command.name] = one
            self.waiters = [
                each for each in self.waiters if each.session != one.session or command.name not in names_of(each)
            ]
        return bool(taken)

    def end(self, session: str, until: int) -> None:
        self.waiters = [one for one in self.waiters if one.session != session]
        for one in self.places:
            if one.session == session and not one.until:
                one.until = until or -1
        self.places = [one for one in self.places if one.until >= 0]
        self.lost = {key: place for key, place in self.lost.items() if key[0] != session}


def names_of(waiter: Waiter) -> set[str]:
    return {one.name for one in waiter.wanted}
