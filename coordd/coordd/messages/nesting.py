"""Measures the nesting depth of JSON without parsing it. Parsers fail at different depths, so
deeply nested input is rejected first."""

import re
from itertools import accumulate

from coordd import limits

MAX_DEPTH = limits.REGISTRATION_JSON.depth
_STRING = re.compile(r'"(?:[^"\\]++|\\.?|(?!))*+"?', re.DOTALL)
"""A string, even without its closing quote."""
_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
"""Turns each bracket into the signed byte by which it changes the depth."""
_NO_BRACKETS = bytes(set(range(256)) - set(b"[{]}"))


def is_nested_deeply(text: str) -> bool:
    """Return whether a JSON text has more than `MAX_DEPTH` levels. For invalid JSON this may be
    false, because parsing will fail anyway."""
    if text.count("[") + text.count("{") <= MAX_DEPTH:
        return False
    steps = _STRING.sub("", text).encode("ascii", "ignore").translate(_STEPS, _NO_BRACKETS)
    return max(accumulate(memoryview(steps).cast("b")), default=0) > MAX_DEPTH
