"""Convert the words of options and arguments: durations, KEY=VALUE pairs, and values from files."""

import math
import re
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import typer

from coordd import limits
from coordd.limits.limit import Limit
from coordd.limits.reader import read_file, read_stream
from coordd.processes.file_access import is_file
from coordd.settings.config import EncodingError, decode_text

if TYPE_CHECKING:
    from coordd.messages.command import Fence

_UNITS = {"ms": 1, "s": 1000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
_NUMBER = r"\d+(?:\.\d+)?"
_PART = rf"({_NUMBER})({'|'.join(_UNITS)})"
_MAX_DIGITS = len(str(2**64)) + 1


def _parse_duration(text: str) -> float:
    """Return the milliseconds of `500ms`, `1.5m`, `7d`, `1d12h`, or of a number of seconds."""
    if re.fullmatch(_NUMBER, text.strip()):
        return float(text.strip()) * _UNITS["s"]
    if not re.fullmatch(f"(?:{_PART})+", text.strip()):
        raise typer.BadParameter(f"{text!r} is not a valid duration; expected for example 500ms, 10s, 5m, 1h30m or 7d")
    return sum(float(number) * _UNITS[unit] for number, unit in re.findall(_PART, text))


def milliseconds(text: str | int, *, is_maximum: bool = False) -> int:
    """Convert a duration. typer's `parser` gets the default, too.
    A maximum beyond the limit means "forever", and becomes the limit."""
    if isinstance(text, int):
        return text
    value = _parse_duration(text)
    longest = limits.DURATION_OPTION.size * _UNITS["d"]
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


def duration_in(unit: str, help: str, *names: str, minimum: float = 0, maximum: float = math.inf) -> Any:
    """Make an option for a duration whose value, bounds and plain numbers are in `unit`, such as "h"."""

    def in_unit(text: str | float) -> float:
        try:
            value = float(text)
        except ValueError:
            value = milliseconds(str(text)) / _UNITS[unit]
        if not minimum <= in_range(value) <= maximum:
            upper = "or more" if maximum == math.inf else f"to {maximum:g}{unit}"
            raise typer.BadParameter(f"{text!r} is out of range; expected {minimum:g}{unit} {upper}")
        return value

    return typer.Option(*names, parser=in_unit, metavar="DURATION", help=help)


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
    from coordd.messages.command import Fence  # `coordctl --help` needs no messages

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
    except EncodingError as error:
        raise _unreadable(value, error) from error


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
