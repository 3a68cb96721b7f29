"""Runs a blocking query on a thread of its own, as a subscription for HTTP and remote datacenters."""

import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import ContextVar
from typing import Self

from coordd.backoff import MAX_RETRY_S
from coordd.client import settings
from coordd.client.callbacks import report_exit, show
from coordd.client.connections import forks, green
from coordd.client.freshness import Freshness
from coordd.client.protocol.blocking_query import BlockingQuery, QueryLog, RepeatedRead
from coordd.client.protocol.progress import UNCONFIRMED, is_overdue
from coordd.client.request_types import ClientRequest
from coordd.errors import CoorddError, NoLeaderError
from coordd.messages.client import ReadResult, View
from coordd.types import Index

PAUSE_S = MAX_RETRY_S
"""The longest delay after a failed read, as in `RetryPolicy`."""
_INHERITED_CALLBACK_S = 3.0
"""How long a child waits for a callback that was running at the fork."""

is_poll_thread = ContextVar("is_poll_thread", default=False)
"""Whether the current thread runs a subscription and its callback. A fork from that thread keeps the value."""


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
        self._state, self._attempt, self._interval_s = state, attempt, interval_s
        self._process = os.getpid()
        self._callback = callback
        self._release = release
        self._is_closed = self._is_in_callback = False
        self._delivered: View | None = None
        """The last view for which the callback has returned."""
        self._wakeup = threading.Event()
        self._stopped: Future[None] = Future()
        """Completes after the last callback."""
        forks.start_thread(self._run, "coordd-reads")

    @property
    def freshness(self) -> Freshness:
        """`freshness.age()` is the age of the last view."""
        return self._state.freshness

    @property
    def error(self) -> CoorddError | None:
        """Return the error that has ended the subscription, or why its view is not confirmed, or
        None."""
        if self._process != os.getpid() and not self._is_closed:
            return forks.inherited_error("this subscription")
        error = self._state.error
        if error is None and not self.ended and is_overdue(self.freshness):  # the read is still pending
            return NoLeaderError(UNCONFIRMED)
        return error

    @property
    def ended(self) -> bool:
        """Return whether the subscription was closed, has failed permanently, or runs only in the
        parent process."""
        return self._is_closed or self._process != os.getpid()

    def close(self) -> None:
        """Cancel the subscription. A callback may still be running."""
        self._is_closed = True
        if self._process == os.getpid():  # a fork may have copied the event's lock while it was held
            self._wakeup.set()
        self._release()

    def _resume_in_child(self, log: QueryLog) -> None:
        """Continue on a new greenlet. The parent's greenlet exits, or never wakes if it was resolving a name."""
        if self._is_closed or self._process == os.getpid():
            return
        process = self._process = os.getpid()
        self._wakeup, self._stopped = threading.Event(), Future()

        def run() -> None:
            deadline = settings.clock() + _INHERITED_CALLBACK_S
            while self._is_in_callback and settings.clock() < deadline:
                time.sleep(0.05)
            if process == os.getpid():  # a daemon forks twice
                self._is_in_callback = False
                self._state.rewind(self._delivered, log)
                self._run()

        green.spawn(lambda: forks.start_thread(run, "coordd-reads"))

    def _run(self) -> None:
        process = self._process
        is_poll_thread.set(True)
        try:
            while not self._is_closed and self._process == process:
                self._wakeup.wait(self._step())
                forks.exit_if_inherited()
        except CoorddError as error:
            self._is_closed = True
            show(self._callback, error)
        finally:
            if process == os.getpid():
                self._state.close()
                self.close()
                self._stopped.set_result(None)

    def _step(self) -> float:
        """Read once, and return the seconds until the next read. Raises: a permanent error."""
        try:
            result = self._attempt()
        except CoorddError as error:
            if self._is_closed:
                return 0.0
            delay = self._state.failed(error, settings.clock())
            if not error.retryable:
                show(self._callback, error)
            return delay
        if not self._is_closed and (view := self._state.received(result, settings.clock())) is not None:
            process, self._is_in_callback = os.getpid(), True
            try:
                show(self._callback, view)
                self._delivered = view
            except BaseException as error:
                if process == os.getpid():
                    self._state.error = report_exit(error)
                raise
            finally:
                self._is_in_callback = False
        return self._interval_s
