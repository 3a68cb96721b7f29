"""Print results: as a table for people, or as JSON for programs.

The cluster's data may come from anybody. Control characters in it are escaped, so that the output
of a check can't move the cursor or rename the terminal's window.
"""

import json
import os
import re
import shutil
import sys
from collections.abc import Iterable, Mapping, Sequence
from itertools import zip_longest
from pathlib import Path
from typing import Any
from unicodedata import combining, east_asian_width

import msgspec

from coordd.processes.terminal import print_bytes, print_styled
from coordd_cli.core import progress
from coordd_cli.core.interactive import is_interactive_job

Row = Mapping[str, Any]

_CELL_CHARACTERS = 120
_GAP = 2
"""Blanks between two columns of a table."""
_MIN_WRAPPED = 20
"""Text is not wrapped into a narrower column than this, where each word would take a line."""
_WARNING = "warning: "
_MAX_DEFERRED = 100
MAX_LISTED = 50
_MARKER = os.urandom(16).hex()
"""Precedes each line break of `listed`. It is random and never printed, so no data can contain it."""
_WORST_FIRST = ("critical", "warning")
_BOLD, _GREEN, _YELLOW, _RED = "1", "32", "33", "1;31"
_COLOURS = {
    "passing": _GREEN,
    "alive": _GREEN,
    "warning": _YELLOW,
    "leaving": _YELLOW,
    "problem": _RED,
    **dict.fromkeys(("critical", "failed", "unreachable", "data lost"), _RED),
}
_COMMAND = re.compile(r"(?:^|(?<=: ))(?:coordctl|systemctl) .*")
_BEYOND_ASCII = re.compile(r"[^\x00-\x7e]")


def as_object(value: Any) -> Any:
    """Turn a message into dicts and lists for JSON. Bytes that are not UTF-8 are escaped."""
    if isinstance(value, msgspec.Struct):
        return {field: as_object(getattr(value, field)) for field in value.__struct_fields__}
    if isinstance(value, Mapping):
        return {key: as_object(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [as_object(item) for item in value]
    if isinstance(value, bytes):
        return value.decode(errors="backslashreplace")
    return str(value) if isinstance(value, Path) else value


def as_json(value: Any) -> str:
    return escaped(msgspec.json.encode(value).decode())


def listed(heading: str, items: Sequence[str]) -> str:
    """Return a message for a note or an error, with each of the first 50 items on its own line.

    The message may become part of a longer one. It contains markers that tell its line breaks from
    those in the data, so print it only through this module, and don't cut it.
    """
    more = [f"and {len(items) - MAX_LISTED:,} more"] if len(items) > MAX_LISTED else []
    return f"{_MARKER}\n  ".join([heading, *items[:MAX_LISTED], *more])


def escaped(document: str) -> str:
    """Return the same JSON, in which characters that a terminal may act upon are written as `\\u…`.
    Encoders do this only for those below U+0020."""
    document = document.replace(_MARKER, "")
    if document.isascii() and "\x7f" not in document:
        return document
    return _BEYOND_ASCII.sub(lambda match: match[0] if match[0].isprintable() else json.dumps(match[0])[1:-1], document)


def visible(value: Any) -> str:
    """Return the value as one line of printable characters."""
    if value is None:
        return ""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, float):
        return f"{value:.6g}"
    if isinstance(value, bytes):
        value = value.decode(errors="backslashreplace")
    if isinstance(value, Mapping):
        value = " ".join(f"{key}={item}" for key, item in value.items())
    elif isinstance(value, list | tuple):
        value = " ".join(map(str, value))
    text = str(value)
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text.replace(_MARKER, ""))


def shortened(value: Any) -> str:
    """Return the beginning of a long text, for a cell of a table."""
    # The slice first: a value may have half a megabyte. A character has up to four bytes.
    text = visible(value[: 4 * (_CELL_CHARACTERS + 1)])
    return text if len(text) <= _CELL_CHARACTERS else text[: _CELL_CHARACTERS - 1] + "…"


def print_value(value: bytes) -> None:
    """Print a key's value. In an interactive shell, end the line so that the prompt starts on a new one."""
    print_bytes(value.removesuffix(b"\n") + b"\n" if is_interactive_job(sys.stdout) else value)


def _severity_rank(row: Row) -> int:
    status = row.get("status")
    return _WORST_FIRST.index(status) if status in _WORST_FIRST else len(_WORST_FIRST)


def _print_note(sentence: str, advice: str) -> None:
    progress.erase()
    for text in filter(None, (sentence, advice)):
        print(*map(visible, text.split(f"{_MARKER}\n")), sep="\n", file=sys.stderr)


def _with_advice(sentence: str, advice: str) -> str:
    return f"{sentence}; {advice}" if advice else sentence


