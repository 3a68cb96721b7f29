"""Runs the state machines of `blocking_query.py`: reads that retry across elections and lost connections."""

import math
from collections.abc import AsyncGenerator, Awaitable, Callable
from dataclasses import replace

from coordd.backoff import Backoff
from coordd.client import settings
from coordd.client._async.shell import sleep
from coordd.client.protocol.blocking_query import SLOW_WAIT_S, BlockingQuery, RateLimitedError, RepeatedRead
from coordd.client.request_types import ClientRequest
from coordd.errors import CoorddError
from coordd.messages.client import ReadResult, View
from coordd.messages.query import Query

RATE_LIMIT_WAIT_S = 1.5
"""The lowest rate limit admits one request per second."""


async def retry_rate_limited[T](
    ask: Callable[[ClientRequest[T]], Awaitable[T]],
    request: ClientRequest[T],
    max_wait: float = RATE_LIMIT_WAIT_S,
    succeeded_at: Callable[[], float] = lambda: 0.0,
) -> T:
    """Send a request, and retry it after status 429, which means that it had no effect. `max_wait` counts
    from the start, or from `succeeded_at()` if another request has succeeded since."""
    started_at, backoff = settings.clock(), Backoff(0.02, 0.25)
    while True:
        try:
            return await ask(request)
        except RateLimitedError:
            if settings.clock() >= max(started_at, succeeded_at()) + max_wait:
                raise
        await sleep(backoff.next_with_jitter())


async def retry_transient(
    ask: Callable[[ClientRequest[ReadResult]], Awaitable[ReadResult]], wanted: ClientRequest[ReadResult]
) -> ReadResult:
    """Send a read, and retry until it succeeds or fails with a permanent error. An outage is logged."""
    read = RepeatedRead(settings.clock(), wait_s=math.inf)  # no other reply is due
    while True:
        timeout = read.begin(settings.clock(), wanted.wait)
        try:
            result = await ask(replace(wanted, timeout=wanted.timeout or timeout))
        except CoorddError as error:
            await sleep(read.failed(error, settings.clock()))
        else:
            read.confirm(result, settings.clock())
            return result


async def views(
    ask: Callable[[ClientRequest[ReadResult]], Awaitable[ReadResult]], query: BlockingQuery
) -> AsyncGenerator[View]:
    """Yield the views of a blocking query. Raises: permanent errors, such as DeniedError, or
    TransportError after `close`."""
    try:
        while True:
            try:
                result = await ask(query.request(settings.clock()))
            except CoorddError as error:
                await sleep(query.failed(error, settings.clock()))
                continue
            if (view := query.received(result, settings.clock())) is not None:
                yield view
    finally:
        query.close()


async def results(
    ask: Callable[[ClientRequest[ReadResult]], Awaitable[ReadResult]], query: Query
) -> AsyncGenerator[ReadResult]:
    """Yield a query's result, and again whenever it may have changed. The first is linearizable.
    Duplicates are possible. Raises: as `views`."""
    async for view in views(ask, BlockingQuery(query, settings.clock(), accepts_stale=False, wait_s=SLOW_WAIT_S)):
        yield ReadResult(view.index, view.value, filtered=view.filtered)
