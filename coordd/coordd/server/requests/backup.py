"""Stream the state for a backup archive, one chunk per request.

An open read blocks both SQLite's WAL checkpoint and Raft log compaction. So only a few reads run at
once, and a read is aborted if its client requests no new chunk, or if what is written
meanwhile would fill the disk or is many times the state. A read that advances has no time limit.

A client repeats a request whose reply is slow, here or at another server, so a repeat must be
harmless and cheap:

- The first reply has no rows, and a repeated first request finds its save by the client's id.
- A chunk that was just sent is not sent again on the same connection, where the copy would only
  delay the next chunk.
- A server that does not have the save rejects the request with a retryable error, unless the save's
  server is down.
"""

import uuid
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from coordd.errors import BusyError, NotFoundError
from coordd.messages.archive import EMPTY_PORTION, SaveRequest, StateChunk
from coordd.server.consensus.node import Node
from coordd.state.backups.export import Export
from coordd.storage.snapshot_store import SnapshotStore, is_wal_too_large, wal_bytes
from coordd.types import ServerId

MOST = 2
IDLE_S, MAX_IDLE_S = 30.0, 120.0
"""A save that has not advanced for this long is aborted: if another save needs its slot, and in any
case. A client of several Raft groups fetches one chunk from each in turn."""
RESEND_S = 20.0
"""How long a sent chunk is assumed to be in transit. It may also have been dropped."""
_MAX_FINISHED = 64
_MAX_WAL_PER_STATE = 8
"""How far the WAL may outgrow the state during a save, whose client sets the pace."""


@dataclass(slots=True, eq=False)
class _Save:
    name: str
    token: str
    request: SaveRequest
    """The request that began the save."""
    export: Export
    path: Path
    wal: int
    """Size of the state's write-ahead log when the read started."""
    state_bytes: int
    advanced_at: float
    number: int = 0
    last: bytes = EMPTY_PORTION
    """The last chunk, kept for a retry in case the reply was lost."""
    sent_to: bytes | None = None
    """The connection on which `last` was sent at `sent_at`."""
    sent_at: float = 0.0


class Saving:
    """The backups that clients are streaming from one server."""

    def __init__(self, node: Node, files: SnapshotStore, cluster: str, reaches: Callable[[ServerId], bool]) -> None:
        """`reaches` returns whether a peer is connected."""
        self._node = node
        self._files = files
        self._cluster = cluster
        self._reaches = reaches
        self._open: list[_Save] = []
        self._finished: deque[_Save] = deque(maxlen=_MAX_FINISHED)
        """Saves that hold no read and no slot any more, kept to answer late repeats."""

    def __contains__(self, name: str) -> bool:
        return self._find(name) is not None

    def begin(self, request: SaveRequest, token: str, now: float, *, lag: int | None = 0) -> StateChunk:
        """Open a snapshot of the current state, unless the request is a repeat, and return chunk 0.
        For `lag` see `LeaderDuties.clock_lag`; None takes it from the state. A stale save may lack the
        last applied entries if the disk is full. Raises: BusyError, DamagedError, StorageError."""
        for save in (*self._open, *self._finished):
            if request.id and (save.request, save.token) == (request, token):
                return self._chunk(save, EMPTY_PORTION)
        self._free_slot(now)
        if not self._node.commit_state(now) and not request.stale:
            raise BusyError("no space on disk to commit the state: try again")
        path = self._files.path(self._node.state_file)
        state_bytes = self._node.machine.file_usage().used
        export = Export(path, self._cluster, whole=request.whole)
        export.info = replace(export.info, time=export.info.time + (export.lag if lag is None else lag))
        name = f"{uuid.uuid4().hex}@{self._node.raft.replica.me}"
        save = _Save(name, token, request, export, path, wal_bytes(path), state_bytes, now)
        self._open.append(save)
        return self._chunk(save, EMPTY_PORTION)

    def next_chunk(self, request: SaveRequest, connection: bytes, now: float) -> StateChunk:
        """Return the next chunk, or repeat the last one. Raises: BusyError if another reply answers
        the request, NotFoundError, DamagedError, StorageError."""
        save = self._find(request.save)
        if save is None and request.stale and self._is_of_live_peer(request.save):
            raise BusyError("another server has this backup stream: try that server")
        if save in self._open and request.number == save.number + 1:
            self._advance(save, now)
        if save is None or request.number != save.number:
            raise NotFoundError("this backup stream has expired: restart the backup")
        if save.last and save.sent_to == connection and now - save.sent_at < RESEND_S:
            raise BusyError("this chunk of the backup is in transit: wait for it")
        save.sent_to, save.sent_at = connection, now
        return self._chunk(save, save.last)

    def tick(self, now: float) -> None:
        """Abort the reads that are idle, or that make the WAL too large."""
        for save in list(self._open):
            grown = wal_bytes(save.path) - save.wal
            if now - save.advanced_at > MAX_IDLE_S or is_wal_too_large(grown, partial(self._room_for, save)):
                self._close(save)

    def _room_for(self, save: _Save) -> int:
        return min(self._files.room(), _MAX_WAL_PER_STATE * save.state_bytes)

    def close(self) -> None:
        for save in list(self._open):
            self._close(save)

    def _is_of_live_peer(self, name: str) -> bool:
        owner = ServerId(name.partition("@")[2])
        return owner != self._node.raft.replica.me and self._reaches(owner)

    def _find(self, name: str) -> _Save | None:
        return next((save for save in (*self._open, *self._finished) if save.name == name), None)

    def _free_slot(self, now: float) -> None:
        """Abort an idle save if all slots are taken. Raises: BusyError if none is idle."""
        if len(self._open) < MOST:
            return
        oldest = min(self._open, key=lambda save: save.advanced_at)
        if now - oldest.advanced_at <= IDLE_S:
            raise BusyError("too many backups are in progress: try again later")
        self._close(oldest)

    def _advance(self, save: _Save, now: float) -> None:
        try:
            save.last = save.export.next()
        except BaseException:
            self._close(save)  # a failed export returns no more chunks, which a repeat would take for the end
            raise
        save.number, save.advanced_at, save.sent_to = save.number + 1, now, None
        if not save.last:
            self._close(save)
            self._finished.append(save)

    def _chunk(self, save: _Save, data: bytes) -> StateChunk:
        configuration = self._node.configuration
        cluster_id = configuration.cluster_id if configuration else ""
        is_other = save.export.other and data != EMPTY_PORTION
        return StateChunk(save.name, data, save.export.info, is_other, cluster_id, save.export.indexes_in_use)

    def _close(self, save: _Save) -> None:
        self._open.remove(save)
        save.export.close()
