"""The trace of a run. The last lines are kept for a failure report, and all lines can be written to a file.

Lines are formatted lazily. They contain no memory addresses or sets, so a seed gives the same bytes in every
process.
"""

from collections import deque
from collections.abc import Iterator
from typing import TextIO

import msgspec

from coordd.types import Base, Configuration, LogSlice, ServerId, SnapshotMeta, server_name

KEPT = 60
"""The number of lines in a failure report."""


class Trace:
    """Recording an event is cheap unless a file is written."""

    def __init__(self, file: TextIO | None = None, directory: str = "") -> None:
        """`directory` is removed from all lines, because its name differs between runs."""
        self._file = file
        self._directory = directory
        self._kept: deque[tuple[float, str, str, object]] = deque(maxlen=KEPT)

    def record(self, time: float, who: str, what: str, subject: object = None) -> None:
        moment = (time, who, what, subject)
        self._kept.append(moment)
        if self._file is not None:
            self._file.write(self._line(moment) + "\n")

    def newest(self) -> Iterator[str]:
        return map(self._line, self._kept)

    def _line(self, moment: tuple[float, str, str, object]) -> str:
        line = _line(moment)
        return line.replace(self._directory, "") if self._directory else line


def _line(moment: tuple[float, str, str, object]) -> str:
    time, who, what, subject = moment
    return f"{time:11.6f} {who:<4} {what}" + ("" if subject is None else f" {describe(subject)}")


def describe(subject: object) -> str:
    """Format an event, message or value on one line, with only the size of binary data."""
    match subject:
        case LogSlice():
            runs = " ".join(f"{first}@{term}" for first, term in subject.runs)
            return f"[{subject.first}..{subject.last}: {runs}]" if subject.entries else f"[{subject.first}..]"
        case Base():
            return f"base({subject.index}@{subject.term})"
        case SnapshotMeta():
            return f"snapshot({subject.index}@{subject.term})"
        case Configuration():
            return _configuration(subject)
        case msgspec.Struct():
            values = ((name, getattr(subject, name)) for name in type(subject).__struct_fields__)
            shown = " ".join(
                f"{name}={describe(value)}" for name, value in values if value not in (None, False, [], ())
            )
            return f"{type(subject).__name__}({shown})"
        case bytes() | memoryview() | msgspec.Raw():
            return f"<{len(subject)} bytes>"
        case str():
            return server_name(ServerId(subject)) if len(subject) < 64 else f"{subject[:60]}…"
        case tuple() | list():
            return "[" + ", ".join(describe(item) for item in subject) + "]"
        case dict():
            return "{" + ", ".join(f"{describe(key)}: {describe(value)}" for key, value in subject.items()) + "}"
        case float():
            return f"{subject:.6f}"
        case _:
            return str(subject)


def _configuration(configuration: Configuration) -> str:
    members = " ".join(m.name + ("" if m.voter else "?" if m.promote else "-") for m in configuration.members)
    joint = f" outgoing {' '.join(map(server_name, configuration.outgoing))}" if configuration.outgoing else ""
    return f"({members}{joint})"
