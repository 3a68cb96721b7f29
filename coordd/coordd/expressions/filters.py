"""Compiles a filter in Consul's expression language (bexpr) to a predicate.

    Service.Meta.env == prod and (not Checks.Status == critical or "v2" in Service.Tags)

A selector such as `Service.Meta.env` is validated against the item's schema, its *shape*, so an
unknown name is always an error. A selector that passes through a list matches if any element does.
Regular expressions have a time limit.
"""

import asyncio
from collections.abc import Callable
from functools import cache

from coordd.errors import InvalidError
from coordd.expressions.schema import Shape, Test

MAX_LENGTH = 8 * 1024


def compile_expression(expression: str, shape: Shape) -> Test:
    """Compile an expression to a predicate. Raises: InvalidError."""
    if len(expression) > MAX_LENGTH:
        raise InvalidError(f"the expression has more than {MAX_LENGTH} characters")
    return _parser()(expression, shape)


async def load_parser() -> None:
    """Preload the parser on another thread, so that `compile_expression` does not block for 0.1
    s."""
    if not _parser.cache_info().currsize:
        await asyncio.to_thread(_parser)


@cache
def _parser() -> Callable[[str, Shape], Test]:
    from coordd.expressions.parser import parse

    return parse
