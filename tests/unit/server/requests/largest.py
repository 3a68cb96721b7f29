"""Builds the largest instances of a message from the types of its fields and a valid example.

A *site* is the path to a string, bytes, list or map in a message, such as `steps[].change<KvPut>.key`.
`build` fills one site or all of them with distinct values, until the message has as many bytes or
values as a request may have, or until a `Fill` stops it earlier.
"""

from collections.abc import Callable, Iterator
from functools import cache
from itertools import count
from typing import Any, NamedTuple

import msgspec
from msgspec import inspect as types

from coordd import limits
from coordd.messages.value_count import has_too_many_values

BYTES = limits.NATIVE_COMMAND.size - 1024
VALUES = limits.NATIVE_VALUES.size - 64
STEM = "x"
"""The first character of each string that has no example."""
ITEM, ALL = "[]", ("*",)
_TEXTS = (types.StrType, types.BytesType)
_LISTS = (types.VarTupleType, types.DictType)
_SHORT = 8
_BYTES_PER_VALUE = 12
"""Reserved for each value that is not filled."""

Site = tuple[str, ...]


class Fill(NamedTuple):
    site: Site
    items: int = VALUES
    """The maximum length of a list."""
    length: int = BYTES
    """The maximum bytes of a string."""
    letter: str = "a"
    repeats: bool = False
    """Whether the lists on the way to the site are filled too. Otherwise they have one item."""
    number: int | None = None
    """The value of every number."""

    def __str__(self) -> str:
        changed = {
            name: value for name, default in self._field_defaults.items() if (value := getattr(self, name)) != default
        }
        return " ".join(["".join(self.site).lstrip("."), *(f"{name}={value!a}" for name, value in changed.items())])


@cache
def _type_of(kind: type) -> types.Type:
    return types.type_info(kind)


def _cached[T](function: Callable[..., T]) -> Callable[..., T]:
    """Cache a function of a type. Types can't be hashed, but `_type_of` keeps them alive."""
    results: dict[tuple[Any, ...], T] = {}

    def call(kind: types.Type, *rest: Any) -> T:
        if (key := (id(kind), *rest)) not in results:
            results[key] = function(kind, *rest)
        return results[key]

    return call


def _bare(kind: types.Type) -> types.Type:
    return kind.type if isinstance(kind, types.Metadata) else kind


@_cached
def _parts(kind: types.Type) -> list[tuple[str, types.Type]]:
    """Return the types inside a type, each with its step in a site."""
    if isinstance(kind, types.StructType):
        return [(f".{field.name}", _bare(field.type)) for field in kind.fields]
    if isinstance(kind, types.UnionType):
        members = [_bare(member) for member in kind.types if not isinstance(member, types.NoneType)]
        return [
            (f"<{getattr(member, 'cls', type(member)).__name__}>" * (len(members) > 1), member) for member in members
        ]
    if isinstance(kind, types.TupleType):
        return [(f".{place}", _bare(item)) for place, item in enumerate(kind.item_types)]
    if isinstance(kind, types.VarTupleType):
        return [(ITEM, _bare(kind.item_type))]
    return [(ITEM, _bare(kind.value_type))] if isinstance(kind, types.DictType) else []


def sites(message: type) -> Iterator[tuple[Site, bool]]:
    """Yield the sites of a message, each with whether it is a list or map."""

    def walk(kind: types.Type, site: Site, outer: tuple[type, ...]) -> Iterator[tuple[Site, bool]]:
        if isinstance(kind, _TEXTS + _LISTS):
            yield site, isinstance(kind, _LISTS)
        if (cls := getattr(kind, "cls", None)) not in outer:
            for step, part in _parts(kind):
                yield from walk(part, (*site, step), (*outer, cls) if cls else outer)

    return walk(_type_of(message), (), ())


def build(example: Any, fill: Fill) -> Any:
    values = VALUES
    while True:
        message = _Builder(fill).value(_type_of(type(example)), example, fill.site, values, BYTES)
        if not has_too_many_values(msgspec.msgpack.encode(message), VALUES):
            return message
        values -= values // 16  # the example's own values are not in the budget


@_cached
def _smallest(kind: types.Type, site: Site | None) -> int:
    """Return how many values an instance has at least, if it reaches the site."""
    parts = _parts(kind)
    chosen = [_smallest(part, site[1:]) for step, part in parts if site and step == site[0]]
    if isinstance(kind, types.UnionType):
        return chosen[0] if chosen else 1 if kind.includes_none else max(_smallest(part, None) for _, part in parts)
    if isinstance(kind, _LISTS):
        return 2 + _smallest(parts[0][1], site[1:]) if site is not None and site != ALL else 1
    own = 1
    if isinstance(kind, types.StructType):
        own += (kind.tag is not None) + sum(len(f.default) for f in kind.fields if isinstance(f.default, tuple))
    return own + sum(chosen) + sum(_smallest(part, None) for step, part in parts if not site or step != site[0])


