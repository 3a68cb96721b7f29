"""Emulates a subscription with a thread of blocking queries, for remote datacenters and HTTP."""

import threading
from collections.abc import Callable

from coordd.backoff import MAX_RETRY_S, RetryPolicy
from coordd.client.blocking import show
from coordd.errors import CoorddError, NoPathError
from coordd.messages.client import ReadResult, View
from coordd.types import Index

PAUSE_S = MAX_RETRY_S
"""The longest delay after a failed read, as in `RetryPolicy`."""


class LongPoll:
    def __init__(
        self,
        read: Callable[[Index], ReadResult],
        callback: Callable[[View | CoorddError], None],
        *,
        survives_cuts: bool = False,
    ) -> None:
        """`read` waits for a change after an index, or returns immediately for index 0. `callback`
        receives each result, and the final error. With `survives_cuts`, a NoPathError is passed to
        `callback` but is not final."""
        self._read = read
        self._callback = callback
        self._retry = RetryPolicy(NoPathError) if survives_cuts else RetryPolicy()
        self._ended = threading.Event()
        threading.Thread(target=self._run, name="coordd-reads", daemon=True).start()

    def close(self) -> None:
        self._ended.set()

    @property
    def ended(self) -> bool:
        return self._ended.is_set()

    def _run(self) -> None:
        index: Index = 0
        while not self.ended:
            try:
                result = self._read(index)
            except CoorddError as error:
                if not error.retryable:
                    self._deliver(error)
                if not self._retry.retries(error):
                    return
                self._ended.wait(self._retry.delay_after(error))
                continue
            self._retry.reset()
            if result.index != index:
                self._deliver(View(1, result.index, index, result.value, result.filtered, result.index))
            index = result.index

    def _deliver(self, view: View | CoorddError) -> None:
        if not self.ended:
            show(self._callback, view)
