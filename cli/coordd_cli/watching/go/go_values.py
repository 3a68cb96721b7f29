"""Write values like Go programs: in the text of a template, by the verbs of `printf`, and as JSON.

Text may contain bytes that are not UTF-8. Python keeps them as surrogates, and `to_bytes` turns
them back into bytes.
"""

import json
import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import datetime
from decimal import Decimal
from functools import partial
from itertools import pairwise
from typing import Any

from coordd import limits
from coordd.limits.nesting import check_json
from coordd_cli.watching.template_limits import CONTAINERS, require_printable, require_size


class GoStruct(dict[str, Any]):
    """A Go structure. It has all its fields, so a missing one is an error."""


class ServiceStruct(GoStruct):
    """A service. An empty `Ports` is omitted when the structure is printed, but can still be read."""


class Strings(dict[str, str]):
    """A Go map of strings. A missing key has the value ""."""


class HealthChecks(list[GoStruct]):
    """The checks of an instance: a Go slice with the method `AggregatedStatus`."""

    def __init__(self, checks: Iterable[GoStruct], aggregated_status: str) -> None:
        super().__init__(checks)
        self.aggregated_status = aggregated_status


class JsonNumber(int):
    """A whole number from JSON. Go programs treat it as a float, which matters when it is divided."""


def from_json(text: str, whole: Callable[[str], int] = JsonNumber) -> Any:
    """Parse JSON. Raises: ValueError."""
    check_json(text, limits.TEMPLATE_VALUE)
    return json.loads(text, parse_int=whole)


def to_text(content: bytes) -> str:
    return content.decode(errors="surrogateescape")


def to_bytes(text: str) -> bytes:
    return text.encode(errors="surrogateescape")


def sorted_by_key(entries: Iterable[Any]) -> list[Any]:
    """Sort the keys or items of a map, as Go does when it visits them. Raises: ValueError."""
    listed = list(entries)  # a value that is no collection keeps its own TypeError
    try:
        return sorted(listed)
    except TypeError:
        raise ValueError("a map has keys of different types, which can't be sorted") from None


def shown(value: Any) -> str:
    """Return a value as Go's `print` writes it. Raises: LimitError, ValueError."""
    if isinstance(value, CONTAINERS):
        require_printable(value)
    return _shown(value)


def _shown(value: Any) -> str:
    match value:
        case str():
            return value
        case None:
            return "<nil>"
        case bool():
            return "true" if value else "false"
        case float():
            return _float(value)
        case Mapping():
            return f"map[{' '.join(f'{_shown(key)}:{_shown(item)}' for key, item in sorted_by_key(value.items()))}]"
        case list() | tuple() | range():
            return f"[{' '.join(map(_shown, value))}]"
    return str(value)


def _float(value: float) -> str:
    """Return the shortest form that round-trips, with an exponent from one million up."""
    if not math.isfinite(value):
        return "NaN" if math.isnan(value) else f"{value:+f}".replace("inf", "Inf")
    digits, _, exponent = f"{Decimal(repr(value)).normalize():e}".partition("e")
    if value and not -5 < int(exponent) < 6:
        return f"{digits}e{int(exponent):+03d}"
    return repr(value).removesuffix(".0")


def printed(*values: Any) -> str:
    """Join values like Go's `print`: with a space between two values if neither is a string."""
    text = "".join(map(shown, values[:1]))
    for before, value in pairwise(values):
        text += shown(value) if isinstance(before, str) or isinstance(value, str) else f" {shown(value)}"
    return text


# --- printf ---------------------------------------------------------------------------------------------------------------

_VERB = re.compile(r"%([-+ #0]*)(?:\[(\d+)\])?(\*|\d*)(?:\.(\*|\d*))?(?:\[(\d+)\])?(.?)", re.DOTALL)
_LISTS = (list, tuple, range)
_QUOTED = {
    "\a": r"\a",
    "\b": r"\b",
    "\f": r"\f",
    "\n": r"\n",
    "\r": r"\r",
    "\t": r"\t",
    "\v": r"\v",
    "\\": r"\\",
    '"': r"\"",
}


