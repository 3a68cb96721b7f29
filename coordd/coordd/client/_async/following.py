"""Reads and blocking queries that retry across elections and lost connections."""

from collections.abc import AsyncGenerator, Awaitable, Callable

from coordd.backoff import RetryPolicy
from coordd.client import request_types
from coordd.client._async.shell import sleep
from coordd.client.request_types import ClientRequest
from coordd.errors import CoorddError
from coordd.messages.client import ReadResult
from coordd.messages.query import Query

_MAX_WAIT_S = 30.0


async def retry_transient(
    ask: Callable[[ClientRequest[ReadResult]], Awaitable[ReadResult]], wanted: ClientRequest[ReadResult]
) -> ReadResult:
    """Send a read, and retry until it succeeds or fails with a permanent error."""
    retry = RetryPolicy()
    while True:
        try:
            return await ask(wanted)
        except CoorddError as error:
            await sleep(retry.delay_after(error))


async def results(
    ask: Callable[[ClientRequest[ReadResult]], Awaitable[ReadResult]], query: Query
) -> AsyncGenerator[ReadResult]:
    """Yield a query's result, and again whenever it may have changed. Duplicates are possible.
    Raises: permanent errors, such as DeniedError, or TransportError after `close`."""
    index = 0
    while True:
        wait = _MAX_WAIT_S if index else 0.0
        result = await retry_transient(ask, request_types.read(query, index=index, wait=wait))
        if result.index != index:
            yield result
        index = result.index
