"""The *shape* (schema) of the items that a filter applies to, such as `{"Name": Text, "Tags":
Strings, "Meta": Map(Text), "Checks": Items({"Status": Text})}`."""

from collections.abc import Callable, Mapping
from enum import Enum
from typing import Any, Final, Literal, NamedTuple, TypeAlias


class Leaf(Enum):
    TEXT = "text"
    NUMBER = "number"
    FLAG = "flag"
    STRINGS = "list of strings"


Text: Final = Leaf.TEXT
Number: Final = Leaf.NUMBER
Flag: Final = Leaf.FLAG
Strings: Final = Leaf.STRINGS


class Map(NamedTuple):
    """An object with any keys, whose values all have the same shape."""

    of: Shape
    missing_key_matches: bool = False
    """Whether `matches` is true for a missing key, as in Consul. `not matches` always is."""


class Items(NamedTuple):
    """A list of items that all have the same shape."""

    of: Shape


Shape: TypeAlias = "Leaf | Map | Items | Mapping[str, Shape]"

Test = Callable[[Any], bool]


class Condition(NamedTuple):
    """A comparison that every item which matches an expression satisfies."""

    selector: tuple[str, ...]
    operator: Literal["==", "contains"]
    value: str
