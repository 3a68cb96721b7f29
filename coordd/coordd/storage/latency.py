"""Latency of operations such as log writes: quantiles of the latest, and a histogram of all."""

import math
from bisect import bisect_left
from collections import deque

from coordd.messages.metrics_history import Histogram

WINDOW = 512
BOUNDS = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)


class Latency:
    """Durations in seconds. One thread adds, and any may read."""

    def __init__(self) -> None:
        self._seconds: deque[float] = deque(maxlen=WINDOW)
        self._counts = [0] * (len(BOUNDS) + 1)
        self._total = 0.0

    def add(self, seconds: float) -> None:
        self._seconds.append(seconds)
        self._counts[bisect_left(BOUNDS, seconds)] += 1
        self._total += seconds

    def quantile(self, share: float) -> float:
        """Return a quantile of the last 512 durations (nearest rank), or 0 if there are none."""
        ordered = sorted(self._seconds.copy())
        return ordered[max(0, math.ceil(share * len(ordered)) - 1)] if ordered else 0.0

    def histogram(self) -> Histogram:
        return Histogram(BOUNDS, tuple(self._counts), self._total)
