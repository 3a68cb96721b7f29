"""Log warnings that any client can cause, at a bounded rate."""

import logging
import math
import time

from coordd_agent.limits import LOG_INTERVAL_S


class ThrottledWarning:
    """A warning that is logged at most once in `LOG_INTERVAL_S`."""

    def __init__(self, logger: logging.Logger, message: str) -> None:
        self._logger, self._message = logger, message
        self.next_at = -math.inf

    def record(self, *arguments: object) -> None:
        if (now := time.monotonic()) >= self.next_at:
            self.next_at = now + LOG_INTERVAL_S
            self._logger.warning(self._message, *arguments)
