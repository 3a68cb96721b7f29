"""Decides when the state file returns its free pages to the file system. No I/O.

SQLite reuses free pages, so they are kept unless they have been a large part of the file for a
while. Then all of them are returned, in steps that end after a time slice.
"""

import math

from coordd.server.runtime.time_slices import Pace
from coordd.state.file.free_pages import FileUsage

PACE = Pace(0.004, 1 / 4)
"""The slice leaves time for the commit, which may take as long again if pages were moved."""
MAX_STEP_BYTES = 2 * 1024 * 1024
"""Limits the disk space that a step needs in the WAL."""
CHECKPOINT_BYTES = 16 * 1024 * 1024
"""A checkpoint is due when this much was released. Only a checkpoint shrinks the file."""
DELAY_S = 10.0
_MIN_BYTES = 2 * 1024 * 1024
_MIN_SHARE = 1 / 4
"""Free pages are kept up to this fraction of the bytes in use."""


class VacuumSchedule:
    def __init__(self) -> None:
        self.is_active = False
        """Whether a step is due."""
        self._starts_at = math.inf

    def observe(self, usage: FileUsage, now: float) -> None:
        if usage.reclaimable > (0 if self.is_active else max(_MIN_BYTES, usage.used * _MIN_SHARE)):
            self._starts_at = min(self._starts_at, now + DELAY_S)
        else:
            self._starts_at = math.inf
        self.is_active = now >= self._starts_at
