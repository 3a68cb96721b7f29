r"""Predicts what a pattern costs the package `regex`, and keeps its searches interruptible.

`regex` parses a pattern in Python, in a time that is proportional to its length. It then builds a
graph with a node for each atom and each member of a class. For `x{n,m}` it copies the nodes of `x`
n + 1 times, so even `x+` doubles them, and 30 nested `+` would take all memory.

A search checks its timeout only between steps. Two kinds of steps can take seconds:

- Before the first search for a literal, `regex` builds a table in up to cubic time, holding the GIL.
- A repeated class scans the whole text in one step, and tests each member for each character.

A lookahead that always succeeds splits both into short steps.
"""

import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from coordd.expressions.pattern_syntax import Kind, Part, translate

_BARRIER = r"(?!\Za)"
_MAX_LITERAL = 64
_MAX_SCANNED_CLASS = 96
"""Both in characters: of the text to find, and of the class as translated."""
_GROUP_NODES = _REPEAT_NODES = 3
_NODE_BYTES = 200
_MINIMUM = re.compile(r"\{(\d+)")


class Source(NamedTuple):
    """A pattern in the syntax of `regex`."""

    text: str
    nodes: int
    """An upper bound for the nodes of the compiled pattern."""

    @property
    def size(self) -> int:
        """Return the cost of compiling, in the units of `limits.COMPILED_PATTERN`."""
        return len(self.text) + self.nodes

    @property
    def memory(self) -> int:
        """Return the approximate bytes of the compiled pattern."""
        return 8192 + 2 * len(self.text) + _NODE_BYTES * self.nodes


def source_of(text: str) -> Source:
    """Translate a Go expression, without compiling it. Raises: InvalidError."""
    parts = list(_interruptible(translate(text)))
    return Source("".join(part.text for part in parts), _count_nodes(parts))


def _interruptible(parts: Iterable[Part]) -> Iterator[Part]:
    run = 0  # `regex` joins literals across groups and alternatives, so these don't end a run
    for part in parts:
        if part.kind is not Kind.CHARACTER:
            yield part
        elif len(part.text) > _MAX_SCANNED_CLASS:
            yield part._replace(text=f"(?:{_BARRIER}{part.text})")
        else:
            if run == _MAX_LITERAL:
                yield Part(Kind.OTHER, _BARRIER)
            run = run % _MAX_LITERAL + 1
            yield part


def _count_nodes(parts: Iterable[Part]) -> int:
    outer: list[int] = []
    total = last = 0  # the nodes of the innermost open group, and those of its last item
    for kind, text in parts:
        if kind is Kind.OPEN:
            outer.append(total)
            total = last = 0
        elif kind is Kind.CLOSE:
            last = total + _GROUP_NODES
            total = outer.pop() + last
        elif kind is Kind.REPEAT:
            counted = _MINIMUM.match(text)
            added = last * (int(counted[1]) if counted else text[0] == "+") + _REPEAT_NODES
            total, last = total + added, last + added
        else:
            last = 1 + len(text) // 3  # a range or a property takes at least three characters
            total += last
    return total
