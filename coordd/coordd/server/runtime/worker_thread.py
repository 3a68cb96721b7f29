"""A thread for work that would block the event loop, such as copying a file.

The work must not hold the interpreter's lock for more than a few milliseconds.
"""

from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any


class WorkerThread:
    """A thread that runs jobs sequentially. Call `run` on the loop's thread. When a result is
    ready, the thread calls `wake`, and the loop must then call `run_once`."""

    def __init__(self, name: str, wake: Callable[[], None]) -> None:
        self._executor = ThreadPoolExecutor(1, thread_name_prefix=name)
        self._wake = wake
        self._done: deque[tuple[Callable[[Any], None], Future[Any]]] = deque()

    def run(self, work: Callable[[], Any], then: Callable[[Any], None], failed: Callable[[Exception], None]) -> None:
        """Do `work` on the thread. Afterwards the loop calls `then` with its result, or `failed`
        with its exception."""

        def finished(future: Future[Any]) -> None:
            self._done.append((lambda done: _deliver(done, then, failed), future))
            self._wake()

        self._executor.submit(work).add_done_callback(finished)

    def run_once(self) -> None:
        while self._done:
            deliver, future = self._done.popleft()
            deliver(future)

    def close(self) -> None:
        self._executor.shutdown(wait=False, cancel_futures=True)


def _deliver(future: Future[Any], then: Callable[[Any], None], failed: Callable[[Exception], None]) -> None:
    if future.cancelled():
        return
    error = future.exception()
    if error is None:
        then(future.result())
    elif isinstance(error, Exception):
        failed(error)
    else:
        raise error
