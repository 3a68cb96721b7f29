"""The metrics that a server keeps for the last few minutes."""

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
