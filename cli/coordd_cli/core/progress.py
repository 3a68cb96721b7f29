"""One line of progress on standard error, if that is a terminal.

    with progress.phase("writing keys"):
        for write in progress.counted(writes):      # writing keys: 640 of 5,000
            ...

The line is redrawn in place, and erased when the block ends. It bypasses the escaping of
`sys.stderr`, so labels must be the program's own ASCII text.
"""

import os
import sys
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress

import msgspec

_REDRAW_S = 0.1
_DEFAULT_COLUMNS = 80


class _Line(msgspec.Struct):
    label: str = ""
    width: int = 0
    drawn_at: float = 0.0


_line = _Line()


@contextmanager
def phase(label: str) -> Iterator[None]:
    """Show a label during the block, and then the enclosing phase's label, if there is one."""
    outer = _line.label
    try:
        update(label)
        yield
    finally:
        update(outer)


def update(label: str, amount: str = "") -> None:
    """Replace the line of the current phase. A new label is drawn at once; new amounts are rate-limited."""
    if label != _line.label or time.monotonic() - _line.drawn_at >= _REDRAW_S:
        _line.label = label
        _draw(f"{label}: {amount}" if amount else label)


def counted[T](items: Collection[T]) -> Iterator[T]:
    """Yield the items, and show in the current phase how many are done."""
    for done, item in enumerate(items):
        update(_line.label, f"{done:,} of {len(items):,}")
        yield item
    _draw(f"{_line.label}: {len(items):,} of {len(items):,}")


def erase() -> None:
    """Make room for other output, until the next update."""
    _draw("")


def _draw(text: str) -> None:
    _line.drawn_at = time.monotonic()
    if not (text or _line.width) or not sys.stderr.isatty():
        return
    with suppress(OSError):  # a closed terminal must not abort a restore
        terminal = sys.stderr.fileno()
        if not _is_background_job(terminal):
            room = (os.get_terminal_size(terminal).columns or _DEFAULT_COLUMNS) - 1
            os.write(terminal, f"\r{text.ljust(_line.width)[:room]}\r".encode())
            _line.width = len(text)


def _is_background_job(terminal: int) -> bool:
    try:
        return os.tcgetpgrp(terminal) != os.getpgrp()
    except OSError:  # it is not the controlling terminal
        return False
