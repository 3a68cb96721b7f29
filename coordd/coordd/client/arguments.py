"""Type checks for the arguments of the public API. Each error names the argument.

    port = as_int("port", port)  # ArgumentTypeError: port must be an int, not str

Each function returns the value as the type that messages carry, so use its result. Where None has
always meant the default, pass `value or DEFAULT`. A type error shows no value, which may be a secret.
"""

import inspect
import operator
from collections.abc import Callable, Iterable
from datetime import date, time
from decimal import Decimal
from enum import Enum
from numbers import Real
from pathlib import PurePath
from typing import Any, SupportsIndex, cast
from uuid import UUID

import msgspec

from coordd import limits
from coordd.errors import InvalidError
from coordd.messages.command import Fence
from coordd.messages.decoders import LazyDecoder
from coordd.messages.entry import UNREADABLE

_BINARY = (bytes, bytearray, memoryview)
_NUMBERS = (int, float, Real, Decimal)
_MAX_S = 1e10
_FALSE = frozenset(("0", "f", "false", "n", "no", "none", "off"))
_encoder = msgspec.msgpack.Encoder()


class ArgumentTypeError(InvalidError, TypeError):
    """An argument has the wrong type. Nothing was sent."""


class NotRunError(ArgumentTypeError):
    """A function of the caller has returned its work instead of doing it."""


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


def as_name(name: str, value: object) -> str:
    """Accept the name of a lock, from which keys are derived. A member of a `(str, Enum)` is formatted
    as "Class.MEMBER" in those keys, and processes of all versions must use the same ones."""
    return value if isinstance(value, str) and isinstance(value, Enum) else as_str(name, value)


def as_formatted_name(name: str, value: object) -> str:
    """Accept a name that is only formatted into keys. It may also be a number or a path."""
    return f"{value}" if type(value) is int or isinstance(value, PurePath) else as_name(name, value)


def as_label(value: object) -> str:
    """Return the text of any value that only describes or distinguishes a caller. A false value is ""."""
    try:
        return as_str("label", value or "")
    except ArgumentTypeError:
        text = value.decode(errors="backslashreplace") if isinstance(value, bytes) else str(value)
        return text[: limits.LOCK_PURPOSE.size]


def as_bytes(name: str, value: object) -> bytes:
    """Accept bytes, or a string, which is encoded as UTF-8. The escapes in `KvCache.values` become
    their original bytes."""
    if type(value) is bytes:
        return value
    if isinstance(value, str):
        try:
            return value.encode(errors="surrogateescape")
        except UnicodeEncodeError as error:
            raise InvalidError(f"{name} has a lone surrogate at position {error.start}: pass bytes instead") from None
    if isinstance(value, _BINARY):
        return bytes(value)
    raise wrong_type(name, "str or bytes", value)


def as_int(name: str, value: Any) -> int:
    """Accept a whole number, but not a bool."""
    if type(value) is int:
        return value
    number = value.value if isinstance(value, Enum) else value
    if isinstance(number, float) and number.is_integer():
        return int(number)
    if isinstance(number, SupportsIndex) and not isinstance(number, bool):
        return operator.index(number)
    raise wrong_type(name, "an int", value)


def as_count(name: str, value: object) -> int:
    """Accept a whole number of any numeric type, even a bool."""
    return as_int(name, float(value) if isinstance(value, _NUMBERS) and type(value) is not int else value)


def as_number(name: str, value: object) -> float:
    """Accept any real number, such as a duration in seconds. The caller checks its range."""
    if type(value) is float or type(value) is int:
        return value
    if isinstance(value, _NUMBERS):
        return float(value)
    raise wrong_type(name, "a number", value)


def as_seconds(name: str, value: object) -> float:
    """Accept a finite duration. Raises: InvalidError for other numbers."""
    if type(value) is float and -_MAX_S <= value <= _MAX_S:
        return value
    if not isinstance(value, _NUMBERS):
        raise wrong_type(name, "a number of seconds", value)
    if not abs(seconds := as_number(name, value)) <= _MAX_S:
        raise InvalidError(f"{name} must be a finite number of seconds, not {seconds!r}")
    return seconds


