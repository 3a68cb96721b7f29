"""Logs the loop iterations that are long enough to risk an election. The loop sends no heartbeat meanwhile."""

import math
from collections.abc import Callable
from itertools import accumulate, pairwise

from coordd.raft.output import LogEvent

STAGES = ("peer messages", "thread results", "requests", "log write", "apply", "reads", "maintenance", "periodic work")
_INTERVAL_S = 60.0


class SlowIterations:
    def __init__(self, election_ms: int, on_event: Callable[[LogEvent], None]) -> None:
        self.threshold_s = election_ms / 1000 / 2
        self._on_event = on_event
        self._logged_at = -math.inf

    def report(self, began: float, *ends: float) -> None:
        """Log a slow iteration with its longest stage, at most once a minute. `ends` has the end of each of
        `STAGES`, or any earlier time if that stage did not run."""
        if ends[-1] - self._logged_at < _INTERVAL_S:
            return
        self._logged_at = ends[-1]
        durations = (end - start for start, end in pairwise(accumulate(ends, max, initial=began)))
        seconds, stage = max(zip(durations, STAGES, strict=True))
        values = {"total_ms": round((ends[-1] - began) * 1000), "stage": stage, "stage_ms": round(seconds * 1000)}
        self._on_event(LogEvent("slow loop iteration", values))
