"""Converts messages to JSON and back, in the form of etcd's gateway.

64-bit numbers are written as text, bytes in base64, and enums by name. Fields with their default
value are left out. In requests, field names may also be in camel case, and numbers and enums may be
numbers.
"""

import base64
import binascii
import json
import re
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import cache
from typing import Any, TypeAlias

from coordd import limits
from coordd_agent.access.budget import SLICE_BYTES
from coordd_agent.etcd.connection.wire import Message, message_class
from coordd_agent.etcd.protocol import ENUMS, MESSAGES, Field, fields_of
from coordd_agent.services.json_size import has_more_values

Json: TypeAlias = Any

MAX_ITEMS, MAX_MESSAGES = limits.ETCD_JSON_ITEMS.size, limits.ETCD_JSON_OBJECTS.size
"""Maximum list items in one request, and maximum requests in one body. A transaction may have 1,024
operations."""
MAX_DEPTH = limits.ETCD_JSON_ITEMS.depth
_ITEM_BYTES = 256
"""What converting a message costs apart from its size, in the bytes of `LoopBudget`."""
_BOUNDS = {"int64": (-(1 << 63), 1 << 63), "uint64": (0, 1 << 64), "uint32": (0, 1 << 32)}
_SPACE = re.compile(r"\s*")
_SURROGATE = re.compile("[\ud800-\udfff]")
"""Matches an unpaired surrogate, which is valid in JSON but not in Unicode."""
_decoder = json.JSONDecoder()


class JsonFormError(ValueError):
    """A malformed request. The message names the field."""


def to_json(message: Message) -> dict[str, Json]:
    encoders = _encoders(message.DESCRIPTOR.name)
    return {field.name: encoders[field.name](value) for field, value in message.ListFields()}


async def to_json_async(message: Message, pause: Callable[[], Awaitable[None]]) -> Json:
    """Like `to_json`, but await `pause` before each slice. Thousands of keys take a second."""
    left = 0

    async def convert(message: Message) -> Json:
        nonlocal left
        if left <= 0:
            await pause()
            left = SLICE_BYTES
        left -= _ITEM_BYTES
        encoders, converted = _encoders(message.DESCRIPTOR.name), dict[str, Json]()
        for field, value in message.ListFields():
            if field.message_type is None:
                converted[field.name] = encoders[field.name](value)
                left -= len(value) if isinstance(value, bytes) else 0
            elif isinstance(value, Sequence):
                converted[field.name] = [await convert(item) for item in value]
            else:
                converted[field.name] = await convert(value)
        return converted

    return await convert(message)


def read_one(kind: str, text: bytes) -> Message:
    """Return the request in a body. As in etcd, anything after the first JSON value is ignored.
    Raises: JsonFormError."""
    return next(read_all(kind, text), None) or message_class(kind)()


def read_all(kind: str, text: bytes) -> Iterator[Message]:
    """Return one message for each JSON value. Raises: JsonFormError, after the valid ones."""
    if text.count(b"{") > MAX_MESSAGES:
        raise JsonFormError(f"the request has more than {MAX_MESSAGES} messages")
    if has_more_values(text, limits.ETCD_JSON_VALUES.size):
        raise JsonFormError(limits.ETCD_JSON_VALUES.too_large)
    try:
        body = text.decode()
    except UnicodeDecodeError as error:
        raise JsonFormError(f"the request is not valid UTF-8: {error}") from error
    position, count = _skip_whitespace(body, 0), 0
    while position < len(body):
        if (count := count + 1) > MAX_MESSAGES:  # `null` is a message too
            raise JsonFormError(f"the request has more than {MAX_MESSAGES} messages")
        try:
            value, position = _decoder.raw_decode(body, position)
        except (ValueError, RecursionError) as error:
            raise JsonFormError(f"the request is not valid JSON: {error}") from error
        yield _RequestDecoder().message(kind, value, "the request")
        position = _skip_whitespace(body, position)


def _skip_whitespace(text: str, position: int) -> int:
    whitespace = _SPACE.match(text, position)
    return whitespace.end() if whitespace else position