def as_choice[T](name: str, value: T, choices: tuple[T, ...]) -> T:
    """Accept one of these strings. Raises: InvalidError for another string."""
    if type(value) is str and value in choices:
        return value
    text = as_str(name, value)
    if text not in choices:
        raise InvalidError(f"{name} must be one of {', '.join(map(repr, choices))}, not {text[:32]!r}")
    return cast(T, text)


def as_bool(name: str, value: object) -> bool:
    """Accept any value by its truth, except a string such as "false", which would be true."""
    text = value.decode("latin-1") if isinstance(value, bytes) else value
    if isinstance(text, str) and text.strip().lower() in _FALSE:
        raise wrong_type(name, "a bool", value)
    return bool(value)


def as_tuple[T](name: str, value: object, convert: Callable[[str, Any], T]) -> tuple[T, ...]:
    """Accept any iterable but a string that would be split, and convert its items:
    `as_tuple("tags", tags, as_str)`."""
    if (isinstance(value, (str, *_BINARY)) and len(value) > 1) or not isinstance(value, Iterable):
        raise wrong_type(name, "a list or tuple", value)
    return tuple(convert(f"{name}[{position}]", item) for position, item in enumerate(value))


def as_str_dict(name: str, value: Any) -> dict[str, str]:
    """Accept a mapping of strings to strings, or a list of such pairs."""
    try:
        items = dict(value).items()
    except TypeError, ValueError:
        raise wrong_type(name, "a dict", value) from None
    return {as_str(f"each key of {name}", key): as_str(f"{name}[{key!r}]", item) for key, item in items}


def as_instance[T](name: str, value: object, kind: type[T]) -> T:
    if isinstance(value, kind):
        return value
    raise wrong_type(name, f"{'an' if kind.__name__[0] in 'AEIOU' else 'a'} {kind.__name__}", value)


def as_callable[T](name: str, value: T) -> T:
    if callable(value):
        return value
    raise wrong_type(name, "callable", value)


def as_function[T](name: str, value: T) -> T:
    """Accept a callback whose result nobody awaits. A coroutine function would never run."""
    if inspect.iscoroutinefunction(value):
        raise ArgumentTypeError(f"{name} must be a plain function, not a coroutine function")
    return as_callable(name, value)


def require_run(name: str, result: object) -> None:
    """Raise NotRunError if a function has returned a coroutine or a generator, whose body has not run."""
    if inspect.iscoroutine(result):
        result.close()  # or Python warns that it was never awaited
        raise NotRunError(f"{name} returned a coroutine, which has not run: await it in a function for asyncio")
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise NotRunError(f"{name} returned a generator, which has not run: remove `yield`, or iterate over it")


def as_fence(name: str, value: object) -> Fence:
    """Accept a Fence, or its fields as a pair. A token from the environment is still a string."""
    match value:
        case Fence(lock, token) | (lock, token):
            return Fence(as_str(f"{name}.lock", lock), as_int(f"{name}.token", token))
    raise wrong_type(name, "a Fence", value)


def require_decodable(name: str, value: object, decoder: LazyDecoder[Any]) -> None:
    """Check a message that the caller has built, whose constructor checks no types."""
    try:
        decoder.decode(_encoder.encode(value))
    except (OverflowError, UnicodeEncodeError) as error:
        raise InvalidError(f"{name} contains a number or string that can't be encoded: {error}") from error
    except (*UNREADABLE, TypeError) as error:
        raise ArgumentTypeError(f"invalid {_wrong_field(name, value) or f'{name}: {error}'}") from error


def _wrong_field(path: str, value: object) -> str:
    """Return the path and the error of the innermost field that can't be decoded, or ""."""
    if isinstance(value, tuple | list):
        return next(filter(None, (_wrong_field(f"{path}[{number}]", item) for number, item in enumerate(value))), "")
    for field in msgspec.structs.fields(value) if isinstance(value, msgspec.Struct) else ():
        item, inner = getattr(value, field.name), f"{path}.{field.name}"
        try:
            msgspec.msgpack.decode(_encoder.encode(item), type=field.type)
        except (*UNREADABLE, TypeError) as error:
            return _wrong_field(inner, item) or f"{inner}: {error}"
    return ""


def optional[T](convert: Callable[[str, Any], T], name: str, value: object) -> T | None:
    """Accept None, or what `convert` accepts: `optional(as_number, "wait", wait)`."""
    return None if value is None else convert(name, value)
