"""Procedures that need several requests, as generators without I/O.

A procedure yields each request (`ClientRequest`) and is resumed with its result, or with its error:

    def move(old: str, new: str) -> Steps[None]:
        pair = yield request_types.kv_get(old, "default")
        yield request_types.kv_put(new, pair.value)

`Client.follow` and `AsyncClient.follow` run it, so that it is written only once for threads and
asyncio.
"""

from collections.abc import Generator
from typing import Any

from coordd.client.request_types import ClientRequest

type Steps[T] = Generator[ClientRequest[Any], Any, T]
"""A generator that yields requests, is sent their results, and returns a T."""
