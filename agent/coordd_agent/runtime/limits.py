"""Logs and counts the requests and connections that the agent refuses at a limit.

    record_refusal("connections", "the listener has 20000 connections", setting="http.connections")

`coordctl info` and the metrics show a counter for each limit. The log gets at most one line a minute
for each, because a client that reaches a limit usually retries.
"""

import logging
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

from coordd.errors import BusyError
from coordd.quotas import Caller, Quota

log = logging.getLogger(__name__)

LOG_INTERVAL_S = 60.0


class Refusals:
    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.counts: Counter[str] = Counter()
        self._clock = clock
        self._next_log_at: dict[str, float] = {}

    def record(self, limit: str, reason: str, *, setting: str = "") -> None:
        """Count a refusal, and log it unless the limit was logged within the last minute.

        `limit` becomes the label of a metric, so it must be a constant. `reason` states the limit's
        value, and must not contain tokens or keys. `setting` names the setting that raises the limit.
        """
        self.counts[limit] += 1
        now = self._clock()
        if now < self._next_log_at.get(limit, now):
            return
        self._next_log_at[limit] = now + LOG_INTERVAL_S
        facts = {"limit": limit, "reason": reason, "total": self.counts[limit]}
        log.warning("refused at a limit", extra={"facts": facts | ({"setting": setting} if setting else {})})

    def metrics(self) -> dict[str, int]:
        """Return the total, and the count of each limit that was reached."""
        by_limit = {f"limit_refusals.{limit}": count for limit, count in sorted(self.counts.items())}
        return {"refusals": self.counts.total(), **by_limit}


REFUSALS = Refusals()
record_refusal = REFUSALS.record


class LoggedQuota(Quota):
    """A `Quota` whose rejections are logged and counted under the name `limit`."""

    def __init__(self, limit: str, maximum: int, what: str, trusts: Callable[[Any], bool] = lambda name: False) -> None:
        super().__init__(maximum, what, trusts)
        self._limit = limit

    def acquire(self, caller: Caller, count: int = 1, *, trusted: bool = False) -> None:
        try:
            super().acquire(caller, count, trusted=trusted)
        except BusyError as error:
            record_refusal(self._limit, f"{error.text} (limit: {self.maximum})")
            raise
