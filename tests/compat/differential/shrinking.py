"""Shrinks a sequence of steps that shows a difference."""

from collections.abc import Callable
from copy import deepcopy

from tests.compat.differential.json_mutations import elements
from tests.compat.differential.steps import Step

__all__ = ["shorten", "simplify"]


def shorten[T](steps: list[T], shows: Callable[[list[T]], bool]) -> list[T]:
    """Remove ever smaller chunks of steps while `shows` stays true. The last step is kept."""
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
    """Remove fields from the steps' bodies while `shows` stays true."""
    for number in range(len(steps)):
        left = 0
        while True:
            body = [deepcopy(steps[number].body)]
            parts = list(elements(body))[1:]
            if left >= len(parts):
                break
            holder, key = parts[left]
            del holder[key]
            fewer = [*steps[:number], steps[number]._replace(body=body[0]), *steps[number + 1 :]]
            if shows(fewer):
                steps = fewer
            else:
                left += 1
    return steps
