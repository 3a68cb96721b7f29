"""Hypothesis strategies for well-typed edge-case values, to fuzz request handlers."""

from functools import cache
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints

import msgspec
from hypothesis import strategies as st

__all__ = ["STRINGS", "of_type"]


NESTED = "[" * 5000 + "]" * 5000
STRINGS = st.sampled_from(
    ["", "a", "b", "n1", "web", "k/1", "t", "m", "jwt", "{}", "10s", "127.0.0.1"]
) | st.sampled_from(
    [
        "\0",
        "é" * 70,
        "k" * 5000,
        "(" * 400 + "a" + ")" * 400,
        "(?:a{1000}){1000}",
        "(a|aa)+$",
        "(?V1)a",
        '{"a":' + NESTED + "}",
        '{"DeregisterCriticalServiceAfter":' + NESTED + "}",
        "${" + "match(" * 150,
        "${name.full",
        "a == b or " * 300 + "a == b",
        "(" * 3000 + "a == b",
        "not " * 1000 + "a is empty",
        "value.a matches `(?:a{1000}){1000}`",
        "-9" * 40,
        "9" * 5000 + "h",
        "../..",
        "::ffff:1",
    ]
)
"""Names that refer to each other, and strings that may break a parser."""
_PLAIN: dict[Any, st.SearchStrategy[Any]] = {
    int: st.integers(0, 3) | st.sampled_from([-(1 << 63), -1, 1 << 31, (1 << 63) - 1, (1 << 64) - 1]),
    float: st.sampled_from([0.0, -1.5, 1e308, float("inf"), float("nan")]),
    str: STRINGS,
    bytes: st.sampled_from([b"", b"\xff\0", b"\1" * 32, bytes([0x91]) * 2000]),
    bool: st.booleans(),
    NoneType: st.none(),
    msgspec.UnsetType: st.just(msgspec.UNSET),
}


def of_type(declared: Any) -> st.SearchStrategy[Any]:
    """Return a strategy for the values that this type allows on the wire."""
    if declared in _PLAIN:
        return _PLAIN[declared]
    origin, args = get_origin(declared), get_args(declared)
    if origin is Annotated:
        bounds = [(meta.ge, meta.le) for meta in args[1:] if isinstance(meta, msgspec.Meta) and meta.ge is not None]
        return st.integers(0, 3) | st.sampled_from(bounds[0]) if bounds else of_type(args[0])
    if origin is Literal:
        return st.sampled_from(args)
    if origin is dict:
        return st.dictionaries(of_type(args[0]), of_type(args[1]), max_size=2)
    if origin is tuple and args[-1] is Ellipsis:
        return st.lists(of_type(args[0]), max_size=2).map(tuple)
    if origin is tuple:
        return st.tuples(*map(of_type, args))
    if origin in (Union, UnionType):
        return st.one_of(*map(of_type, args))
    if hasattr(declared, "__supertype__"):
        return of_type(declared.__supertype__)
    return _of_struct(declared)


@cache
def _of_struct(kind: type) -> st.SearchStrategy[Any]:
    """Return one cached, deferred strategy for each struct, since structs may be recursive."""

    def build() -> st.SearchStrategy[Any]:
        hints = get_type_hints(kind, include_extras=True)
        return st.builds(kind, **{name: of_type(declared) for name, declared in hints.items()})

    return st.deferred(build)
