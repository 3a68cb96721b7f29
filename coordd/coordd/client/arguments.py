"""Type checks for the arguments of the public API. Each error names the argument.

    port = as_int("port", port)  # ArgumentTypeError: port must be an int, not str

Each function returns the value as the type that messages carry, so use its result. Where None has
always meant the default, pass `value or DEFAULT`. No error shows a value, which may be a secret.
"""

import operator
from collections.abc import Callable, Iterable
from datetime import date, time
from decimal import Decimal
from enum import Enum
from numbers import Real
from typing import Any, TypeVar
from uuid import UUID

import msgspec

from coordd.errors import InvalidError

T = TypeVar("T")

_BINARY = (bytes, bytearray, memoryview)


class ArgumentTypeError(InvalidError, TypeError):
    """An argument has the wrong type. Nothing was sent."""


class _NotUnicodeError(InvalidError, ValueError):
    """A string has a lone surrogate. Programs may catch this as the ValueError of `str.encode`."""


def wrong_type(name: str, expected: str, value: object) -> ArgumentTypeError:
    return ArgumentTypeError(f"{name} must be {expected}, not {'None' if value is None else type(value).__name__}")


def as_str(name: str, value: object) -> str:
    """Accept a string, or a value that messages encode as one, such as a UUID or an enum member."""
    if type(value) is str:
        return value
    if isinstance(value, Enum | UUID | Decimal | date | time) and isinstance(text := msgspec.to_builtins(value), str):
        return text
    if isinstance(value, str):
        return str.__str__(value)
    raise wrong_type(name, "a str", value)


def as_bytes(name: str, value: object) -> bytes:
    """Accept bytes, or a string, which is encoded as UTF-8."""
    if type(value) is bytes:
        return value
    if isinstance(value, str):
        try:
            return value.encode()
        except UnicodeEncodeError as error:
            raise _NotUnicodeError(f"{name} can't be encoded as UTF-8: {error.reason}") from None
    if isinstance(value, _BINARY):
        return bytes(value)
    raise wrong_type(name, "str or bytes", value)


def as_int(name: str, value: Any) -> int:
    if type(value) is int:
        return value
    try:
        if not isinstance(value, bool):
            return operator.index(value.value if isinstance(value, Enum) else value)
    except TypeError:
        pass
    raise wrong_type(name, "an int", value)


def as_number(name: str, value: object) -> float:
    """Accept any real number, such as a duration in seconds. The caller checks its range."""
    if type(value) is float or type(value) is int:
        return value
    if isinstance(value, Real | Decimal):
        return float(value)
    raise wrong_type(name, "a number", value)


def as_bool(name: str, value: object) -> bool:
    """Accept a bool, an int or None. A string is refused, since "false" would be true."""
    if value is None or isinstance(value, int):
        return bool(value)
    raise wrong_type(name, "a bool", value)


def as_tuple(name: str, value: object, convert: Callable[[str, Any], T]) -> tuple[T, ...]:
    """Accept any iterable but a string, and convert its items: `as_tuple("tags", tags, as_str)`."""
    if isinstance(value, (str, *_BINARY)) or not isinstance(value, Iterable):
        raise wrong_type(name, "a list or tuple", value)
    return tuple(convert(f"{name}[{position}]", item) for position, item in enumerate(value))


def as_str_dict(name: str, value: Any) -> dict[str, str]:
    """Accept a mapping of strings to strings, or a list of such pairs."""
    try:
        items = dict(value).items()
    except (TypeError, ValueError):
        raise wrong_type(name, "a dict", value) from None
    return {as_str(f"each key of {name}", key): as_str(f"{name}[{key!r}]", item) for key, item in items}


def as_instance(name: str, value: object, kind: type[T]) -> T:
    if isinstance(value, kind):
        return value
    raise wrong_type(name, f"{'an' if kind.__name__[0] in 'AEIOU' else 'a'} {kind.__name__}", value)


def as_callable(name: str, value: T) -> T:
    if callable(value):
        return value
    raise wrong_type(name, "callable", value)


def optional(convert: Callable[[str, Any], T], name: str, value: object) -> T | None:
    """Accept None, or what `convert` accepts: `optional(as_number, "wait", wait)`."""
    return None if value is None else convert(name, value)
