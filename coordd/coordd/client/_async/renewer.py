"""The background work that renews the sessions of a client's locks.

`renewals.py` decides what is due. This module waits, sends the requests, and reports lost locks.
It also retries the releases that their callers could not finish.
"""

import logging
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TypeAlias

from coordd.client._async.shell import IS_ASYNC, Event, Future, Worker, has_ended, notify, sleep, start, wait
from coordd.client.background import TaskStatus
from coordd.client.connections.green import PatchLocal, raise_in_main
from coordd.client.recipes.locks import Hold, Phase
from coordd.client.recipes.renewals import Cleanup, Renewals
from coordd.client.request_types import ClientRequest
from coordd.client.settings import clock
from coordd.errors import CoorddError, NoAnswerError
from coordd.messages.client import Renewed
from coordd.messages.command import Fence

Begin: TypeAlias = Callable[[ClientRequest[Renewed]], Future[Renewed]]
"""A function that begins a request and returns its future. May raise a CoorddError."""

_MAX_SLEEP_S = 1.0
"""Timers stop while the host is suspended, but TTLs don't, so the clock is checked at least this
often."""
_TASK = "renewing the sessions of locks"
_log = logging.getLogger("coordd.client")
LOSS_MESSAGE = "lock %r was lost: %s"


class AsyncRenewer:
    """Renews the sessions of all locks of one client, in the background while there are any."""

    def __init__(self, begin: Begin, resends: bool = False) -> None:
        self._begin = begin
        self._renewals = Renewals(clock, resends)
        self._cleaning: dict[Hold, Event] = {}
        """The locks whose cleanup is running, with an event that is set when the attempt ends."""
        self._retried: Event | None = None
        """Set when the last round of retries has ended."""
        self._mutexes = PatchLocal(lambda: threading.Lock())
        self._changed: Event | None = None
        self._worker: Worker | None = None
        self._status = TaskStatus(_TASK)
        self._lost: list[Hold] = []
        """The lost locks that are not in the log yet."""

    @property
    def _mutex(self) -> threading.Lock:
        return self._mutexes.get()

    @property
    def error(self) -> CoorddError | None:
        """Return why the last renewal failed, or None if it succeeded."""
        return self._status.error

    @property
    def is_idle(self) -> bool:
        return not self._renewals

    def add(self, hold: Hold, tell: Callable[[], None]) -> None:
        """Renew a lock's session. `tell` is called if the lock is lost, and must return quickly."""
        with self._mutex:
            self._renewals.add(hold, partial(self._tell, hold, tell))
        self.resume()

    def remove(self, hold: Hold) -> None:
        with self._mutex:
            self._renewals.remove(hold)
        self.resume()

    def retire(self, hold: Hold, phase: Phase, retry: Callable[[], Awaitable[None]]) -> None:
        """End a hold with FAILED or RELEASED, and stop renewing it. If its session lives on, and may
        hold or await the lock, call `retry` until an attempt of `clean_up` has succeeded."""
        with self._mutex:  # one step, so that a new lock of this name finds either the hold or its cleanup
            self._renewals.remove(hold)
            if phase is Phase.FAILED or hold.phase in (Phase.WAITING, Phase.HELD):
                self._renewals.add_cleanup(hold, retry)
            hold.advance(phase)
        self.resume()

    def add_cleanup(self, hold: Hold, retry: Callable[[], Awaitable[None]]) -> None:
        """Like `retire`, for a held lock that must become shared."""
        with self._mutex:
            if hold in self._renewals:
                self._renewals.add_cleanup(hold, retry)

    async def clean_up(self, hold: Hold, attempt: Callable[[], Awaitable[None]], timeout_s: float) -> None:
        """Attempt a lock's cleanup if it is unfinished. Raises: as `attempt`, or NoAnswerError if
        another attempt is still running after `timeout_s`."""
        deadline, ended = clock() + timeout_s, Event()
        cleanup: Cleanup | None = None
        failure: BaseException | None = None
        try:
            while (running := self._cleaning.setdefault(hold, ended)) is not ended:
                if clock() >= deadline:
                    raise NoAnswerError(f"lock {hold.settings.name!r}: an earlier release has not been answered yet")
                await wait(running, deadline - clock())
            with self._mutex:
                cleanup = self._renewals.begin_cleanup(hold)
            if cleanup is not None:
                await attempt()
        except BaseException as error:
            failure = error
            raise
        finally:
            if cleanup is not None:
                with self._mutex:
                    self._renewals.end_cleanup(cleanup, failure)
            if self._cleaning.get(hold) is ended:
                del self._cleaning[hold]
            ended.set()

    async def admit(self, hold: Hold) -> None:
        """Finish the cleanups that could affect a hold's next request. Raises: their errors."""
        while True:
            with self._mutex:
                cleanup = self._renewals.admit(hold)
            if cleanup is None:
                return
            await cleanup.retry()

    async def _retry(self, cleanups: list[Cleanup], done: Event) -> None:
        try:
            for cleanup in cleanups:
                with suppress(CoorddError):  # the lock reports it
                    await cleanup.retry()
        finally:
            done.set()

    def is_superseded(self, hold: Hold) -> bool:
        with self._mutex:
            return self._renewals.is_superseded(hold)

    def refused(self, fence: Fence) -> None:
        with self._mutex:
            self._renewals.refused(fence)
        self.resume()

    def lose(self, hold: Hold, why: str) -> None:
        with self._mutex:
            self._renewals.lose(hold, why)
        self.resume()

    def resume(self) -> None:
        """Wake the worker to check for due renewals. Restart it if its event loop was closed."""
        with self._mutex:
            if self._renewals and (self._worker is None or has_ended(self._worker)):
                self._changed, self._status = Event(), TaskStatus(_TASK)
                self._renewals.discard_in_flight()
                self._worker = start(self._run, "coordd-renewals")
            if self._changed is not None:
                self._changed.set()

    async def _run(self) -> None:
        while True:
            try:
                if not await self._run_once():
                    return
            except (KeyboardInterrupt, SystemExit) as error:  # under gevent, a signal handler runs in any greenlet
                if IS_ASYNC:
                    raise
                raise_in_main(error)
            except Exception as error:  # without this worker, no holder would learn of its loss
                self._status.report(error)
                await sleep(_MAX_SLEEP_S)

    async def _run_once(self) -> bool:
        """Report losses, and send a renewal or wait. Return False if no lock is left."""
        with self._mutex:
            for tell in self._renewals.take_lost():
                tell()
            if self._lost:
                lost, self._lost = self._lost, []
                notify(partial(_log_losses, lost), "coordd-lost")  # a handler that blocks must not delay renewals
            if not self._renewals or self._changed is None:
                self._worker = self._changed = None
                return False
            changed = self._changed
            changed.clear()
            cleanups = self._renewals.due_cleanups() if self._retried is None or self._retried.is_set() else []
            holds = self._renewals.due()
            delay = self._renewals.next_at - clock()
        if holds:
            self._renew(holds)
        if cleanups:
            retried = Event()
            start(partial(self._retry, cleanups, retried), "coordd-cleanup")
            self._retried = retried
        if not holds:
            await wait(changed, min(max(delay, 0.0), _MAX_SLEEP_S))
        return True

    def _tell(self, hold: Hold, tell: Callable[[], None]) -> None:
        if hold.phase is Phase.HELD:
            self._lost.append(hold)
        try:
            tell()
        except Exception as error:  # the other holders must still be notified
            TaskStatus(f"reporting the loss of lock {hold.settings.name!r}").report(error)

    def _renew(self, holds: list[Hold]) -> None:
        """Send a renewal without waiting for its answer: others may be due meanwhile."""
        sent_at = clock()
        try:
            self._begin(self._renewals.ask(holds)).add_done_callback(partial(self._ended, holds, sent_at))
        except Exception as error:
            self._answered(holds, sent_at, error)

    def _ended(self, holds: list[Hold], sent_at: float, future: Future[Renewed]) -> None:
        if not future.cancelled():  # cancelled because its event loop was closed
            self._answered(holds, sent_at, future.exception() or future.result())

    def _answered(self, holds: list[Hold], sent_at: float, answer: Renewed | BaseException) -> None:
        with self._mutex:
            self._renewals.answered(holds, sent_at, answer)
            kept = [hold for hold in holds if hold in self._renewals]
        self.resume()
        if not isinstance(answer, BaseException):
            self._status.succeeded()
        elif any(hold.guard.renewed_at <= sent_at for hold in kept):  # else a later renewal has succeeded
            self._status.report(answer)
        for hold in kept:
            hold.renewal_error = self._status.error


def _log_losses(holds: list[Hold]) -> None:
    for hold in holds:
        _log.warning(LOSS_MESSAGE, hold.settings.name, hold.guard.why)
