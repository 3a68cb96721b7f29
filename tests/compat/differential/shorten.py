"""The fewest steps that still show a difference."""

from collections.abc import Callable
from copy import deepcopy
from typing import TypeVar

from tests.compat.differential.odd import places
from tests.compat.differential.steps import Step

__all__ = ["shorten", "simplify"]

T = TypeVar("T")


def shorten(steps: list[T], shows: Callable[[list[T]], bool]) -> list[T]:
    """The last step stays. `shows`: whether these steps do. Leaves out halves first, then ever smaller parts."""
    size = max(1, len(steps) // 2)
    while True:
        begin = 0
        while begin < len(steps) - 1:
            fewer = steps[:begin] + steps[min(begin + size, len(steps) - 1) :]
            if shows(fewer):
                steps = fewer
            else:
                begin += size
        if size == 1:
            return steps
        size //= 2


def simplify(steps: list[Step], shows: Callable[[list[Step]], bool]) -> list[Step]:
    """Leaves out what their bodies need not have."""
    for number in range(len(steps)):
        left = 0
        while True:
            body = [deepcopy(steps[number].body)]
            parts = list(places(body))[1:]
            if left >= len(parts):
                break
            holder, place = parts[left]
            del holder[place]
            fewer = [*steps[:number], steps[number]._replace(body=body[0]), *steps[number + 1 :]]
            if shows(fewer):
                steps = fewer
            else:
                left += 1
    return steps
