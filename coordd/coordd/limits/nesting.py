"""Checks the nesting of documents against a limit.

JSON and TOML are scanned before they are parsed: the depth at which their parsers fail depends on
the version of Python, and `tomllib` needs quadratic memory for a dotted key. The parsers that are
written here call `check_depth` as they descend. The top level of a document is level 1.
"""

import re
from itertools import accumulate

from coordd import limits
from coordd.limits.limit import Limit

_JSON_STRING = re.compile(rb'"[^"]*"?')
"""A string without escapes, even without its closing quote."""
_JSON_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
"""Turns each bracket into the signed byte by which it changes the depth."""
_NO_STRUCTURE = bytes(set(range(256)) - set(b'[{]}"'))
_TOML_LEXEME = r"""(?sx)
      "{3} (?: [^"\\]++ | \\.? | "(?!""))*+ "{0,5} | '{3} .*? (?: '{3,5} | \Z )
    | " (?: [^"\\\n]++ | \\.?)*+ "? | ' [^'\n]*+ '? | \# [^\n]*+
    | \w++ | [][{}=,.\n]
    """
_NUMBER_BOUND = 10**limits.NUMBER.size


class LimitError(ValueError):
    """Input exceeds a limit. The message names the limit, and the caller adds the file."""


def check_depth(depth: int, limit: Limit) -> None:
    if depth > limit.depth:
        raise LimitError(limit.too_deep)


def check_number(number: int) -> None:
    if abs(number) >= _NUMBER_BOUND:
        raise LimitError(limits.NUMBER.too_large)


def is_json_deeper(text: str, levels: int) -> bool:
    """Return whether JSON has more levels. For invalid JSON this may be false, because parsing
    will fail anyway."""
    if text.count("[") + text.count("{") <= levels:
        return False
    unescaped = text.encode("ascii", "replace").replace(b"\\\\", b"").replace(b'\\"', b"")
    # Dropping adjacent quotes leaves the pattern only the strings that have brackets.
    steps = _JSON_STRING.sub(b"", unescaped.translate(_JSON_STEPS, _NO_STRUCTURE).replace(b'""', b""))
    return max(accumulate(memoryview(steps).cast("b")), default=0) > levels


def check_json(text: str | bytes, limit: Limit) -> None:
    if is_json_deeper(text if isinstance(text, str) else text.decode("latin-1"), limit.depth):
        raise LimitError(limit.too_deep)


def check_toml(text: str, limit: Limit) -> None:
    """Check arrays, inline tables, dotted keys and table headers, and the length of numbers."""
    table = depth = 1
    opened: list[tuple[str, int]] = []  # each open bracket, with the depth inside it
    in_key = True
    for match in re.finditer(_TOML_LEXEME, text):
        lexeme = match[0]
        if lexeme == "." and in_key:
            depth += 1
        elif lexeme == "=":
            in_key = False
        elif lexeme == "[" and in_key and not opened:
            depth = 2
        elif lexeme in ("[", "{"):
            depth, in_key = depth + 1, lexeme == "{"
            opened.append((lexeme, depth))
        elif lexeme in ("]", "}") and opened:
            depth, in_key = opened.pop()[1] - 1, False
        elif lexeme == "]":
            table = depth
        elif lexeme == "," and opened:
            depth, in_key = opened[-1][1], opened[-1][0] == "{"
        elif lexeme == "\n" and not opened:
            depth, in_key = table, True
        elif not in_key and lexeme[0].isdigit() and len(lexeme) > limits.NUMBER.size:
            raise LimitError(limits.NUMBER.too_large)
        check_depth(depth, limit)