class Renderer:
    """Prints results to stdout, in the user's format, and remarks for people to stderr."""

    def __init__(self, output: str) -> None:
        self.json = output == "json"
        self._defers_warnings = False
        self._deferred: list[tuple[str, str]] = []

    def defer_warnings(self) -> None:
        """Hold back notes that begin with "warning: " if the output is JSON, so that a failed command's
        stderr is one JSON object. The caller must call `flush_warnings` when the command exits."""
        self._defers_warnings = self.json

    def flush_warnings(self) -> None:
        deferred, self._deferred = self._deferred, []
        for sentence, advice in deferred:
            _print_note(sentence, advice)

    def rows(self, rows: Iterable[Row], columns: Sequence[str], *, keep_order: bool = False) -> None:
        """Print a list. JSON shows all fields of each row. A table shows only the named columns,
        with critical rows first unless `keep_order` is set."""
        rows = list(rows)
        if self.json:
            self._print_json(rows)
        else:
            if not keep_order:
                rows.sort(key=_severity_rank)
            self._print_table([column.upper() for column in columns], [[row[name] for name in columns] for row in rows])

    def record(self, row: Row) -> None:
        if self.json:
            self._print_json(row)
        else:
            self._print_table(None, [[key, value] for key, value in row.items()])

    def done(self, sentence: str, **facts: Any) -> None:
        """Print a command's outcome: `sentence` as text, or the facts as JSON."""
        if self.json:
            self._print_json(facts)
        else:
            print(visible(sentence))

    def note(self, sentence: str, advice: str = "") -> None:
        """Print a note for the user, with any advice on a separate line."""
        if self._defers_warnings and sentence.startswith(_WARNING) and len(self._deferred) < _MAX_DEFERRED:
            self._deferred.append((sentence, advice))
            return
        if sentence or advice:  # the note may announce a wait, for which the user needs the warnings
            self.flush_warnings()
        _print_note(sentence, advice)

    def error(self, sentence: str, code: str, status: int, advice: str = "") -> None:
        """Print the error of a failed command. `status` is its exit code. `advice` says what to do."""
        if self.json:
            error = {"error": code, "text": _with_advice(sentence, advice), "exit": status}
            warnings = [_with_advice(*note).removeprefix(_WARNING) for note in self._deferred]
            self._deferred.clear()
            print(as_json(error | ({"warnings": warnings} if warnings else {})), file=sys.stderr)
        else:
            self.note(f"coordctl: {sentence}", advice)

    def _print_json(self, value: Any) -> None:
        print(escaped(msgspec.json.format(msgspec.json.encode(as_object(value)), indent=2).decode()))

    def _print_table(self, head: Sequence[str] | None, rows: Sequence[Sequence[Any]]) -> None:
        """Print a table. Words, which may be ids, stay whole; long cells take several lines.
        If an interactive shell's terminal is too narrow even for that, print each row as a block of
        names and values."""
        shown = [list(head)] if head else []
        shown += [[visible(cell) for cell in row] for row in rows]
        columns = list(zip(*shown, strict=True))
        widths = [max(map(_width, column)) for column in columns]
        at_terminal = sys.stdout.isatty()
        if at_terminal and not is_interactive_job(sys.stdout):  # scripts parse this layout, so it must not change
            room = shutil.get_terminal_size().columns - _GAP * len(columns)
            widths = _fitted(widths, [*map(_longest_word, columns)], room)
        elif at_terminal and rows and len(columns) > 1:
            room = shutil.get_terminal_size().columns - _GAP * (len(columns) - 1)
            widths = _fitted(widths, [*map(_min_width, columns)], room)
            if not head:
                widths[-1] = room - sum(widths[:-1])  # one overlong word must not widen the other lines
            elif sum(widths) > room:
                self._print_blocks(head, rows)
                return
        coloured = at_terminal and "NO_COLOR" not in os.environ and os.environ.get("TERM") != "dumb"
        for number, row in enumerate(shown):
            style = _BOLD if head and number == 0 else ""
            cells = [*map(_wrapped, row[:-1], widths, strict=False), _wrapped(row[-1], widths[-1], keep_commands=True)]
            for line in zip_longest(*cells, fillvalue=""):
                print_styled(_joined(line, widths, style) if coloured else _joined(line, widths))

    def _print_blocks(self, head: Sequence[str], rows: Sequence[Sequence[Any]]) -> None:
        for number, row in enumerate(rows):
            if number:
                print()
            self._print_table(None, list(zip(head, row, strict=True)))


def _longest_word(column: Sequence[str]) -> int:
    return max(_width(word) for cell in column for word in cell.split(" "))


def _min_width(column: Sequence[str]) -> int:
    return max(_longest_word(column), min(_MIN_WRAPPED, max(map(_width, column))))


def _width(text: str) -> int:
    if text.isascii():
        return len(text)
    return sum(0 if combining(char) else 2 if east_asian_width(char) in "WF" else 1 for char in text)


def _wrapped(cell: str, width: int, *, keep_commands: bool = False) -> list[str]:
    """Split a cell into lines. With `keep_commands`, a command at its end stays whole, because a
    line break would change it."""
    if _width(cell) <= width:
        return [cell]
    command = _COMMAND.search(cell) if keep_commands else None
    lines: list[str] = []
    for word in [*cell[: command.start()].split(), command[0]] if command else cell.split(" "):
        if lines and _width(longer := f"{lines[-1]} {word}") <= width:
            lines[-1] = longer
        else:
            lines.append(word)
    return lines


def _joined(cells: Sequence[str], widths: Sequence[int], style: str | None = None) -> str:
    """Return a line of a table. A `style` of "" colours cells by their words, None not at all."""
    padded = "".join(
        cell + " " * (width + _GAP - _width(cell)) for cell, width in zip(cells, widths, strict=True)
    ).rstrip()
    if style is None or not (style or any(cell in _COLOURS for cell in cells)):
        return padded
    parts = []
    for cell, width in zip(cells, widths, strict=True):
        colour = style or _COLOURS.get(cell, "")
        parts.append(f"\x1b[{colour}m{cell}\x1b[0m" if colour and cell else cell)
        parts.append(" " * (width + _GAP - _width(cell)))
    return "".join(parts).rstrip()


def _fitted(widths: list[int], longest: Sequence[int], room: int) -> list[int]:
    """Return the widths of columns that share `room`. None is narrower than its longest word."""
    fitted = list(widths)
    while (excess := sum(fitted) - room) > 0:
        slack = [width - minimum for width, minimum in zip(fitted, longest, strict=True)]
        if not any(slack):
            break
        widest = slack.index(max(slack))
        fitted[widest] -= min(excess, slack[widest])
    return fitted
