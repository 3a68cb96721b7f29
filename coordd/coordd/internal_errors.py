"""Handles unexpected exceptions while a request is answered: they fail only that request. They are
counted, and logged once for each place in the code: who can cause one can cause many."""

import traceback
from collections.abc import Callable
from pathlib import Path

from coordd.errors import InternalError

_MAX_PLACES = 100
"""How many places are logged at most."""
_OWN = str(Path(__file__).parent.parent)
"""Folder of our own code. A place is the last line there, and not one in a library."""


class Faults:
    """The unexpected exceptions of one process."""

    def __init__(self, program: str, tell: Callable[[dict[str, str]], None]) -> None:
        """`tell` writes a line with these facts into the program's log."""
        self.count = 0
        self._program = program
        self._tell = tell
        self._told: set[tuple[type, str, int]] = set()

    def answer(self, error: Exception) -> InternalError:
        """Count and log an exception, and return the error for the client."""
        self.count += 1
        place = type(error), *_place(error)
        if place not in self._told and len(self._told) < _MAX_PLACES:
            self._told.add(place)
            self._tell({"error": repr(error), "trace": "".join(traceback.format_exception(error))})
        return InternalError(f"internal error: see the {self._program}'s log")


def _place(error: Exception) -> tuple[str, int]:
    """Return the file and line of an exception."""
    frames = [(frame.f_code.co_filename, line) for frame, line in traceback.walk_tb(error.__traceback__)]
    own = [place for place in frames if place[0].startswith(_OWN) or "coordd_" in place[0]]
    return (own or frames or [("", 0)])[-1]
