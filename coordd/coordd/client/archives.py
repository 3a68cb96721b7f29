"""Saving the cluster's state to an archive, and restoring it. Both need the permission acl:write.

    with open("backup.snap", "wb") as file, TemporaryFile() as spool:
        client.follow(save(ArchiveWriter(spool)))

`coordd.backups.archive_file` reads and writes the files. These procedures cover one cluster;
`coordd.backups.with_groups` includes its Raft groups.
"""

import uuid
from collections.abc import Iterable

from coordd.backups.archive_file import ArchiveWriter
from coordd.client import request_types
from coordd.client.steps import Steps
from coordd.errors import CoorddError
from coordd.messages.archive import (
    ArchiveInfo,
    BeginRestore,
    ClearRestore,
    FinishRestore,
    RestoreRows,
    SaveRequest,
    StateChunk,
)
from coordd.types import Index

CHUNK_S = 30.0


def save(writer: ArchiveWriter, *, stale: bool = False, whole: bool = False) -> Steps[ArchiveInfo]:
    """Stream the current state to `writer` in chunks. With `stale`, any server may answer. With
    `whole`, the archive includes everything needed to replay log entries on it. Raises:
    RequestError; NotFoundError if the leader changed in the meantime."""
    chunk: StateChunk = yield chunk_request(SaveRequest(stale=stale, whole=whole))
    writer.cluster_id = chunk.cluster_id
    number = 0
    while chunk.data:
        writer.add(chunk.data, other=chunk.other)
        number += 1
        chunk = yield chunk_request(SaveRequest(chunk.save, number, stale))
    return chunk.info


def chunk_request(body: SaveRequest) -> request_types.ClientRequest[StateChunk]:
    return request_types.ClientRequest(body, lambda reply: request_types.expect(reply, StateChunk), timeout=CHUNK_S)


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
            yield request_types.write(RestoreRows(name, number - 1, data), timeout=CHUNK_S)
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
