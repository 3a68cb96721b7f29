"""The nesting limit for JSON strings in commands. Parsers fail at different depths, so deeply
nested input is rejected first."""

from coordd import limits
from coordd.limits.nesting import is_json_deeper

MAX_DEPTH = limits.REGISTRATION_JSON.depth


def is_nested_deeply(text: str) -> bool:
    return is_json_deeper(text, MAX_DEPTH)
