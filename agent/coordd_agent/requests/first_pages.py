"""Answers the library's request for the first page of a catalog list with the whole list.

The library reads every list page by page, and the servers build each page from its rows. The agent reads a whole list
by its changes (`views/lists.py`), which costs far less. A page without a cursor is the last one, so the library
needs no further request.
"""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from coordd.client.request_types import expect
from coordd.lru import LruCache
from coordd.messages.client import Read, ReadResult, ReplyBody
from coordd.messages.codec import MAX_RESPONSE_BYTES
from coordd.messages.pages import CatalogList
from coordd_agent.access.budget import LoopBudget
from coordd_agent.views.result_size import result_size
from coordd_agent.views.table import encoded_size

PAGED_S = 60.0
"""How long a list is read page by page after it was too long or too slow for one response."""
_SHARE_OF_TIMEOUT = 0.25
"""The library's timeout is meant for one page, so most of it must remain for that page."""
_MAX_PAGED = 1024
_FIELDS_WITHOUT_CHANGES = ("since", "only_index", "node", "address", "times", "prepared")


def is_first_page(body: Read) -> bool:
    """Return whether a read asks, without blocking, for the first page of a list whose changes the servers can name."""
    query = body.query
    if not isinstance(query, CatalogList) or query.after != "" or body.waits or body.seen is not None:
        return False
    return not any(getattr(query, field, None) for field in _FIELDS_WITHOUT_CHANGES)


class FirstPages:
    def __init__(self, ask: Callable[[Read, str, float], Awaitable[ReplyBody]], budget: LoopBudget) -> None:
        self._ask = ask
        self._budget = budget
        self._paged_until = LruCache[int, float](_MAX_PAGED)
        """By the hash of query and token. A collision only costs time."""

    async def read(self, body: Read, token: str, budget_s: float) -> ReplyBody:
        """Return the whole list if it arrives soon and fits into one response, or else its first page."""
        key, began = hash((body.query, token)), time.monotonic()
        if began >= (self._paged_until.get(key) or began):
            whole = replace(body, query=replace(body.query, after=None))
            with contextlib.suppress(TimeoutError):  # the read continues, and the agent keeps its result
                async with asyncio.timeout(budget_s * _SHARE_OF_TIMEOUT):
                    result = expect(await self._ask(whole, token, budget_s), ReadResult)
                await self._budget.acquire_for(result.value, result_size(result.value), token)
                if encoded_size(result) <= MAX_RESPONSE_BYTES:
                    return result
            self._paged_until.put(key, time.monotonic() + PAGED_S)
        return await self._ask(body, token, max(0.0, began + budget_s - time.monotonic()))