def format_values(form: str, *values: Any) -> str:
    """Format values like Go's `printf`. Raises: ValueError in cases where Go would write a note
    such as `%!d(string=a)` into the text."""
    at = size = 0

    def take() -> Any:
        nonlocal at
        at += 1
        if at > len(values):
            raise ValueError(f"printf has no value for verb {at} of {form!r}")
        return values[at - 1]

    def expand(match: re.Match[str]) -> str:
        nonlocal at, size
        flags, first, width, precision, second, verb = match.groups()
        if verb == "%":
            return "%"
        at = int(first or second or at + 1) - 1
        wide = int(take() if width == "*" else width or 0)
        exact = None if precision is None else int(take() if precision == "*" else precision or 0)
        if wide < 0:
            flags, wide = flags + "-", -wide
        if max(wide, exact or 0) > limits.TEMPLATE_WIDTH.size:
            raise ValueError(f"{match[0][:40]} is too wide: {limits.TEMPLATE_WIDTH.too_large}")
        if not isinstance(value := take(), _LISTS):
            text = _padded(value, verb, flags, wide, exact, match[0])
            require_size(size := size + len(text))
            return text
        require_printable(value)
        parts = []
        for part in _formatted(value, verb, flags, wide, exact, match[0]):
            require_size(size := size + len(part))
            parts.append(part)
        return "".join(parts)

    return _VERB.sub(expand, form)


def _formatted(value: Any, verb: str, flags: str, width: int, precision: int | None, written: str) -> Iterator[str]:
    """Yield the parts of the text. The verb applies to each item of a list."""
    if not isinstance(value, _LISTS) or verb == "T":
        yield _padded(value, verb, flags, width, precision, written)
        return
    for number, item in enumerate(value):
        yield " " if number else "["
        yield from _formatted(item, verb, flags, width, precision, written)
    yield "]" if value else "[]"


def _padded(value: Any, verb: str, flags: str, width: int, precision: int | None, written: str) -> str:
    text = _by_verb(value, verb, flags, precision)
    if text is None:
        raise ValueError(f"{written} can't show {shown(value)[:40]}")
    is_padded_with_zeros = (
        "0" in flags and isinstance(value, int | float) and text[-1:].isalnum() and "n" not in text.lower()
    )
    if "-" in flags or not is_padded_with_zeros:
        return text.ljust(width) if "-" in flags else text.rjust(width)
    return text.zfill(width)


def _by_verb(value: Any, verb: str, flags: str, precision: int | None) -> str | None:
    """Format one value, or return None if the verb does not fit it."""
    plus = next((sign for sign in "+ " if sign in flags), "")
    if verb == "v" and (not isinstance(value, float) or precision is None):
        verb = "q" if "#" in flags and isinstance(value, str) else "s"
    match value, verb:
        case str(), "s":
            return value[:precision]
        case str(), "q":
            return quoted(value)
        case str(), "x" | "X":
            return _in_hex(value, verb, flags)
        case bool(), "t" | "s":
            return shown(value)
        case int(), "d" | "b" | "x" | "X" | "o" if not isinstance(value, bool):
            return ("-" if value < 0 else plus) + _in_base(abs(value), verb, flags, precision)
        case int(), "c" | "q" | "U" if not isinstance(value, bool):
            sign = chr(value) if 0 <= value <= 0x10FFFF else "\ufffd"
            return {"c": sign, "q": f"'{quoted(sign)[1:-1]}'", "U": f"U+{value & 0xFFFFFFFFFFFFFFFF:04X}"}[verb]
        case float(), "d" if value.is_integer():
            return _by_verb(int(value), verb, flags, precision)
        case int() | float(), "e" | "E" | "f" | "F" | "g" | "G" | "v" if not isinstance(value, bool):
            return _as_float(value, verb, plus, precision)
        case int() | float(), "s":
            return (plus if value >= 0 else "") + shown(value)
        case _, "s":
            return shown(value)
    return None


def _in_hex(text: str, verb: str, flags: str) -> str:
    digits = to_bytes(text).hex(*(" " if " " in flags else ()))
    return ("0x" if "#" in flags else "") + (digits.upper() if verb == "X" else digits)


def _in_base(magnitude: int, verb: str, flags: str, precision: int | None) -> str:
    prefix = {"x": "0x", "X": "0X", "o": "0", "b": "0b"}.get(verb, "") if "#" in flags else ""
    return prefix + f"{magnitude:{verb}}".rjust(precision or 0, "0")


def _as_float(value: float, verb: str, plus: str, precision: int | None) -> str:
    if verb in "gGv" and precision is None:
        text = _float(float(value))
        return (plus if value >= 0 else "") + (text.upper() if verb == "G" else text)
    point = "" if precision is None else f".{precision}"
    return f"{value:{plus}{point}{'g' if verb == 'v' else verb}}"


def translated(text: str, escape: Callable[[str], str]) -> str:
    """Replace each character, without an object for each of them."""
    return text.translate({ord(sign): escape(sign) for sign in set(text)})


def quoted(text: str) -> str:
    return f'"{translated(text, _quoted)}"'


