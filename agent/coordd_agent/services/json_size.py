"""Measures JSON before it is converted. A short document can hold millions of values."""

import re
from itertools import islice
from typing import Any

_UP_TO_VALUE = re.compile(rb'(?:[^",\[{]++|"(?:[^"\\]++|\\.?)*+"?)*+([,\[{]|\Z)', re.DOTALL)
"""Matches up to the next character that precedes a value, or to the end. It skips strings, even an
unterminated one."""


def has_more_values(text: bytes, maximum: int) -> bool:
    """Return whether a text has more lists, objects and commas than this, without parsing it."""
    if len(text) <= maximum or sum(map(text.count, (b",", b"[", b"{"))) <= maximum:
        return False
    match = next(islice(_UP_TO_VALUE.finditer(text), maximum, None), None)
    return match is not None and bool(match[1])


def is_deeper(document: Any, maximum: int) -> bool:
    """Return whether a parsed document has more levels of lists and objects than this."""
    level = [document]
    for _ in range(maximum + 1):
        containers = [value for value in level if type(value) in (list, dict)]
        if not containers:
            return False
        level = [item for value in containers for item in (value if type(value) is list else value.values())]
    return True
