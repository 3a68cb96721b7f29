"""Run backups and restores (`coordd.backups.with_groups`) for the Consul and etcd APIs.

They run on worker threads, because they compress, filter and verify whole files. Their requests
are sent from the event loop, with the caller's token.
"""

import asyncio
import io
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from typing import IO, Any, TypeAlias

from coordd import limits
from coordd.backups import with_groups
from coordd.backups.archive_file import Meta
from coordd.client import request_types
from coordd.client.request_types import ClientRequest
from coordd.errors import CoorddError, NoLeaderError
from coordd.messages.client import Body, ReplyBody, Write
from coordd.messages.groups import GroupInfo

Send: TypeAlias = Callable[[Body, float], Coroutine[Any, Any, ReplyBody]]
"""Sends a request to the cluster, with a timeout in seconds."""

_STEP_S = 30.0
_workers = ThreadPoolExecutor(4, "backup")
_recordings: set[asyncio.Task[None]] = set()
"""The event loop keeps only weak references to tasks."""


async def save(send: Send, out: IO[bytes], *, stale: bool = False) -> Meta:
    """Write a backup with the keys of all Raft groups. Raises: CoorddError, even if only a group can't
    be read, since neither API can report a partial backup."""
    saved = await _run(send, lambda ask: with_groups.save(ask, out, stale=stale))
    if saved.errors:
        raise NoLeaderError(f"the snapshot would lack the keys of some groups ({saved.reasons})")
    return saved.meta


def record(send: Send, meta: Meta) -> None:
    """Report a backup to the cluster, once its last byte is sent. This runs in the background, so
    that it neither delays the response nor is cancelled when the client disconnects."""

    async def run(request: ClientRequest[Any]) -> None:
        with suppress(CoorddError):
            await send(request.body, request.total_timeout(_STEP_S))

    if request := with_groups.record_request(meta):
        _recordings.add(task := asyncio.create_task(run(request)))
        task.add_done_callback(_recordings.discard)


async def restore(send: Send, content: bytes) -> None:
    """Restore a backup file. Consul's clients can't pass an option, and their blocking queries cope with a
    lower index, so it is refused only if the backup has other clients that depend on it. Raises: CoorddError."""

    def work(ask: with_groups.Ask) -> None:
        with ExitStack() as stack:
            backup = with_groups.read_backup(io.BytesIO(content), stack, limits.BACKUP_UPLOAD_UNPACKED)
            if missing := backup.missing():
                raise with_groups.partial_backup_error(missing)
            with_groups.restore(ask, backup, lower_indexes=not backup.first.has_indexes_in_use())

    await _run(send, work)


async def _run[T](send: Send, work: Callable[[with_groups.Ask], T]) -> T:
    loop, is_abandoned = asyncio.get_running_loop(), threading.Event()

    def ask(request: ClientRequest[Any], group: GroupInfo | None = None) -> Any:
        # Writes continue: they end a pause of commits, or a restore that some groups may have finished.
        if is_abandoned.is_set() and not isinstance(request.body, Write):
            raise CoorddError("the client has disconnected")
        routed = request if group is None else request_types.forward_to_datacenter(group.name, request)
        timeout = request.total_timeout(_STEP_S)
        return request.result(asyncio.run_coroutine_threadsafe(send(routed.body, timeout), loop).result(2 * _STEP_S))

    try:
        return await loop.run_in_executor(_workers, work, ask)
    finally:
        is_abandoned.set()
