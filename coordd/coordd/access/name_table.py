"""The rules of one resource, indexed so that no check reads all of them.

A token has a few tables for each resource: those of its large policies, which all tokens share, and
one into which its other rules are merged. The functions here decide as if all were merged.
"""

import re
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Literal, TypeAlias

from coordd.access.rules import LEVELS, KeyRange, Level, RangeLevel
from coordd.messages.key_bytes import ByteRange, byte_range, first_text, ordered_part
from coordd.messages.keyspace import prefix_end

Access: TypeAlias = Literal["read", "write"]
Kind: TypeAlias = Literal["exact", "prefix"]
Span: TypeAlias = tuple[str, str]
"""A range of names, from the first one up to but not including the second one. "" as the second one
means that the range has no end. Keys are in the order of their bytes."""
Spend: TypeAlias = Callable[[int], None]
"""Is given the microseconds that the next piece of work may take. It may pause, or raise."""

KINDS: tuple[Kind, ...] = ("exact", "prefix")
_NAMES_PER_SPEND, _NAME_COST = 256, 2
_RANK = {level: rank for rank, level in enumerate(LEVELS)}
_RANGE_LEVELS: dict[Access, tuple[RangeLevel, ...]] = {"read": ("read", "write"), "write": ("write-only", "write")}
_ESCAPE = re.compile("[\U0010fe00-\U0010ffff]")


class NameTable:
    """Immutable rules. Each index is built when it is first needed. Threads may build it twice."""

    __slots__ = ("_bounds", "_has_escapes", "_sorted", "_spans", "exact", "lengths", "levels", "prefix", "ranges")

    def __init__(self, exact: dict[str, Level], prefix: dict[str, Level], ranges: Sequence[KeyRange] = ()) -> None:
        self.exact, self.prefix, self.ranges = exact, prefix, ranges
        self.lengths = sorted(set(map(len, prefix)), reverse=True)
        """The lengths of the prefixes, longest first."""
        self.levels = tuple({*exact.values(), *prefix.values()})
        self._sorted: dict[tuple[Kind, Level], list[str]] = {}
        self._spans: dict[Access, list[tuple[bytes, bytes]]] = {}
        self._bounds: list[str] | None = None
        self._has_escapes: bool | None = None

    @property
    def rule_count(self) -> int:
        return len(self.exact) + len(self.prefix) + len(self.ranges)

    @property
    def has_escapes(self) -> bool:
        """Return whether a name sorts differently as a string and as bytes (`key_bytes.py`)."""
        if self._has_escapes is None:
            names = "".join(chain(self.exact, self.prefix))
            self._has_escapes = not names.isascii() and _ESCAPE.search(names) is not None
        return self._has_escapes

    def of_kind(self, kind: Kind) -> dict[str, Level]:
        return self.exact if kind == "exact" else self.prefix

    def names(self, kind: Kind, level: Level, low: str = "", high: str = "") -> Iterator[str]:
        """Return the names in a span that have a rule with this level, in order."""
        names = self._names(kind, level)
        return map(names.__getitem__, _positions(names, low, high))

    def is_sorted(self, kind: Kind, level: Level) -> bool:
        return (kind, level) in self._sorted

    def count(self, low: str, high: str) -> int:
        """Return the number of names and of boundaries of readable ranges in a span."""
        names = sum(len(_positions(self._names(kind, level), low, high)) for kind in KINDS for level in self.levels)
        return names + (len(self.bounds(low, high)) if self.ranges else 0)

    def _names(self, kind: Kind, level: Level) -> list[str]:
        if level not in self.levels or not self.of_kind(kind):
            return []
        if (names := self._sorted.get((kind, level))) is None:
            names = sorted([name for name, own in self.of_kind(kind).items() if own == level])
            self._sorted[kind, level] = names
        return names

    def spans(self, access: Access) -> list[tuple[bytes, bytes]]:
        """Return the key ranges with this access in order. Those that touch or overlap are joined."""
        if (spans := self._spans.get(access)) is None:
            spans = self._spans[access] = _joined(self.ranges, _RANGE_LEVELS[access])
        return spans

    def bounds(self, low: str, high: str) -> list[str]:
        """Return the boundaries of the readable key ranges that lie in a span, as strings."""
        if self._bounds is None:
            self._bounds = sorted(filter(None, map(first_text, chain.from_iterable(self.spans("read")))))
        positions = _positions(self._bounds, low, high)
        return self._bounds[positions.start : positions.stop]


Tables: TypeAlias = Sequence[NameTable]


def merged(tables: Tables) -> NameTable:
    exact: dict[str, Level] = {}
    prefix: dict[str, Level] = {}
    for table in tables:
        merge_levels(exact, table.exact.items())
        merge_levels(prefix, table.prefix.items())
    return NameTable(exact, prefix, tuple(chain.from_iterable(table.ranges for table in tables)))


def merge_levels(into: dict[str, Level], rules: Iterable[tuple[str, Level]]) -> None:
    """Add rules. Of several for the same name the strongest counts."""
    for name, level in rules:
        if (known := into.setdefault(name, level)) != level and _RANK[known] < _RANK[level]:
            into[name] = level


def level_of(tables: Tables, kind: Kind, name: str) -> Level | None:
    """Return the strongest level of the rules for exactly this name or prefix."""
    strongest = None
    for table in tables:
        level = (table.exact if kind == "exact" else table.prefix).get(name)
        if level is not None and (strongest is None or _RANK[strongest] < _RANK[level]):
            strongest = level
    return strongest


