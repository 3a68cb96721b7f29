"""Times for point-in-time restores."""

import time
from datetime import UTC, datetime

DATING_ERROR_S = 0.3
"""While replicated time slews, as in a new cluster, a write's date is off by 1 % of the time until it is archived."""


def time_between_writes(margin_s: float = DATING_ERROR_S) -> str:
    """Return a value for `--at` that selects all completed writes, and none that begin after the call."""
    time.sleep(margin_s)
    between = datetime.now(UTC).isoformat()
    time.sleep(margin_s)
    return between
