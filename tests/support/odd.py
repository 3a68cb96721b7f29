"""Well-typed values that make no sense, for whatever takes requests."""

from functools import cache
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, TypeVar, Union, get_args, get_origin, get_type_hints

import msgspec
from hypothesis import strategies as st

__all__ = ["STRINGS", "of_type"]

T = TypeVar("T")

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
"""Names that fit each other, and texts at which some reader may stumble."""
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
    """Any value that this type allows on the wire."""
    if declared in _PLAIN:
        return _PLAIN[declared]
    origin, of = get_origin(declared), get_args(declared)
    if origin is Annotated:
        bounds = [(one.ge, one.le) for one in of[1:] if isinstance(one, msgspec.Meta) and one.ge is not None]
        return st.integers(0, 3) | st.sampled_from(bounds[0]) if bounds else of_type(of[0])
    if origin is Literal:
        return st.sampled_from(of)
    if origin is dict:
        return st.dictionaries(of_type(of[0]), of_type(of[1]), max_size=2)
    if origin is tuple and of[-1] is Ellipsis:
        return st.lists(of_type(of[0]), max_size=2).map(tuple)
    if origin is tuple:
        return st.tuples(*map(of_type, of))
    if origin in (Union, UnionType):
        return st.one_of(*map(of_type, of))
    if hasattr(declared, "__supertype__"):
        return of_type(declared.__supertype__)
    return _of_struct(declared)


@cache
def _of_struct(kind: type) -> st.SearchStrategy[Any]:
    """One for each kind, since it may hold itself."""

    def build() -> st.SearchStrategy[Any]:
        hints = get_type_hints(kind, include_extras=True)
        return st.builds(kind, **{name: of_type(declared) for name, declared in hints.items()})

    return st.deferred(build)
