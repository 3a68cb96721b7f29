"""Metrics that a server accumulates: samples of the last few minutes, and histograms."""

from coordd.messages.shapes import Row
from coordd.types import Index, Term


class Sample(Row, frozen=True):
    age_ms: int
    last_index: Index
    """The last index of the log. The difference between two samples tells how much was written."""
    term: Term
    write_p50_ms: float
    write_p99_ms: float
    """Percentiles of how long the last writes took; 0 if this server did not lead."""


class Histogram(Row, frozen=True):
    """Durations since the server started, in seconds."""

    bounds: tuple[float, ...]
    """Inclusive upper bounds of the buckets, ascending."""
    counts: tuple[int, ...]
    """Observations in each bucket, followed by those above the last bound."""
    total: float
