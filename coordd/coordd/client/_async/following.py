"""Reads and blocking queries that retry across elections and lost connections."""

from collections.abc import AsyncGenerator, Awaitable, Callable

from coordd.client import request_types
from coordd.client._async.shell import sleep
from coordd.client.request_types import ClientRequest
from coordd.errors import BusyError, NoLeaderError, NotLeaderError, TimedOutError
from coordd.messages.client import ReadResult
from coordd.messages.query import Query

_MAX_WAIT_SECONDS = 30.0
_PAUSE_SECONDS = 0.5
_TRANSIENT_ERRORS = (BusyError, NoLeaderError, NotLeaderError, TimedOutError)


async def patiently(
    ask: Callable[[ClientRequest[ReadResult]], Awaitable[ReadResult]], wanted: ClientRequest[ReadResult]
) -> ReadResult:
    """Send a read, and retry until it succeeds or fails with a permanent error."""
    while True:
        try:
            return await ask(wanted)
        except _TRANSIENT_ERRORS:
            await sleep(_PAUSE_SECONDS)


async def results(
    ask: Callable[[ClientRequest[ReadResult]], Awaitable[ReadResult]], query: Query
) -> AsyncGenerator[ReadResult]:
    """Yield a query's result, and again whenever it may have changed. Duplicates are possible.
    Raises: permanent errors, such as DeniedError, or TransportError after `close`."""
    index = 0
    while True:
        wait = _MAX_WAIT_SECONDS if index else 0.0
        result = await patiently(ask, request_types.read(query, index=index, wait=wait))
        if result.index != index:
            yield result
        index = result.index
