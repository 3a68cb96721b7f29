"""The background work that renews the sessions of a client's locks.

`renewals.py` decides what is due. This module waits, sends the requests, and reports lost locks.
"""

import threading
from collections.abc import Callable
from functools import partial
from typing import TypeAlias

from coordd.client._async.shell import Event, Future, Worker, has_ended, start, wait
from coordd.client.locks import Hold
from coordd.client.renewals import Renewals
from coordd.client.request_types import ClientRequest
from coordd.client.settings import clock
from coordd.errors import CoorddError
from coordd.messages.client import Renewed
from coordd.messages.command import Fence

Begin: TypeAlias = Callable[[ClientRequest[Renewed]], Future[Renewed]]
"""A function that begins a request and returns its future. May raise a CoorddError."""

_MAX_SLEEP_S = 1.0
"""Timers stop while the host is suspended, but TTLs don't, so the clock is checked at least this
often."""


class AsyncRenewer:
    """Renews the sessions of all locks of one client, in the background while there are any."""

    def __init__(self, begin: Begin) -> None:
        self._begin = begin
        self._renewals = Renewals(clock)
        self._mutex = threading.Lock()
        self._changed: Event | None = None
        self._worker: Worker | None = None

    @property
    def is_idle(self) -> bool:
        return not self._renewals

    def add(self, hold: Hold, tell: Callable[[], None]) -> None:
        """Renew a lock's session. `tell` is called if the lock is lost, and must return quickly."""
        with self._mutex:
            self._renewals.add(hold, tell)
        self.resume()

    def remove(self, hold: Hold) -> None:
        with self._mutex:
            self._renewals.remove(hold)
        self.resume()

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
                self._changed = Event()
                self._renewals.discard_in_flight()
                self._worker = start(self._run, "coordd-renewals")
            if self._changed is not None:
                self._changed.set()

    async def _run(self) -> None:
        while True:
            with self._mutex:
                for tell in self._renewals.take_lost():
                    tell()
                if not self._renewals or self._changed is None:
                    self._worker = self._changed = None
                    return
                changed = self._changed
                changed.clear()
                holds = self._renewals.due()
                delay = self._renewals.next_at - clock()
            if holds:
                self._renew(holds)
            else:
                await wait(changed, min(max(delay, 0.0), _MAX_SLEEP_S))

    def _renew(self, holds: list[Hold]) -> None:
        """Send a renewal without waiting for its answer: others may be due meanwhile."""
        sent_at = clock()
        try:
            self._begin(self._renewals.ask(holds)).add_done_callback(partial(self._ended, holds, sent_at))
        except CoorddError as error:
            self._answered(holds, sent_at, error)

    def _ended(self, holds: list[Hold], sent_at: float, future: Future[Renewed]) -> None:
        if not future.cancelled():  # cancelled because its event loop was closed
            self._answered(holds, sent_at, future.exception() or future.result())

    def _answered(self, holds: list[Hold], sent_at: float, answer: Renewed | BaseException) -> None:
        with self._mutex:
            self._renewals.answered(holds, sent_at, answer)
        self.resume()
