"""Latency quantiles over a sliding window of operations, such as log writes."""

import math
from collections import deque

WINDOW = 512


class Latency:
    """The durations of the last 512 operations, in seconds. One thread adds, and any may read."""

    def __init__(self) -> None:
        self._seconds: deque[float] = deque(maxlen=WINDOW)
        self.add = self._seconds.append

    def quantile(self, share: float) -> float:
        """Return the given quantile of the durations (nearest rank), or 0 if there are none."""
        ordered = sorted(self._seconds.copy())
        return ordered[max(0, math.ceil(share * len(ordered)) - 1)] if ordered else 0.0