class _Builder:
    def __init__(self, fill: Fill) -> None:
        self._fill = fill
        self._serial = count()
        self._in_list = 0

    def value(self, kind: types.Type, example: Any, site: Site | None, values: int, size: int) -> Any:
        """Return an instance within these budgets. `site` is the rest of the way to the site, or None
        beside that way. `example` is `NODEFAULT` if there is none."""
        if isinstance(kind, _TEXTS):
            return self._text(kind, example, size if site is not None else None)
        if isinstance(kind, _LISTS):
            return self._list(kind, example, site, values, size)
        if isinstance(kind, types.UnionType):
            return self._member(kind, example, site, values, size)
        if isinstance(kind, types.StructType | types.TupleType):
            return self._fields(kind, example, site, values, size)
        if isinstance(kind, types.IntType) and (number := self._fill.number) is not None:
            return max(number if kind.ge is None else kind.ge, min(number, kind.le or number))
        if isinstance(kind, types.FloatType) and self._fill.number is not None:
            return self._fill.number * 1e300
        if example is not msgspec.NODEFAULT:
            return example
        if isinstance(kind, types.LiteralType):
            return kind.values[0]
        return {types.IntType: 1, types.FloatType: 0.1, types.BoolType: False}[type(kind)]

    def _text(self, kind: types.Type, example: Any, size: int | None) -> str | bytes:
        if size is None and example is not msgspec.NODEFAULT and not (example and self._in_list):
            return example
        length = _SHORT if size is None else min(size, self._fill.length)
        stem = example[0] if isinstance(example, str) and example else STEM
        serial = f"{next(self._serial):05x}"
        # The strings differ at their end, so that each comparison reads them whole.
        text = stem + self._fill.letter * ((length - 1 - len(serial)) // len(self._fill.letter.encode())) + serial
        return text.encode() if isinstance(kind, types.BytesType) else text

    def _list(self, kind: types.Type, example: Any, site: Site | None, values: int, size: int) -> Any:
        is_map = isinstance(kind, types.DictType)
        if site is None:
            return example if example is not msgspec.NODEFAULT else {} if is_map else ()
        ((_, item),) = _parts(kind)
        inner = ALL if site == ALL else site[1:] or (() if site else None)
        smallest = _smallest(item, inner) + is_map
        items = min(self._fill.items, (values - 1) // smallest) if site in ((), ALL) or self._fill.repeats else 1
        first = example[0] if isinstance(example, tuple) and example else msgspec.NODEFAULT
        self._in_list += items > 1
        share = (values - 1) // max(1, items) - is_map, size // max(1, items) - _BYTES_PER_VALUE * smallest
        built = [self.value(item, first, inner, *share) for _ in range(items)]
        self._in_list -= items > 1
        return {f"{STEM}{next(self._serial):05x}": value for value in built} if is_map else tuple(built)

    def _member(self, kind: types.UnionType, example: Any, site: Site | None, values: int, size: int) -> Any:
        members = _parts(kind)
        if site is not None and site != ALL:
            member = dict(members)[site[0]]
            site = site[1:]
        elif site is None and example is not msgspec.NODEFAULT and not (self._in_list and example is not None):
            if self._fill.number is None or not isinstance(members[0][1], types.IntType):
                return example
            member = members[0][1]
        else:
            member = members[next(self._serial) % len(members)][1]
            if kind.includes_none and _smallest(member, None) > values:
                return None
        is_alike = type(example) is getattr(member, "cls", str if isinstance(member, types.StrType) else None)
        return self.value(member, example if is_alike else msgspec.NODEFAULT, site, values, size)

    def _fields(self, kind: Any, example: Any, site: Site | None, values: int, size: int) -> Any:
        parts = _parts(kind)
        if isinstance(kind, types.TupleType):
            examples = list(example) if isinstance(example, tuple) else [msgspec.NODEFAULT] * len(parts)
        elif isinstance(example, kind.cls):
            examples = list(msgspec.structs.astuple(example))
        else:
            examples = [
                field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
                for field in kind.fields
            ]
        sites = [ALL if site == ALL else site[1:] if site and step == site[0] else None for step, _ in parts]
        sharing = max(
            1,
            sum(
                rest is not None and (isinstance(part, _TEXTS) or bool(_parts(part)))
                for rest, (_, part) in zip(sites, parts, strict=True)
            ),
        )
        spare = max(0, values - _smallest(kind, site)) // sharing
        built = [
            self.value(part, given, rest, _smallest(part, rest) + spare, size // sharing - _BYTES_PER_VALUE)
            for (_, part), given, rest in zip(parts, examples, sites, strict=True)
        ]
        return tuple(built) if isinstance(kind, types.TupleType) else kind.cls(*built)
