"""Compiles a filter in Consul's expression language (bexpr) to a predicate.

    Service.Meta.env == prod and (not Checks.Status == critical or "v2" in Service.Tags)

A selector such as `Service.Meta.env` is validated against the item's schema, its *shape*, so an
unknown name is always an error. A selector that passes through a list matches if any element does.
The regular expressions of one filter share a budget (`patterns.py`).
"""

import asyncio
from collections.abc import Callable
from functools import cache

from coordd import limits
from coordd.errors import InvalidError
from coordd.expressions.schema import Condition, Shape, Test
from coordd.limits.limit import MIB
from coordd.lru import SharedCache

_SELECTOR_S = 0.02
"""CPU time for the searches in one item, which run on a server's loop."""
_ENTRY_BYTES, _CHARACTER_BYTES = 1024, 128
"""The memory of a predicate, without its regular expressions."""
_cache = SharedCache[tuple[str, int], tuple[Test, Shape]](4 * MIB)
"""Shapes are not hashable. An entry holds its shape, so that no other shape gets that `id`."""


def compile_expression(expression: str, shape: Shape) -> Test:
    """Compile an expression to a predicate, with caching. The predicate can take megabytes, so a
    request should not keep it while it waits. Raises: InvalidError."""
    if len(expression) > limits.FILTER.size:
        raise InvalidError(limits.FILTER.too_large)
    key = expression, id(shape)
    if (known := _cache.get(key)) is not None:
        return known[0]
    test, pattern_bytes = _parser()(expression, shape)
    _cache.put(key, (test, shape), _ENTRY_BYTES + _CHARACTER_BYTES * len(expression) + pattern_bytes)
    return test


def selects(expression: str, shape: Shape, item: object) -> bool:
    """Return whether a stored expression matches the item. Raises: InvalidError if it exceeds a limit."""
    from coordd.expressions.patterns import search_budget  # as slow to import as the parser

    with search_budget(_SELECTOR_S):
        return compile_expression(expression, shape)(item)


def required_conditions(expression: str) -> tuple[Condition, ...]:
    """Return the equalities and membership tests that are outside of any `or` and `not`, or none for
    invalid syntax. Selectors are not validated, and regular expressions are not compiled."""
    from coordd.expressions.parser import parse_conditions

    return parse_conditions(expression)


async def load_parser() -> None:
    """Preload the parser on another thread, so that `compile_expression` does not block for 0.1
    s."""
    if not _parser.cache_info().currsize:
        await asyncio.to_thread(_parser)


@cache
def _parser() -> Callable[[str, Shape], tuple[Test, int]]:
    from coordd.expressions.parser import parse

    return parse
