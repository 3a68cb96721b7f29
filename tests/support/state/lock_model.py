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
class Grant:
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
    grants: list[Grant] = field(default_factory=list)
    waiters: list[Waiter] = field(default_factory=list)
    lost: dict[tuple[str, str], Grant] = field(default_factory=dict)
    last: dict[str, int] = field(default_factory=dict)
    lock_delays: dict[str, int] = field(default_factory=dict)
    """When the last lock delay of each lock ends."""

    def let_time_pass(self, now: int) -> None:
        self.grants = [grant for grant in self.grants if not grant.until or grant.until > now]
        self.waiters = [waiter for waiter in self.waiters if waiter.deadline > now]

    def held(self, name: str, session: str) -> Grant | None:
        matches = (
            grant for grant in self.grants if (grant.wanted.name, grant.session, grant.until) == (name, session, 0)
        )
        return next(matches, None)

    def writes(self, name: str, token: int) -> bool:
        return any((grant.wanted.name, grant.token, grant.until) == (name, token, 0) for grant in self.grants)

    def acquire(self, index: int, now: int, command: AcquireLocks) -> tuple[tuple[int, ...], bool]:
        """Return the fencing tokens and whether the session waits, or raise `RefusedError`."""
        session, wanted = command.session, command.locks
        names = {request.name for request in wanted}
        if any((session, name) in self.lost for name in names):
            raise RefusedError("lock-lost")
        held = [self.held(request.name, session) for request in wanted]
        waiting = next(
            (waiter for waiter in self.waiters if waiter.session == session and names & names_of(waiter)), None
        )
        is_conversion = len(wanted) == 1 and held[0] is not None and held[0].wanted != wanted[0]
        tokens = tuple(
            grant.token for grant, request in zip(held, wanted, strict=True) if grant and grant.wanted == request
        )
        if len(tokens) == len(wanted):
            if len(wanted) == 1 and waiting is not None:
                self.waiters.remove(waiting)
            return tokens, False
        if is_conversion and wanted[0].shared and held[0] is not None:
            held[0].wanted = wanted[0]
            self.waiters = [waiter for waiter in self.waiters if waiter is not waiting]
            return (held[0].token,), False
        if (any(held) and not is_conversion) or (waiting is not None and set(waiting.wanted) != set(wanted)):
            raise RefusedError("conflict")
        if waiting is None:
            waiting = Waiter((not is_conversion, index), session, wanted, 0)
            if is_conversion and any(not waiter.number[0] and names & names_of(waiter) for waiter in self.waiters):
                raise RefusedError("conflict")
            self.waiters.append(waiting)
            self.waiters.sort(key=lambda waiter: waiter.number)
        if self.has_turn(waiting):
            return self.grant(index, waiting), False
        if command.wait_ms == 0:
            self.waiters.remove(waiting)
            return (), False
        waiting.deadline = now + command.wait_ms * 1_000_000
        return (), True

    def may_have(self, waiter: Waiter) -> bool:
        return all(self.is_free(request, waiter.session) for request in waiter.wanted)

    def is_free(self, wanted: WantedLock, session: str) -> bool:
        others = [
            grant
            for grant in self.grants
            if grant.wanted.name == wanted.name and (grant.session != session or grant.until)
        ]
        if wanted.places:
            return len(others) < wanted.places
        return not others or (wanted.shared and all(grant.wanted.shared for grant in others))

    def has_turn(self, waiter: Waiter) -> bool:
        before = self.waiters[: self.waiters.index(waiter)]
        return self.may_have(waiter) and not any(names_of(earlier) & names_of(waiter) for earlier in before)

    def grant(self, index: int, waiter: Waiter) -> tuple[int, ...]:
        self.waiters.remove(waiter)
        tokens = []
        for request in waiter.wanted:
            if (shared := self.held(request.name, waiter.session)) is not None:
                self.grants.remove(shared)
            self.last[request.name] = max(index, self.last.get(request.name, 0) + 1)
            tokens.append(self.last[request.name])
            self.grants.append(Grant(waiter.session, request, tokens[-1]))
        return tuple(tokens)

    def grant_all(self, index: int) -> None:
        while (ready := next((waiter for waiter in self.waiters if self.has_turn(waiter)), None)) is not None:
            self.grant(index, ready)

    def release(self, command: ReleaseLocks) -> bool:
        names, session = set(command.names), command.session
        known = [self.lost.pop((session, name), None) for name in names]
        released = [
            grant
            for grant in self.grants
            if grant.session == session and not grant.until and grant.wanted.name in names
        ]
        left = [waiter for waiter in self.waiters if waiter.session == session and names & names_of(waiter)]
        self.grants = [
            grant for grant in self.grants if grant not in released and not any(grant is lost for lost in known)
        ]
        self.waiters = [waiter for waiter in self.waiters if waiter not in left]
        return bool(released or left or any(known))

    def force(self, now: int, ttl_ms: dict[str, int], command: ForceLockRelease) -> bool:
        taken = [grant for grant in self.grants if grant.wanted.name == command.name and not grant.until]
        for grant in taken:
            grant.until = now + ttl_ms[grant.session] * 1_000_000
            self.lost[grant.session, command.name] = grant
            self.waiters = [
                waiter
                for waiter in self.waiters
                if waiter.session != grant.session or command.name not in names_of(waiter)
            ]
        return bool(taken)

    def release_after_end(self, now: int, command: ReleaseLocks) -> bool:
        """Shorten the delays after an ended session to the lock delays."""
        is_shortened = False
        for grant in self.grants:
            until = max(now, self.lock_delays.get(grant.wanted.name, 0))
            if grant.session == command.session and grant.wanted.name in command.names and grant.until > until:
                grant.until, is_shortened = until, True
        self.let_time_pass(now)
        return is_shortened

    def end(self, session: str, until: int, noticed_by: int) -> None:
        self.waiters = [waiter for waiter in self.waiters if waiter.session != session]
        for grant in self.grants:
            if grant.session == session and not grant.until:
                grant.until = max(until, noticed_by) or -1
                self.lock_delays[grant.wanted.name] = max(until, self.lock_delays.get(grant.wanted.name, 0))
        self.grants = [grant for grant in self.grants if grant.until >= 0]
        self.lost = {key: grant for key, grant in self.lost.items() if key[0] != session}


def names_of(waiter: Waiter) -> set[str]:
    return {request.name for request in waiter.wanted}
