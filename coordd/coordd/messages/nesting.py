"""Measures the nesting depth of JSON without parsing it. Parsers fail at different depths, so
deeply nested input is rejected first."""

import re

MAX_DEPTH = 64
_MARK = re.compile(r'"(?:[^"\\]++|\\.?|(?!))*+"?|[\[{]|[\]}]', re.DOTALL)
"""A string, even without its closing quote, or a bracket."""


def is_nested_deeply(text: str) -> bool:
    """Return whether a JSON text has more than `MAX_DEPTH` levels. For invalid JSON this may be
    false, because parsing will fail anyway."""
    if text.count("[") + text.count("{") <= MAX_DEPTH:
        return False
    depth = 0
    for match in _MARK.finditer(text):
        depth += {"[": 1, "{": 1, "]": -1, "}": -1}.get(match[0], 0)
        if depth > MAX_DEPTH:
            return True
    return False
