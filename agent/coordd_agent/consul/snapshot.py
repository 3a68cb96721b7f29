"""/v1/snapshot: saves the whole state as a file, and restores it."""

import asyncio
import io
import tempfile
from collections.abc import AsyncGenerator
from contextlib import suppress
from typing import IO, Any, TypeVar

from coordd.backups.archive_file import ArchiveWriter, read
from coordd.client._async.run import follow_async
from coordd.client.archives import restore, save
from coordd.client.request_types import ClientRequest
from coordd.client.steps import Steps
from coordd.errors import InvalidError, NotFoundError
from coordd.messages.archive import ArchiveInfo
from coordd_agent.consul.endpoint import Access, Answer, Endpoint, Parameter, Request
from coordd_agent.consul.parameters import read_options
from coordd_agent.httpserver.errors import HttpError

T = TypeVar("T")

MAX_BYTES = 128 * 1024 * 1024
"""Largest archive that can be uploaded, in memory. `coordctl snapshot restore` has no limit."""
_ATTEMPTS = 3
_STEP_S = 30.0
_PIECE = 256 * 1024
_IN_MEMORY = 4 * 1024 * 1024


async def _save(request: Request) -> Answer:
    stale = read_options(request.parameters).consistency == "stale"
    for _ in range(_ATTEMPTS - 1):
        with suppress(NotFoundError):  # the leader has changed meanwhile
            return await _saved(request, stale)
    return await _saved(request, stale)


async def _saved(request: Request, stale: bool) -> Answer:
    with tempfile.TemporaryFile() as spool:
        writer = ArchiveWriter(spool)
        info = await _follow(request, save(writer, stale=stale))
        packed = await asyncio.to_thread(_pack, writer, info)
    headers = {"X-Consul-Index": str(info.index), "X-Consul-KnownLeader": "true", "X-Consul-LastContact": "0"}
    return Answer(_pieces(packed), content_type="application/x-gzip", headers=headers)


def _pack(writer: ArchiveWriter, info: ArchiveInfo) -> IO[bytes]:
    packed = tempfile.SpooledTemporaryFile(_IN_MEMORY)  # noqa: SIM115  closed when it has been sent
    writer.finish(info, packed)
    packed.seek(0)
    return packed


async def _pieces(packed: IO[bytes]) -> AsyncGenerator[bytes]:
    with packed:
        while piece := await asyncio.to_thread(packed.read, _PIECE):
            yield piece


async def _restore(request: Request) -> Answer:
    if request.has("stale"):
        raise HttpError(500, "stale not allowed for restore")
    with tempfile.TemporaryFile() as spool:
        try:
            archive = await asyncio.to_thread(read, io.BytesIO(request.body), spool)
            if archive.meta.group_of:
                raise InvalidError(f"this snapshot has only the keys of the group {archive.meta.cluster}")
            await _follow(request, restore(archive.meta.info, archive.chunks()))
        except InvalidError as error:
            raise HttpError(500, error.text) from error
    return Answer(content_type="")


async def _follow(request: Request, steps: Steps[T]) -> T:
    """Carry out the steps, and return their result. Each step has 30 s, however many there are."""

    async def ask(one: ClientRequest[Any]) -> Any:
        request.cluster.allow(_STEP_S)
        return one.result(await request.cluster.request(one.body))

    return await follow_async(steps, ask)


ENDPOINTS = (
    Endpoint(
        "GET",
        "/v1/snapshot",
        _save,
        "Save a snapshot",
        parameters=(Parameter("stale", "Any server may answer, even if it lags", "boolean"),),
    ),
    Endpoint(
        "PUT",
        "/v1/snapshot",
        _restore,
        "Restore a snapshot",
        Access("cluster", "acl", "write"),
        body_limit=MAX_BYTES,
    ),
)
