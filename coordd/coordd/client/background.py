"""Reports the failures of background work, which has no caller to raise them to."""

import logging

from coordd.errors import CoorddError, InternalError

_log = logging.getLogger("coordd.client")
subscription_log = logging.getLogger("coordd.client.subscriptions")
"""Logs what a subscription's `freshness` and `error` show too, so a program that reports those can
disable it."""


class TaskStatus:
    """The current failure of a background task. A failure that repeats is logged once, and so is
    the recovery."""

    def __init__(self, task: str, log: logging.Logger = _log) -> None:
        """Start without a failure. `task` is the subject of the log messages, such as "renewing
        service 'web'"."""
        self._task, self._log = task, log
        self.error: CoorddError | None = None
        """Why the last attempt failed, or None if it succeeded."""

    def failed(self, error: CoorddError) -> None:
        if type(error) is not type(self.error):
            self._log.warning("%s failed: %s", self._task, error)
        self.error = error

    def crashed(self, error: BaseException) -> None:
        """Report an unexpected exception, with its traceback. `error` becomes an InternalError."""
        if not isinstance(self.error, InternalError):
            _log.error("%s failed: %r", self._task, error, exc_info=error)
        self.error = InternalError(f"{self._task} failed: {error!r}")

    def report(self, error: BaseException) -> None:
        if isinstance(error, CoorddError):
            self.failed(error)
        else:
            self.crashed(error)

    def succeeded(self) -> None:
        if self.error is not None:
            self._log.info("%s works again", self._task)
        self.error = None
