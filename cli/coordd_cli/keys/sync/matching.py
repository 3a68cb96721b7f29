"""Myers' diff algorithm with a budget, behind the interface of difflib, whose own search can take cubic time."""

from collections.abc import Sequence
from difflib import Match, SequenceMatcher

_Path = tuple[Match, "_Path"] | None
"""A linked list of matches, last first."""


class BoundedMatcher(SequenceMatcher[str]):
    """Beyond `max_steps`, everything between the common prefix and suffix counts as replaced."""

    def __init__(self, old: Sequence[str], new: Sequence[str], max_steps: int) -> None:
        super().__init__()
        self._old, self._new, self._max_steps = old, new, max_steps

    def get_matching_blocks(self) -> list[Match]:
        old, new = self._old, self._new
        head = _common_length(old, new, 0, 0)
        tail = _common_length(old[head:][::-1], new[head:][::-1], 0, 0)
        middle = _search(old[head : len(old) - tail], new[head : len(new) - tail], self._max_steps)
        return [
            Match(0, 0, head),
            *(Match(head + x, head + y, size) for x, y, size in middle),
            Match(len(old) - tail, len(new) - tail, tail),
            Match(len(old), len(new), 0),
        ]


def _search(old: Sequence[str], new: Sequence[str], steps: int) -> list[Match]:
    """Return the matches of a shortest edit script, or none if the steps run out."""
    if set(old).isdisjoint(new):
        return []
    furthest: dict[int, tuple[int, _Path]] = {1: (0, None)}  # by diagonal: x - y
    for edits in range(len(old) + len(new) + 1):
        for diagonal in range(-edits, edits + 1, 2):
            left, above = furthest.get(diagonal - 1, (-1, None)), furthest.get(diagonal + 1, (-1, None))
            x, path = above if left[0] < above[0] else (left[0] + 1, left[1])
            y = x - diagonal
            if size := _common_length(old, new, x, y):
                path = (Match(x, y, size), path)
            if x + size >= len(old) and y + size >= len(new):
                return _as_list(path)
            furthest[diagonal] = (x + size, path)
            steps -= 1 + size
            if steps < 0:
                return []
    return []


def _common_length(old: Sequence[str], new: Sequence[str], x: int, y: int) -> int:
    size = 0
    while x + size < len(old) and y + size < len(new) and old[x + size] == new[y + size]:
        size += 1
    return size


def _as_list(path: _Path) -> list[Match]:
    matches = []
    while path:
        match, path = path
        matches.append(match)
    return matches[::-1]
