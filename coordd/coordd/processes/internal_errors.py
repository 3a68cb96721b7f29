"""Handle unexpected exceptions in request handlers, so that they fail only that request.

They are counted, and logged once for each source location, because a client that can cause one can
cause many.
"""

import traceback
from collections.abc import Callable
from pathlib import Path

from coordd.errors import InternalError

_MAX_LOCATIONS = 100
_OWN = str(Path(__file__).parent.parent)
"""The directory of coordd's code. An exception's location is its last frame there, not one in a
library."""


class InternalErrors:
    """Counts and logs the unexpected exceptions of one process."""

    def __init__(self, program: str, log: Callable[[dict[str, str]], None]) -> None:
        """`log` writes a log event with the given fields."""
        self.count = 0
        self._program = program
        self._log = log
        self._logged: set[tuple[type, str, int]] = set()

    def answer(self, error: Exception) -> InternalError:
        """Count and log an exception, and return the error for the client."""
        self.count += 1
        location = type(error), *_location(error)
        if location not in self._logged and len(self._logged) < _MAX_LOCATIONS:
            self._logged.add(location)
            self._log({"error": repr(error), "trace": "".join(traceback.format_exception(error))})
        return InternalError(f"internal error: see the {self._program}'s log")


def _location(error: Exception) -> tuple[str, int]:
    """Return the file and line of an exception."""
    frames = [(frame.f_code.co_filename, line) for frame, line in traceback.walk_tb(error.__traceback__)]
    own = [frame for frame in frames if frame[0].startswith(_OWN) or "coordd_" in frame[0]]
    return (own or frames or [("", 0)])[-1]