@cache
def _encoders(message: str) -> dict[str, Callable[[Any], Json]]:
    return {
        field.name: _list_encoder(_encoder(field.type)) if field.is_list else _encoder(field.type)
        for field in fields_of(message)
    }


def _list_encoder(encode: Callable[[Any], Json]) -> Callable[[Any], Json]:
    return lambda values: [encode(value) for value in values]


def _encoder(kind: str) -> Callable[[Any], Json]:
    if kind in MESSAGES:
        return to_json
    if kind in ENUMS:
        names = ENUMS[kind]
        return lambda number: names[number] if 0 <= number < len(names) else number
    if kind == "bytes":
        return lambda value: base64.b64encode(value).decode()
    return str if kind in ("int64", "uint64") else lambda value: value


@cache
def _fields(message: str) -> dict[str, Field]:
    """Return the fields of a message, each under both of its names."""
    fields = fields_of(message)
    return {_camel(field.name): field for field in fields} | {field.name: field for field in fields}


def _camel(name: str) -> str:
    return re.sub(r"_(\w)", lambda letter: letter[1].upper(), name)


class _RequestDecoder:
    """Converts one request from JSON. Items and depth are limited, as short JSON can become many
    messages."""

    def __init__(self) -> None:
        self._items = 0
        self._depth = 0

    def message(self, kind: str, value: Json, path: str) -> Message:
        """Convert a JSON object. `path` identifies it in errors. Raises: JsonFormError."""
        if value is None:
            return message_class(kind)()
        if not isinstance(value, dict):
            raise JsonFormError(f"{path} must be an object")
        self._depth += 1
        if self._depth > MAX_DEPTH:
            raise JsonFormError(f"{path} is nested more than {MAX_DEPTH} messages deep")
        fields, arguments = _fields(kind), dict[str, Any]()
        for name, content in value.items():
            field = fields.get(name)
            if field is None or content is None:
                continue  # as etcd does
            if not field.is_list:
                arguments[field.name] = self._value(field.type, content, name)
            elif isinstance(content, list):
                self._items += len(content)
                if self._items > MAX_ITEMS:
                    raise JsonFormError(f"the lists of the request have more than {MAX_ITEMS} items")
                arguments[field.name] = [self._value(field.type, item, name) for item in content]
            else:
                raise JsonFormError(f"{name} must be a list")
        self._depth -= 1
        return message_class(kind)(**arguments)

    def _value(self, kind: str, value: Json, name: str) -> Any:
        return self.message(kind, value, name) if kind in MESSAGES else _scalar(kind, value, name)


def _scalar(kind: str, value: Json, name: str) -> Any:
    """Convert a value that is not a message. Raises: JsonFormError."""
    if kind in ENUMS:
        return _enum(kind, value, name)
    if kind in _BOUNDS:
        return _number(kind, value, name)
    if kind == "bool" and not isinstance(value, bool):
        raise JsonFormError(f"{name} must be true or false")
    if kind in ("string", "bytes") and not isinstance(value, str):
        raise JsonFormError(f"{name} must be a string")
    if kind == "string" and _SURROGATE.search(value):
        raise JsonFormError(f"{name} has an unpaired surrogate")
    return _bytes(value, name) if kind == "bytes" else value


def _enum(kind: str, value: Json, name: str) -> int:
    names = ENUMS[kind]
    if isinstance(value, int) and not isinstance(value, bool) and abs(value) < 1 << 31:
        return value
    if value not in names:
        raise JsonFormError(f"{name} must be one of {', '.join(names)}")
    return names.index(value)


def _number(kind: str, value: Json, name: str) -> int:
    if isinstance(value, str) and re.fullmatch(r"-?[0-9]{1,20}", value):
        value = int(value)
    low, high = _BOUNDS[kind]
    if not isinstance(value, int) or isinstance(value, bool) or not low <= value < high:
        raise JsonFormError(f"{name} must be a whole number from {low} to {high - 1}")
    return value


def _bytes(value: str, name: str) -> bytes:
    try:
        return base64.b64decode(value.replace("\n", "").replace("\r", ""), validate=True)
    except (binascii.Error, ValueError) as error:
        raise JsonFormError(f"{name} must be in base64, with padding: {error}") from error
