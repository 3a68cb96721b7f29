"""Renewing the sessions of all locks that one client holds.

This module does no I/O: `_async/renewer.py` waits and sends. A lock is held by a session, which
ends unless it is renewed within its TTL. With a TTL of 15 s, a renewal is due 5 s after the last
one. One request renews up to 500 sessions: all that are due, and all that would be due within the
next 2.5 s. So a client with thousands of locks needs only a few requests.

Up to 8 requests may be under way at the same time. On a busy host an answer may take seconds, and
it counts whenever it comes.

A lock is lost if its session has ended, if an operator has released it, if a write under its
fencing token was refused, if its place was taken away (`semaphores.py`), or if no renewal was
answered in time (`locks.Guard`).
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import islice
from typing import TypeVar

from coordd.client import request_types
from coordd.client.recipes.locks import Hold
from coordd.client.request_types import ClientRequest
from coordd.errors import ConflictError, DeniedError, InvalidError, NotFoundError
from coordd.messages.client import Renewed, ReplyBody
from coordd.messages.command import Fence, KvDelete, KvPut, Step
from coordd.messages.query import Transacted

T = TypeVar("T")

MAX_TOGETHER = 500
"""Maximum number of sessions per renewal request."""
_BATCH_WINDOW_FRACTION = 1 / 6
"""Sessions that are due within this fraction of their TTL join the current batch."""
_MAX_REQUESTS = 8
"""Number of renewals that may be under way at the same time."""
_MAX_TIMEOUT_S = 30.0
"""Maximum timeout of a renewal. After this a new request is better, because retries of the old one
keep backing off."""
_RETRY_S = 0.2
_ENDED = "its session has ended"


class Renewals:
    """The locks of one client whose sessions must be renewed. Not thread-safe."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._held: dict[Hold, Callable[[], None]] = {}
        self._sessions: dict[str, dict[str, Hold]] = {}
        """The same locks as session → name → hold."""
        self._maximum = MAX_TOGETHER
        """Number of sessions in one request: 1 for legacy servers, from before feature level 2 (release 2143993)."""
        self._in_flight: list[set[str]] = []
        """The sessions of each request that is under way."""
        self._renewal_at = self._loss_at = math.inf
        """When the next renewal is due, and until when certainly no lock is lost, by `clock`."""

    def __len__(self) -> int:
        return len(self._held)

    def __contains__(self, hold: Hold) -> bool:
        return hold in self._held

    def add(self, hold: Hold, tell: Callable[[], None]) -> None:
        """Start to renew a lock's session. If the lock is lost, `take_lost` returns `tell`, once.
        Raises: InvalidError if the session holds a lock of this name already: releasing one would
        release both."""
        names = [wanted.name for wanted in hold.settings.wanted]
        of_session = self._sessions.setdefault(hold.session, {})
        for name in names:
            if of_session.get(name, hold) is not hold:
                raise InvalidError(f"lock {name!r} is already held by this session: reuse that lock")
        self._held[hold] = tell  # first, so that `remove` can undo an interrupted call
        of_session.update(dict.fromkeys(names, hold))
        self._renewal_at = min(self._renewal_at, self._clock() + hold.guard.until_renewal)
        # A waiter's session may have ended a moment after its lock was granted.
        self._loss_at = min(self._loss_at, -math.inf if hold.guard.lost else hold.guard.safe_until)

    def remove(self, hold: Hold) -> None:
        """Stop renewing a lock's session. If it has other locks, the last of them ends it."""
        if hold in self._held:
            self._pop(hold)
        if hold.ends_session and (others := self._sessions.get(hold.session)):
            next(iter(others.values())).ends_session, hold.ends_session = True, False

    def is_superseded(self, hold: Hold) -> bool:
        """Return whether releasing a removed lock would also release one that its session has
        acquired since."""
        others = {} if hold in self._held else self._sessions.get(hold.session, {})
        return bool(others) and (hold.ends_session or any(wanted.name in others for wanted in hold.settings.wanted))

    def _pop(self, hold: Hold) -> Callable[[], None]:
        of_session = self._sessions[hold.session]
        for wanted in hold.settings.wanted:
            of_session.pop(wanted.name, None)  # a name may be missing, if the same lock was wanted twice
        if not of_session:
            del self._sessions[hold.session]
        return self._held.pop(hold)

    @property
    def next_at(self) -> float:
        """When to call `take_lost` and `due` again if nothing happens before, by `clock`."""
        return min(self._renewal_at, self._loss_at)

    def take_lost(self) -> list[Callable[[], None]]:
        if self._clock() < self._loss_at:
            return []
        lost = [self._pop(hold) for hold in list(self._held) if hold.guard.lost]
        self._loss_at = min((hold.guard.safe_until for hold in self._held), default=math.inf)
        return lost

    def refused(self, fence: Fence) -> None:
        """Mark the lock of a rejected fence as lost, even if a renewal has just succeeded."""
        for hold in self._held:
            if fence in hold.fences:
                self._lose(hold, "a write under its token was refused")

    def lose(self, hold: Hold, why: str) -> None:
        if hold in self._held:
            self._lose(hold, why)

    def due(self) -> list[Hold]:
        """Return the locks whose sessions are to be renewed now, the most urgent first. If there
        are any, `answered` must be called once the request has ended."""
        now = self._clock()
        if now < self._renewal_at:
            return []
        if len(self._in_flight) == _MAX_REQUESTS:
            self._renewal_at = math.inf
            return []
        in_flight = set().union(*self._in_flight)
        waits = sorted(
            ((hold.guard.until_renewal, hold) for hold in self._held if hold.session not in in_flight),
            key=lambda each: each[0],
        )
        if not waits or waits[0][0] > 0:
            self._renewal_at = now + waits[0][0] if waits else math.inf
            return []
        batch = dict.fromkeys(
            hold.session for wait, hold in waits if wait <= _BATCH_WINDOW_FRACTION * hold.settings.ttl
        )
        sessions = set(islice(batch, self._maximum))
        self._in_flight.append(sessions)
        return [hold for _, hold in waits if hold.session in sessions]

    def ask(self, holds: list[Hold]) -> ClientRequest[Renewed]:
        """Return the request that renews the sessions of these locks. Its timeout ends when none of
        them could be saved any more, and after `_MAX_TIMEOUT_S` at the latest."""
        longest = min(max(min(hold.guard.left, hold.settings.ttl) for hold in holds), _MAX_TIMEOUT_S)
        sessions = dict.fromkeys(hold.session for hold in holds)
        return request_types.renew_sessions(list(sessions), timeout=max(longest, 0.01))

    def discard_in_flight(self) -> None:
        """Discard the requests that are under way, because no caller waits for their replies."""
        self._in_flight.clear()

    def answered(self, holds: list[Hold], sent_at: float, answer: Renewed | BaseException) -> None:
        sessions = {hold.session for hold in holds}
        if sessions in self._in_flight:
            self._in_flight.remove(sessions)
        self._renewal_at = self._clock()
        of_first = [hold for hold in holds if hold.session == holds[0].session]
        if isinstance(answer, NotFoundError):  # from a legacy server, which renews only the first session
            for hold in of_first:
                self._lose(hold, _ENDED)
            return
        if isinstance(answer, BaseException):
            self._renewal_at += _RETRY_S
            if isinstance(answer, DeniedError):  # the permission may be restored in time
                for hold in holds:
                    hold.guard.doubt(f"its renewals are refused: {answer.text}")
            return
        is_legacy_server = answer.gone is None
        if is_legacy_server and len(holds) > len(of_first):
            self._maximum = 1
            holds = of_first
        gone = set(answer.gone or ())
        forced = {(lost.session, lost.name): lost.reason for lost in answer.lost}
        for hold in holds:
            if hold.session in gone:
                self._lose(hold, _ENDED)
                continue
            reasons = [forced.get((hold.session, wanted.name)) for wanted in hold.settings.wanted]
            if reason := next(filter(None, reasons), None):
                self._lose(hold, f"released by an operator ({reason})")
            else:
                hold.guard.renewed(sent_at)

    def _lose(self, hold: Hold, why: str) -> None:
        hold.guard.lose(why)
        self._loss_at = -math.inf


def watched(ask: ClientRequest[T], refused: Callable[[Fence], None]) -> ClientRequest[T]:
    """Wrap a request so that `refused` is called for each fence that the servers reject."""
    fence, steps = ask.fence, ask.steps
    if fence is None and not steps:
        return ask

    def result(reply: ReplyBody) -> T:
        try:
            value = ask.result(reply)
        except ConflictError:
            if fence is not None:
                refused(fence)
            raise
        if isinstance(value, Transacted):
            for each in _refused_in(steps, value):
                refused(each)
        return value

    return replace(ask, result=result)


def _refused_in(steps: tuple[Step, ...], answer: Transacted) -> Iterator[Fence]:
    """Return the fences of a transaction that do not hold. Steps after a change of sessions are not
    examined: that change is undone with the transaction, so a refusal after it proves nothing."""
    conflicts = {error.step for error in answer.errors if error.code == "conflict"}
    for number, step in enumerate(steps):
        match step.change:
            case None:
                continue
            case KvPut(acquire=None, release=None) | KvDelete() as change:
                if number in conflicts and change.fence and change.cas is None and step.expect is None:
                    yield change.fence
            case _:
                return
