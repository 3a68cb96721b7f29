"""/v1/snapshot: saves the whole state as a file, and restores it."""

import asyncio
import tempfile
from collections.abc import AsyncGenerator, Callable
from contextlib import ExitStack
from functools import partial
from typing import IO

from coordd import limits
from coordd.errors import ConflictError, InvalidError
from coordd.messages.client import Body, ReplyBody
from coordd_agent.consul.endpoint import Access, Answer, Endpoint, Parameter, Request, Stream
from coordd_agent.consul.parameters import read_options
from coordd_agent.httpserver.errors import HttpError
from coordd_agent.requests import backups

_PIECE = 256 * 1024
_IN_MEMORY = 4 * 1024 * 1024


async def _save(request: Request) -> Answer[Stream]:
    stale = read_options(request.parameters).consistency == "stale"
    with ExitStack() as stack:
        packed = stack.enter_context(tempfile.SpooledTemporaryFile(_IN_MEMORY))
        meta = await backups.save(partial(_send, request), packed, stale=stale)
        packed.seek(0)
        stack.pop_all()  # the file is closed when it has been sent
    headers = {"X-Consul-Index": str(meta.index), "X-Consul-KnownLeader": "true", "X-Consul-LastContact": "0"}
    record = partial(backups.record, partial(_send, request), meta)
    return Answer(_pieces(packed, record), content_type="application/x-gzip", headers=headers)


async def _pieces(packed: IO[bytes], on_sent: Callable[[], None]) -> AsyncGenerator[bytes]:
    with packed:
        while piece := await asyncio.to_thread(packed.read, _PIECE):
            yield piece
    yield b""  # the connection waits here until its send buffer has drained
    on_sent()


async def _restore(request: Request) -> Answer[bytes]:
    if request.has("stale"):
        raise HttpError(500, "stale not allowed for restore")
    request.cluster.audited = None  # it would keep every unpacked chunk in memory
    try:
        await backups.restore(partial(_send, request), request.body)
    except (InvalidError, ConflictError) as error:
        raise HttpError(500, error.text) from error
    return Answer(content_type="")


async def _send(request: Request, body: Body, budget_s: float) -> ReplyBody:
    """Send one step with its own timeout, however many steps there are."""
    request.cluster.allow(budget_s)
    return await request.cluster.request(body)


ENDPOINTS = (
    Endpoint(
        "GET",
        "/v1/snapshot",
        _save,
        "Save a snapshot",
        parameters=(Parameter("stale", "Any server may answer, even if it lags", "boolean"),),
        cache="none",
    ),
    Endpoint(
        "PUT",
        "/v1/snapshot",
        _restore,
        "Restore a snapshot",
        Access("cluster", "acl", "write"),
        body_limit=limits.BACKUP_UPLOAD.size,
    ),
)
