"""Runs a blocking query on a thread of its own, as a subscription for HTTP and remote datacenters."""

import os
import threading
from collections.abc import Callable
from typing import Self

from coordd.backoff import MAX_RETRY_S
from coordd.client import settings
from coordd.client.blocking import show
from coordd.client.connections import forks
from coordd.client.freshness import Freshness
from coordd.client.protocol.blocking_query import BlockingQuery, RepeatedRead
from coordd.client.protocol.progress import UNCONFIRMED, is_overdue
from coordd.client.request_types import ClientRequest
from coordd.errors import CoorddError, NoLeaderError
from coordd.messages.client import ReadResult, View
from coordd.types import Index

PAUSE_S = MAX_RETRY_S
"""The longest delay after a failed read, as in `RetryPolicy`."""


class LongPoll:
    """A subscription that consists of repeated reads."""

    def __init__(
        self,
        read: Callable[[Index], ReadResult],
        callback: Callable[[View | CoorddError], None],
        *,
        survives_cuts: bool = False,
        wait_s: float = 60.0,
        interval_s: float = 0.0,
    ) -> None:
        """Start the thread. `read` waits at most `wait_s` for a change after an index, or returns
        immediately for index 0. It is called again `interval_s` after each result. `callback`
        receives each new result, and the final error. With `survives_cuts`, a NoPathError is passed
        to `callback` but is not final."""
        state = RepeatedRead(settings.clock(), wait_s=wait_s + interval_s, survives_cuts=survives_cuts)

        def attempt() -> ReadResult:
            state.begin(settings.clock(), wait_s)
            return read(state.index)

        self._start(state, attempt, callback, interval_s, lambda: None)

    @classmethod
    def of(
        cls,
        query: BlockingQuery,
        ask: Callable[[ClientRequest[ReadResult]], ReadResult],
        callback: Callable[[View | CoorddError], None],
        release: Callable[[], None] = lambda: None,
    ) -> Self:
        """Follow a query through `ask`. `release` is called at the end, from any thread and possibly
        twice. It should make a pending `ask` fail."""
        self = cls.__new__(cls)
        self._start(query, lambda: ask(query.request(settings.clock())), callback, 0.0, release)
        return self

    def _start(
        self,
        state: RepeatedRead,
        attempt: Callable[[], ReadResult],
        callback: Callable[[View | CoorddError], None],
        interval_s: float,
        release: Callable[[], None],
    ) -> None:
        self._state = state
        self._process = os.getpid()
        self._callback = callback
        self._release = release
        self._ended = threading.Event()
        forks.start_thread(lambda: self._run(attempt, interval_s), "coordd-reads")

    @property
    def freshness(self) -> Freshness:
        """`freshness.age()` is the age of the last view."""
        return self._state.freshness

    @property
    def error(self) -> CoorddError | None:
        """Return the error that has ended the subscription, or why its view is not confirmed, or
        None."""
        if self._process != os.getpid() and not self.ended:
            return forks.inherited_error("this subscription")
        error = self._state.error
        if error is None and not self.ended and is_overdue(self.freshness):  # the read is still pending
            return NoLeaderError(UNCONFIRMED)
        return error

    @property
    def ended(self) -> bool:
        """Return whether the subscription was closed, or has failed permanently."""
        return self._ended.is_set()

    def close(self) -> None:
        """Cancel the subscription. A callback may still be running."""
        self._ended.set()
        self._release()

    def _run(self, attempt: Callable[[], ReadResult], interval_s: float) -> None:
        try:
            while not self.ended:
                self._ended.wait(self._step(attempt, interval_s))
                forks.exit_if_inherited()
        except CoorddError as error:
            self._ended.set()
            show(self._callback, error)
        finally:
            if self._process == os.getpid():
                self._state.close()
                self.close()

    def _step(self, attempt: Callable[[], ReadResult], interval_s: float) -> float:
        """Read once, and return the seconds until the next read. Raises: a permanent error."""
        try:
            result = attempt()
        except CoorddError as error:
            if self.ended:
                return 0.0
            delay = self._state.failed(error, settings.clock())
            if not error.retryable:
                show(self._callback, error)
            return delay
        if not self.ended and (view := self._state.received(result, settings.clock())) is not None:
            show(self._callback, view)
        return interval_s
