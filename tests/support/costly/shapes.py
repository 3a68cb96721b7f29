"""Builds costly values from a schema: JSON bodies, native messages and etcd's messages.

A variant fills one field up to a limit. The other fields are as valid as possible, so that the
request gets past decoding:

    for name, build in json_shape(Registration).variants():   # ".Service.Tags: many"
        document = build(Room(size=500_000, values=16_000))
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import msgspec
from msgspec import inspect

from coordd_agent.etcd.protocol import MESSAGES

ORDINARY = {
    "name": "a",
    "node": "a",
    "service": "a",
    "address": "10.0.0.9",
    "verb": "set",
    "key": "a",
    "ttl": "10s",
    "status": "passing",
    "reason": "a",
}
"""Strings that make a request valid, by lowercase field name. Every name begins with `a`."""


class Room(NamedTuple):
    """What one field may fill."""

    size: int
    values: int
    salt: int = 0
    """Makes a request differ from the same one with another salt."""

    def text(self, unit: str, encoded_size: int = 0) -> str:
        """Return a string that repeats `unit`, which takes `encoded_size` bytes on the wire."""
        return f"a{self.salt}" + unit * (self.size // (encoded_size or len(unit)))


Build = Callable[[Room], Any]
Variants = Iterator[tuple[str, Build]]

TEXTS: Mapping[str, Build] = {
    "long": lambda room: room.text("a"),
    "wide": lambda room: room.text("a") + "\U0001f600",  # Python then needs four bytes for each character
    "escapes": lambda room: room.text('\\"\n,', 7),
    "segments": lambda room: room.text("/a"),
    "duration": lambda room: f"{room.salt}s" + "1s" * (room.size // 2),
}
_BYTES: Mapping[str, Build] = {
    "long": lambda room: room.text("a").encode(),
    "segments": lambda room: room.text("/a").encode(),
    "binary": lambda room: b"a%d" % room.salt + b"\xff" * room.size,
}
_NUMBERS: Mapping[str, Build] = {"highest": lambda room: (1 << 63) - 1 - room.salt}


def nested(depth: int) -> Any:
    value: Any = []
    for _ in range(depth - 1):
        value = [value]
    return value


_ANYTHING: Mapping[str, Build] = {"many": lambda room: [{}] * (room.values // 2), "deep": lambda room: nested(60)}


class Shape:
    def least(self, number: int = 0) -> Any:
        """Return a small valid value. Strings differ by `number`."""
        raise NotImplementedError

    def variants(self, outer: tuple[Shape, ...] = ()) -> Variants:
        """Yield each costly value by name. `outer` has the enclosing records, which ends a recursion."""
        raise NotImplementedError


@dataclass(eq=False)
class Leaf(Shape):
    value: Any
    costly: Mapping[str, Build] = field(default_factory=dict)

    def least(self, number: int = 0) -> Any:
        return f"a{number}" if number and self.costly is TEXTS else self.value

    def variants(self, outer: tuple[Shape, ...] = ()) -> Variants:
        return ((f": {name}", build) for name, build in self.costly.items())


@dataclass(eq=False)
class Many(Shape):
    """A list or a map, which `collect` builds from its items."""

    item: Shape
    collect: Callable[[list[Any]], Any] = list

    def least(self, number: int = 0) -> Any:
        return self.collect([])

    def variants(self, outer: tuple[Shape, ...] = ()) -> Variants:
        yield ": many", self._filled
        yield ": 128", lambda room: self.collect([self.item.least(number) for number in range(128)])
        for name, build in self.item.variants(outer):
            yield f"[]{name}", partial(_wrapped, lambda item: self.collect([item]), build)

    def _filled(self, room: Room) -> Any:
        encoded = msgspec.json.encode(self.collect([self.item.least(99_999)]), enc_hook=repr)
        values = 1 + sum(map(encoded.count, (b",", b":", b"[", b"{"))) - 1
        count = min(room.values // values, room.size // len(encoded))
        return self.collect([self.item.least(number) for number in range(count)])


@dataclass(eq=False)
class Record(Shape):
    make: Callable[..., Any]
    fields: dict[str, Shape] = field(default_factory=dict)
    required: list[str] = field(default_factory=list)

    def least(self, number: int = 0) -> Any:
        return self._with()

    def _with(self, name: str = "", value: Any = None) -> Any:
        values = {each: self.fields[each].least() for each in self.required if each != name}
        return self.make(**values, **({name: value} if name else {}))

    def variants(self, outer: tuple[Shape, ...] = ()) -> Variants:
        for name, shape in self.fields.items() if self not in outer else ():
            for inner, build in shape.variants((*outer, self)):
                yield f".{name}{inner}", partial(_wrapped, partial(self._with, name), build)


@dataclass(eq=False)
class OneOf(Shape):
    options: list[Shape]

    def least(self, number: int = 0) -> Any:
        return self.options[0].least(number)

    def variants(self, outer: tuple[Shape, ...] = ()) -> Variants:
        for option in self.options:
            is_named = len(self.options) > 1 and isinstance(option, Record)
            prefix = f"({option.make.__name__})" if is_named else ""
            yield from ((prefix + name, build) for name, build in option.variants(outer))


def _wrapped(wrap: Callable[[Any], Any], build: Build, room: Room) -> Any:
    return wrap(build(room))


def json_shape(kind: Any) -> Shape:
    """Return the shape of a JSON body with this msgspec type. Its records are dicts."""
    return _Types(is_json=True).shape(inspect.type_info(kind))


def native_shape(kind: Any) -> Shape:
    return _Types(is_json=False).shape(inspect.type_info(kind))


class _Types:
    def __init__(self, *, is_json: bool) -> None:
        self._is_json = is_json
        self._records: dict[type, Record] = {}

    def shape(self, info: inspect.Type, name: str = "") -> Shape:
        match info:
            case inspect.Metadata(extra_json_schema={"format": "duration"}):
                return Leaf("10s", TEXTS)
            case inspect.Metadata():
                return self.shape(info.type, name)
            case inspect.StrType():
                return Leaf(ORDINARY.get(name.lower(), "a"), TEXTS)
            case inspect.BytesType():
                return Leaf(b"a", _BYTES)
            case inspect.IntType() | inspect.FloatType():
                return Leaf(1, _NUMBERS)
            case inspect.BoolType():
                return Leaf(False)
            case inspect.LiteralType():
                return Leaf(info.values[0])
            case inspect.UnionType():
                return OneOf([self.shape(each, name) for each in info.types if not isinstance(each, inspect.NoneType)])
            case inspect.CollectionType():
                return Many(self.shape(info.item_type))
            case inspect.DictType():
                return Many(self.shape(info.value_type), lambda items: {f"a{at}": x for at, x in enumerate(items)})
            case inspect.TupleType():
                fields = {str(at): self.shape(each) for at, each in enumerate(info.item_types)}
                return Record(lambda **items: [items[at] for at in fields], fields, list(fields))
            case inspect.StructType() | inspect.TypedDictType():
                return self._records.get(info.cls) or self._record(info)
        return Leaf(None, _ANYTHING)

    def _record(self, info: inspect.StructType | inspect.TypedDictType) -> Record:
        record = self._records[info.cls] = Record(dict if self._is_json else info.cls)
        for each in info.fields:
            name = each.encode_name if self._is_json else each.name
            shape = record.fields[name] = self.shape(each.type, name)
            is_ordinary = self._is_json and name.lower() in ORDINARY and not isinstance(shape, Many | OneOf)
            if each.required or is_ordinary:
                record.required.append(name)
        return record


def etcd_shape(message: str, records: dict[str, Record] | None = None) -> Shape:
    """Return the shape of one of etcd's messages, as the keyword arguments of its class."""
    records = {} if records is None else records
    if message not in records:
        record = records[message] = Record(dict)
        for each in MESSAGES[message]:
            if each.type in MESSAGES:
                shape = etcd_shape(each.type, records)
            else:
                leaves = {"string": Leaf("a", TEXTS), "bytes": Leaf(b"a", _BYTES), "int64": Leaf(1, _NUMBERS)}
                shape = leaves.get(each.type, Leaf(0))
            record.fields[each.name] = Many(shape) if each.is_list else shape
            if each.name in ("key", "name", "role", "user"):
                record.required.append(each.name)
    return records[message]
