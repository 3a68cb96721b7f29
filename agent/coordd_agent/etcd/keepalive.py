"""Pipelines a `LeaseKeepAlive` stream.

A task submits each request to the renewal lane (`requests/renewals.py`) as it arrives, without
waiting for earlier ones. Every request gets a response, in order. Duplicates share one renewal while
that is unsent: etcd's Go client repeats each unanswered request twice a second.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import NamedTuple

from coordd.client.request_types import expect
from coordd.errors import BusyError, CoorddError, NotFoundError
from coordd.messages.client import Renewed, RenewSession
from coordd_agent.etcd.caller import REQUEST_S, Caller
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.wire import Message
from coordd_agent.etcd.keys import session_of
from coordd_agent.future import Future
from coordd_agent.requests.renewals import Outcome, outcome_by

MAX_PIPELINED = 4096
"""Unanswered requests of one stream at which backpressure starts."""
_REQUEST_BYTES = 512
"""Memory charged for an unanswered request."""


class _Submitted(NamedTuple):
    lease: int
    deadline: float
    outcome: Future[Outcome]


_Pipeline = asyncio.Queue[_Submitted | Exception | None]
"""Ends with None after the last request, or with the error that fails the stream."""


async def keep_alive(caller: Caller, requests: AsyncIterator[Message]) -> AsyncIterator[bytes]:
    pipeline = _Pipeline(MAX_PIPELINED)
    reader = asyncio.get_running_loop().create_task(_submit_all(caller, requests, pipeline))
    try:
        while (submitted := await pipeline.get()) is not None:
            if isinstance(submitted, Exception):
                raise submitted
            ttl_s = await _ttl_s(caller, submitted)
            caller.cluster.accepted.add(caller.token)
            if caller.cluster.audit is not None:
                await caller.audit(wire.LeaseKeepAliveRequest(ID=submitted.lease))
            header = await caller.encoded_header(caller.cluster.revision)
            yield header + wire.LeaseKeepAliveResponse(ID=submitted.lease, TTL=ttl_s).SerializeToString()
            caller.held.release(_REQUEST_BYTES)
            pipeline.task_done()
    finally:
        reader.cancel()
        caller.release_memory()


async def _submit_all(caller: Caller, requests: AsyncIterator[Message], pipeline: _Pipeline) -> None:
    lane = caller.cluster.requests.renewals
    try:
        async for request in requests:
            try:
                caller.held.acquire(_REQUEST_BYTES)
            except BusyError:  # without memory, the stream continues with one request at a time
                await pipeline.join()
            deadline = time.monotonic() + REQUEST_S
            outcome = await lane.submit(RenewSession(session_of(request.ID)), caller.token, deadline)
            await pipeline.put(_Submitted(request.ID, deadline, outcome))
    except Exception as error:
        await pipeline.put(error)
    else:
        await pipeline.put(None)


async def _ttl_s(caller: Caller, submitted: _Submitted) -> int:
    """Return the TTL of a renewed lease, or 0 if it does not exist. Raises: CoorddError."""
    reply = (await outcome_by(submitted.deadline, submitted.outcome)).reply
    with suppress(NotFoundError):
        if reply is None:
            caller.reset_deadline()
            reply = await caller.ask(RenewSession(session_of(submitted.lease)))
        if isinstance(reply, CoorddError):
            raise reply.with_traceback(None)
        return expect(reply, Renewed).ttl_ms // 1000
    return 0
