"""What `coordctl lock` and `coordctl elect` do and print while the agent is down."""

import contextlib
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator

from coordd.backoff import MAX_RETRY_S, MIN_RETRY_S, Backoff
from coordd.client._sync.renewer import LOSS_MESSAGE
from coordd.client.settings import clock
from coordd.errors import NoAnswerError, NoLeaderError, TransportError
from coordd_cli.core.call import Call
from coordd_cli.core.render import visible

_MIN_WAIT_S = 0.001
"""A wait of 0 would report a held lock with another exit code."""


def connect[T](call: Call, name: str, wait: float | None, first_step: Callable[[], T]) -> tuple[T, float | None]:
    """Run the first step that uses `call.link`, retrying for `wait` seconds. Return its result, and
    what is left of `wait`.

    `call.lasting_link` would not do, because it waits without a deadline.
    """
    deadline, backoff, has_failed = clock() + (wait or 0.0), Backoff(MIN_RETRY_S, MAX_RETRY_S), False
    while True:
        try:
            result = first_step()
        except TransportError as error:
            if wait and isinstance(error.__cause__, PermissionError):
                raise
            if (left := deadline - clock()) <= 0:
                raise unreachable(name, wait, error) from error.__cause__
            if not has_failed:
                call.render.note(f"waiting for lock {name!r}: {error}")
            has_failed = True
            time.sleep(min(backoff.next_with_jitter(), left))
        else:
            return result, (max(round(deadline - clock(), 3), _MIN_WAIT_S) if has_failed else wait)


def unreachable(name: str, wait: float | None, error: TransportError) -> Exception:
    """Return the error for an agent that stayed unreachable. With `--wait 0` its exit code must not
    be 1, which means that another client holds the lock."""
    if wait is None:
        return error
    if wait == 0:
        return NoLeaderError(f"lock {name!r} can't be requested: {error}")
    return NoAnswerError(f"lock {name!r} was not granted before the wait timed out: {error}")


class _Warnings(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        line = f"coordctl: {visible(record.getMessage())}\n"
        if threading.current_thread() is threading.main_thread():
            _write(line)
        else:  # a pager or Ctrl-S can block standard error, which must not stop the renewals
            threading.Thread(target=_write, args=(line,), daemon=True).start()


def _write(line: str) -> None:
    with contextlib.suppress(OSError):
        os.write(2, line.encode(errors="replace"))


@contextlib.contextmanager
def warnings_printed() -> Iterator[None]:
    """Print the library's warnings, such as that of a failed renewal, to standard error."""
    logger, handler = logging.getLogger("coordd.client"), _Warnings(logging.WARNING)
    handler.addFilter(lambda record: record.msg != LOSS_MESSAGE)  # the final error reports a loss
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)