def longest_prefix(tables: Tables, name: str) -> tuple[int, Level | None]:
    """Return the length and the level of the longest prefix of a name that has a rule, or -1 and None."""
    longest, strongest, maximum = -1, None, len(name)
    for table in tables:
        levels = table.prefix
        for length in table.lengths:
            if length < longest:
                break
            if length <= maximum and (level := levels.get(name[:length])) is not None:
                if strongest is None or length > longest or _RANK[strongest] < _RANK[level]:
                    longest, strongest = length, level
                break
    return longest, strongest


def has_level_beneath(tables: Tables, level: Level, prefix: str, within: Span) -> bool:
    """Return whether this level applies to a rule's name that begins with `prefix`, and whose rule
    covers a name in `within`."""
    for table in tables:
        if level not in table.levels:
            continue
        requested = byte_range(*within)
        low, high = prefix, prefix_end(prefix)
        if (within[0] or within[1]) and not table.has_escapes:
            first, end = ordered_part(within[0]), ordered_part(within[1])
            low = max(low, first)
            high = min(filter(None, (high, end if end == within[1] else prefix_end(end))), default="")
        for kind in KINDS:
            # These prefixes begin before the span, and reach into it.
            enclosing = (low[:length] for length in table.lengths if len(prefix) <= length < len(low))
            for name in chain(enclosing if kind == "prefix" else (), table.names(kind, level, low, high)):
                if not name.startswith(prefix) or level_of(tables, kind, name) != level:
                    continue
                if byte_range(name, f"{name}\0" if kind == "exact" else prefix_end(name)).meets(requested):
                    return True
    return False


def in_ranges(tables: Tables, access: Access, key: bytes) -> bool:
    end = _last_end(tables, access, key)
    return end is not None and (not end or key < end)


def ranges_hold(tables: Tables, access: Access, wanted: ByteRange) -> bool:
    """Return whether the key ranges together have all of these keys."""
    position = wanted.first
    while (end := _last_end(tables, access, position)) is not None:
        if not end or b"" < wanted.end <= end:
            return True
        if end <= position:
            break
        position = end
    return False


def level_changes(
    tables: Tables, low: str, high: str, spend: Spend, *, is_folded: bool
) -> Iterator[tuple[str, Level | None]]:
    """Yield `low`, then in order each later name at which the level may change, with the level from
    there on. Of several equal names the last counts. The last names may lie beyond `high`."""
    exact, prefix = (_rules_in(tables, kind, low, high, spend) for kind in KINDS)
    lengths = sorted({length for table in tables for length in table.lengths if length <= len(low)})
    enclosing = [(low[:length], level) for length in lengths if (level := level_of(tables, "prefix", low[:length]))]
    stack: list[tuple[str, Level | None]] = [("", None), *enclosing]
    bounds = chain.from_iterable(table.bounds(low, high) for table in tables if table.ranges)
    yield low, stack[-1][1]
    for number, name in enumerate(sorted(dict.fromkeys(chain(prefix, exact, bounds))), 1):
        if not number % _NAMES_PER_SPEND:
            spend(_NAME_COST * _NAMES_PER_SPEND)
        while not name.startswith(stack[-1][0]):
            yield _end(stack.pop()[0], is_folded), stack[-1][1]
        if name in prefix and name != low:
            stack.append((name, prefix[name]))
        if name in exact:
            yield name, exact[name]
            yield f"{name}\0", stack[-1][1]
        else:
            yield name, stack[-1][1]
    while end := _end(stack.pop()[0], is_folded):
        yield end, stack[-1][1]


def _end(prefix: str, is_folded: bool) -> str:
    end = prefix_end(prefix)
    return end[:-1] + "[" if is_folded and end.endswith("A") else end  # among folded names "[" follows "@"


def _rules_in(tables: Tables, kind: Kind, low: str, high: str, spend: Spend) -> Mapping[str, Level]:
    rules: dict[str, Level] = {}
    for level in LEVELS:  # the stronger replace the weaker
        for table in tables:
            if level in table.levels and table.of_kind(kind):
                spend(0 if table.is_sorted(kind, level) else len(table.of_kind(kind)))
                added = dict.fromkeys(table.names(kind, level, low, high), level)
                spend(len(added) // 2)
                rules |= added
    return rules


def _positions(names: list[str], low: str, high: str) -> range:
    return range(bisect_left(names, low), bisect_left(names, high) if high else len(names))


def _last_end(tables: Tables, access: Access, key: bytes) -> bytes | None:
    """Return the last end of the key ranges that begin at or before this key, or None."""
    last, after = None, (key + b"\0",)
    for table in tables:
        spans = table.spans(access)
        if at := bisect_left(spans, after):
            if not (end := spans[at - 1][1]):
                return end
            last = end if last is None else max(last, end)
    return last


def _joined(ranges: Iterable[KeyRange], levels: tuple[RangeLevel, ...]) -> list[tuple[bytes, bytes]]:
    spans = [
        (first.encode(), end.encode()) if first.isascii() and end.isascii() else tuple(byte_range(first, end))
        for first, end, level in ranges
        if level in levels
    ]
    joined: list[tuple[bytes, bytes]] = []
    for first, end in sorted(spans):
        if joined and (not (before := joined[-1][1]) or first <= before):
            joined[-1] = joined[-1][0], max(before, end) if before and end else b""
        else:
            joined.append((first, end))
    return joined
