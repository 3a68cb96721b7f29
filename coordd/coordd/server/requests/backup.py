"""Stream the state for a backup archive, one chunk per request.

An open read blocks both SQLite's WAL checkpoint and Raft log compaction. So only a few reads run at
once, and a read is aborted if its client is idle, if it takes too long, or if too much is written
meanwhile.
"""

import uuid
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from coordd.errors import BusyError, NotFoundError
from coordd.messages.archive import SaveRequest, StateChunk
from coordd.server.consensus.node import Node
from coordd.state.backups.export import Export
from coordd.storage.snapshot_store import SOURCE_WAL_LIMIT_BYTES, wal_bytes

MOST = 2
IDLE_S, MAX_S = 30.0, 600.0


@dataclass(slots=True)
class _Save:
    export: Export
    path: Path
    began: float
    wal: int
    """Size of the state's write-ahead log when the read started."""
    heard: float
    number: int = 0
    last: bytes = b""
    """The last chunk, kept for a retry in case the reply was lost."""


class Saving:
    """The backups that clients are streaming from one server."""

    def __init__(self, node: Node, directory: Path, cluster: str) -> None:
        """Initialize. `directory` holds the state files."""
        self._node = node
        self._directory = directory
        self._cluster = cluster
        self._saves: dict[str, _Save] = {}

    def begin(self, now: float, *, lag: int = 0, whole: bool = False, stale: bool = False) -> StateChunk:
        """Return the first chunk of the current state. For `lag` see `LeaderDuties.clock_lag`. With
        `stale`, the last applied entries may be missing if the disk is full. Raises: BusyError,
        DamagedError, StorageError."""
        if len(self._saves) >= MOST:
            raise BusyError("too many backups are in progress: try again later")
        if not self._node.commit_state(now) and not stale:
            raise BusyError("no space on disk to commit the state: try again")
        path = self._directory / self._node.state_file
        export = Export(path, self._cluster, whole=whole)
        export.info = replace(export.info, time=export.info.time + lag)
        save = _Save(export, path, now, wal_bytes(path), now, last=export.next())
        name = uuid.uuid4().hex
        self._saves[name] = save
        return self._chunk(name, save)

    def next_chunk(self, request: SaveRequest, now: float) -> StateChunk:
        """Return the next chunk, or repeat the last one. Raises: NotFoundError, DamagedError,
        StorageError."""
        save = self._saves.get(request.save)
        if save is None or request.number not in (save.number, save.number + 1):
            raise NotFoundError("this backup stream has expired: restart the backup")
        save.heard = now
        if request.number > save.number:
            save.number, save.last = request.number, save.export.next()
        return self._chunk(request.save, save)

    def _chunk(self, name: str, save: _Save) -> StateChunk:
        configuration = self._node.configuration
        cluster_id = configuration.cluster_id if configuration else ""
        return StateChunk(name, save.last, save.export.info, save.export.other, cluster_id)

    def tick(self, now: float) -> None:
        """Abort reads that are idle or take too long."""
        for name, save in list(self._saves.items()):
            grown = wal_bytes(save.path) - save.wal
            idle = 1.0 if not save.last else IDLE_S
            if now - save.heard > idle or now - save.began > MAX_S or grown > SOURCE_WAL_LIMIT_BYTES:
                self._end(name)

    def close(self) -> None:
        for name in list(self._saves):
            self._end(name)

    def _end(self, name: str) -> None:
        self._saves.pop(name).export.close()
