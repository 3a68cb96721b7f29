"""Compiles filters in Consul's expression language to a function that tests one item.

    Service.Meta.env == prod and (not Checks.Status == critical or "v2" in Service.Tags)

A selector such as `Service.Meta.env` is checked against the fields of that kind of item, its
*shape*. So a wrong name is always an error. A selector that leads through a list matches if any
item of the list does. Regular expressions have a time limit.
"""

import asyncio
from collections.abc import Callable
from functools import cache

from coordd.errors import InvalidError
from coordd.expressions.schema import Shape, Test

MAX_LENGTH = 8 * 1024


def compile_expression(expression: str, shape: Shape) -> Test:
    """Return the test for an expression. Raises: InvalidError."""
    if len(expression) > MAX_LENGTH:
        raise InvalidError(f"the expression has more than {MAX_LENGTH} characters")
    return _parser()(expression, shape)


async def load_parser() -> None:
    """Load the parser, which takes 0.1 s, on another thread, before `compile_expression` does."""
    if not _parser.cache_info().currsize:
        await asyncio.to_thread(_parser)


@cache
def _parser() -> Callable[[str, Shape], Test]:
    from coordd.expressions.parser import parse

    return parse