def _quoted(sign: str) -> str:
    code = ord(sign)
    if sign in _QUOTED or sign.isprintable():
        return _QUOTED.get(sign, sign)
    if code < 128 or 0xDC80 <= code < 0xDD00:
        return f"\\x{code & 255:02x}"
    return f"\\u{code:04x}" if code < 0x10000 else f"\\U{code:08x}"


# --- JSON -----------------------------------------------------------------------------------------------------------------

_JSON = {"\n": r"\n", "\r": r"\r", "\t": r"\t", "\\": r"\\", '"': r"\""}
_ESCAPED = re.compile('[\0-\x1f"\\\\\u2028\u2029\ud800-\udfff]')
_ESCAPED_IN_PAGES = re.compile('[\0-\x1f"\\\\\u2028\u2029\ud800-\udfff<>&]')


def to_json(value: Any, *, pretty: bool = False, in_pages: bool = True) -> str:
    """Return a value as JSON. `in_pages` escapes `<`, `>` and `&` for a web page."""
    require_printable((value,))
    escaped = _ESCAPED_IN_PAGES if in_pages else _ESCAPED
    return "".join(_json(value, escaped, "\n" if pretty else ""))


def _json(value: Any, escaped: re.Pattern[str], line: str) -> Iterator[str]:
    """Yield the parts of the JSON text. `line` is a line break with the indent, or "" for one
    line."""
    inner, colon = line and line + "  ", ": " if line else ":"
    match value:
        case None:
            yield "null"
        case str():
            yield f'"{translated(value, partial(escaped.sub, _json_escape)) if escaped.search(value) else value}"'
        case float() if math.isfinite(value):
            yield _json_float(value)
        case bool() | int():
            yield shown(value)
        case Mapping():
            items = value.items() if isinstance(value, GoStruct) else sorted_by_key(value.items())
            for number, (key, item) in enumerate(items):
                yield ("," if number else "{") + inner
                yield from _json(shown(key), escaped, "")
                yield colon
                yield from _json(item, escaped, inner)
            yield line + "}" if value else "{}"
        case list() | tuple() | range():
            for number, item in enumerate(value):
                yield ("," if number else "[") + inner
                yield from _json(item, escaped, inner)
            yield line + "]" if value else "[]"
        case _:
            raise ValueError(f"{shown(value)[:40]} can't be written as JSON")


def _json_float(value: float) -> str:
    if value and not 1e-6 <= abs(value) < 1e21:
        digits, _, exponent = _float(value).partition("e")
        return f"{digits}e{exponent[0]}{exponent[1:].lstrip('0')}"
    return f"{Decimal(repr(value)):f}".removesuffix(".0")


def _json_escape(match: re.Match[str]) -> str:
    code = ord(match[0])
    return _JSON.get(match[0]) or f"\\u{0xFFFD if 0xD800 <= code < 0xE000 else code:04x}"


_PARTS: Mapping[str, str] = {
    "2006": "%Y",
    "06": "%y",
    "January": "%B",
    "Jan": "%b",
    "01": "%m",
    "1": "%-m",
    "Monday": "%A",
    "Mon": "%a",
    "002": "%j",
    "02": "%d",
    "_2": "%e",
    "2": "%-d",
    "15": "%H",
    "03": "%I",
    "3": "%-I",
    "04": "%M",
    "4": "%-M",
    "05": "%S",
    "5": "%-S",
    "PM": "%p",
    "pm": "%p",
    "MST": "UTC",
}
_PART = re.compile(
    r"January|Jan(?![a-z])|Monday|Mon(?![a-z])|MST|2006|(?P<zone>Z07(?::00:00|0000|:00|00)?)|(?P<offset>-07(?::00:00|0000|:00|00)?)"
    r"|__2|002|0[1-6]|15|_2(?!006)|[1-5]|PM|pm|[.,](?:0+|9+)(?!\d)"
)


def go_time(layout: str, moment: datetime) -> str:
    """Format a time, which must be in UTC, like Go programs. A layout shows how January 2nd 2006,
    15:04:05 would be written: `2006-01-02` gives a text such as 2026-12-22."""

    def shown(match: re.Match[str]) -> str:
        part = match[0]
        if match["zone"]:
            return "Z"
        if match["offset"]:
            return "+" + part[1:].replace("7", "0")
        if part == "__2":
            return f"{moment:%j}".lstrip("0").rjust(3)
        if part[0] in ".,":
            digits = f"{moment.microsecond:06}".ljust(len(part), "0")[: len(part) - 1]
            digits = digits if part[1] == "0" else digits.rstrip("0")
            return part[0] + digits if digits else ""
        text = moment.strftime(_PARTS[part])
        return text.lower() if part == "pm" else text

    return _PART.sub(shown, layout)
