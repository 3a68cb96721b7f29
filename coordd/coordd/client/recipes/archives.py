"""Saving the cluster's state to an archive, and restoring it. Both need the permission acl:write.

    with open("backup.snap", "wb") as file, TemporaryFile() as spool:
        client.follow(save(ArchiveWriter(spool)))

`coordd.backups.archive_file` reads and writes the files. These procedures cover one cluster;
`coordd.backups.with_groups` includes its Raft groups.
"""

import uuid
from collections.abc import Iterable
from typing import Protocol

from msgspec.structs import replace

from coordd.client import request_types
from coordd.client.recipes.steps import Steps
from coordd.errors import BusyError, CoorddError, NotFoundError
from coordd.messages.archive import (
    EMPTY_PORTION,
    ArchiveInfo,
    BeginRestore,
    ClearRestore,
    FinishRestore,
    FollowLog,
    LogPiece,
    RestoreRows,
    SaveRequest,
    StateChunk,
)
from coordd.types import Index, Term

CHUNK_S = 30.0


class ChunkWriter(Protocol):
    """Receives the chunks of a save, as `ArchiveWriter` does."""

    cluster_id: str

    def add(self, chunk: bytes, *, other: bool = False) -> None: ...


def save(writer: ChunkWriter, *, stale: bool = False, whole: bool = False) -> Steps[ArchiveInfo]:
    """Stream the current state to `writer` in chunks. With `stale`, any server may answer. With
    `whole`, the archive includes everything needed to replay log entries on it. Raises:
    RequestError; NotFoundError if the leader changed in the meantime."""
    chunk: StateChunk = yield open_request(SaveRequest(stale=stale, whole=whole))
    writer.cluster_id = chunk.cluster_id
    number = 0
    while chunk.data:
        number += 1
        chunk = yield from advance(writer, chunk, number, stale=stale)
    return chunk.info


def open_request(body: SaveRequest, timeout: float = CHUNK_S) -> request_types.ClientRequest[StateChunk]:
    """Return the first request of a new save, with an id of its own."""
    return chunk_request(replace(body, id=uuid.uuid4().hex), timeout)


def advance(writer: ChunkWriter, chunk: StateChunk, number: int, *, stale: bool) -> Steps[StateChunk]:
    """Store `chunk`, and fetch the next one, which has this number. Raises: RequestError;
    NotFoundError if the save must start over."""
    if chunk.data != EMPTY_PORTION:
        writer.add(chunk.data, other=chunk.other)
    try:
        following: StateChunk = yield chunk_request(SaveRequest(chunk.save, number, stale))
    except BusyError as error:
        raise NotFoundError("the server that streams this backup does not respond: restart the backup") from error
    return following


def chunk_request(body: SaveRequest, timeout: float = CHUNK_S) -> request_types.ClientRequest[StateChunk]:
    ask = request_types.ClientRequest(body, lambda reply: request_types.expect(reply, StateChunk))
    return request_types.as_transfer(ask, timeout)


def log_request(after: Index, term: Term, timeout: float) -> request_types.ClientRequest[LogPiece]:
    """Return a request for the log entries after this one."""
    ask = request_types.ClientRequest(FollowLog(after, term), lambda reply: request_types.expect(reply, LogPiece))
    return request_types.as_transfer(ask, timeout)


def restore(info: ArchiveInfo, portions: Iterable[bytes]) -> Steps[Index]:
    """Restore an archive, and return the index at which the restored state took effect. Raises:
    RequestError. Nothing has changed then, except perhaps after an OutcomeUnknownError of the last
    step."""
    finish = yield from stage(info, portions)
    try:
        done = yield request_types.write(finish, timeout=CHUNK_S)
    except CoorddError:
        yield from clear_if_possible()
        raise
    return int(done.index)


def stage(info: ArchiveInfo, portions: Iterable[bytes]) -> Steps[FinishRestore]:
    """Upload an archive without changing the state, and return the command that switches to it.
    Raises: RequestError."""
    name = uuid.uuid4().hex
    yield from _clear()
    yield request_types.write(BeginRestore(name, info), timeout=CHUNK_S)
    number = 0
    try:
        for number, data in enumerate(portions, start=1):
            yield request_types.as_transfer(request_types.write(RestoreRows(name, number - 1, data)), CHUNK_S)
    except CoorddError:
        yield from clear_if_possible()
        raise
    return FinishRestore(name, number)


def _clear() -> Steps[None]:
    more = True
    while more:
        more = (yield request_types.write(ClearRestore(), timeout=CHUNK_S)).ok


def clear_if_possible() -> Steps[None]:
    """Delete the uploaded chunks. If that fails, the leader deletes them later."""
    try:
        yield from _clear()
    except CoorddError:
        return
