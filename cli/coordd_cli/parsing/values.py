"""Convert the words of options and arguments: durations, KEY=VALUE pairs, and values from files."""

import re
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import typer

from coordd import limits
from coordd.limits.limit import Limit
from coordd.limits.reader import read_file, read_stream
from coordd.messages.command import Fence
from coordd.processes.file_access import is_file
from coordd.settings.config import decode_text

_UNITS = {"ms": 1, "s": 1000, "m": 60_000, "h": 3_600_000}
_MAX_DIGITS = len(str(2**64)) + 1
_DAY_MS = 24 * _UNITS["h"]


def milliseconds(text: str | int, *, is_maximum: bool = False) -> int:
    """Convert `500ms`, `10s`, `1.5m`, `1h`, or seconds. typer's `parser` gets the default, too.
    A maximum beyond the limit means "forever", and becomes the limit."""
    if isinstance(text, int):
        return text
    parsed = re.fullmatch(r"(\d+(?:\.\d+)?)(ms|s|m|h|)", text.strip())
    if parsed is None:
        raise typer.BadParameter(f"{text!r} is not a valid duration; expected for example 500ms, 10s, 5m or 1h")
    value = float(parsed[1]) * _UNITS[parsed[2] or "s"]
    longest = limits.DURATION_OPTION.size * _DAY_MS
    if value > longest and not is_maximum:
        raise typer.BadParameter(limits.DURATION_OPTION.too_large)
    return round(min(value, longest))


def _maximum_milliseconds(text: str | int) -> int:
    return milliseconds(text, is_maximum=True)


def in_range(number: Any) -> Any:
    """Return a number if it is finite and fits into 64 bits, like the numbers in requests."""
    if not abs(number) < 2**64:  # written so that NaN fails too
        raise typer.BadParameter("expected a finite number below 2^64")
    return number


def whole_number(digits: str) -> int:
    """Convert decimal digits. `int` raises ValueError for thousands of them."""
    return int(in_range(int(digits.lstrip("0")[:_MAX_DIGITS] or 0)))


def duration(help: str, *names: str, default: str | bool = False, is_maximum: bool = False) -> Any:
    """Make an option for a duration, in milliseconds. `default` is how the help shows its default."""
    parser = _maximum_milliseconds if is_maximum else milliseconds
    return typer.Option(*names, parser=parser, metavar="DURATION", show_default=default, help=help)


def pairs(strings: Iterable[str]) -> dict[str, str]:
    result = {}
    for text in strings:
        key, equals, value = text.partition("=")
        if not equals or not key:
            raise typer.BadParameter(f"{text!r} is not KEY=VALUE")
        result[key] = value
    return result


def parse_fence(text: str) -> Fence:
    """Convert `NAME:TOKEN`, where the name itself may contain colons. For typer's `parser`."""
    name, colon, token = text.rpartition(":")
    if not colon or not name or not token.isascii() or not token.isdigit():
        raise typer.BadParameter(f"{text!r} is not NAME:TOKEN, a lock's name and the number from COORD_LOCK_TOKEN")
    return Fence(name, whole_number(token))


def read_bytes(value: str, limit: Limit = limits.COMMAND_INPUT) -> bytes:
    """Return the bytes of standard input for `-` and `@-`, of a file for `@PATH`, or the text."""
    try:
        if value in ("-", "@-"):
            return read_stream(sys.stdin.buffer, limit, "-")
        return read_file(Path(value[1:]), limit) if value.startswith("@") else value.encode("utf-8", "surrogateescape")
    except (OSError, ValueError) as error:
        raise _unreadable(value, error) from error


def read_text(value: str, limit: Limit = limits.COMMAND_INPUT) -> str:
    """Return the text that an argument stands for, as `read_bytes` does."""
    if value != "-" and not value.startswith("@"):
        return value
    try:
        return decode_text(read_bytes(value, limit))
    except UnicodeDecodeError as error:
        raise _unreadable(value, "it is not UTF-8; save it as UTF-8") from error


def read_document(value: str) -> str:
    """Return the text that an argument stands for, as `read_text` does, but refuse an empty file:
    it may be left from a save that failed. An empty argument is allowed."""
    text = read_text(value)
    if value and not text.strip():
        raise typer.BadParameter(f"{value.removeprefix('@')} is empty")
    return text


def _unreadable(value: str, reason: object) -> typer.BadParameter:
    shown = reason.strerror if isinstance(reason, OSError) else reason
    name = "standard input" if value in ("-", "@-") else value.removeprefix("@")
    return typer.BadParameter(f"{name} can't be read: {shown}")


def about_file(value: str) -> str:
    """Return a hint about the missing @ if an invalid argument is the name of a file."""
    with suppress(OSError, ValueError):  # such as a text that is too long for a name
        if is_file(Path(value)):
            return f" (to read the file, write @{value})"
    return ""
