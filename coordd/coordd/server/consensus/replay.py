"""Supplies committed entries to a state that lags behind the log, from memory or from disk.

After a restart this may be a large part of the log. It is read in chunks of 4 MiB.
"""

from coordd.raft.replica import Replica
from coordd.server.runtime.small_writes import SmallWrites
from coordd.storage.writer import ReadLog
from coordd.types import Index, LogSlice

_CHUNK_BYTES = 4 * 1024 * 1024


class Replay:
    """The entries that one node applies next."""

    def __init__(self, replica: Replica, writer: SmallWrites) -> None:
        self._replica = replica
        self._writer = writer
        self._chunk: LogSlice | None = None
        self.waiting = False
        """Whether a chunk is being read. Nothing can be applied meanwhile."""

    def entries(self, first: Index, last: Index) -> LogSlice | None:
        """Return a prefix of the entries from `first` to `last`, or None if they must be read from
        disk first; they are then passed to `arrived`."""
        log = self._replica.log
        if first >= log.first:
            self._chunk = None
            return log.slice(first, last - first + 1, _CHUNK_BYTES, last)
        chunk = self._chunk
        if chunk is None or not chunk.first <= first <= chunk.last:
            self.waiting = True
            self._writer.submit(ReadLog(self._replica.me, 0, first, _CHUNK_BYTES))
            return None
        # Skip entries that are also in memory: they may have been overwritten during the disk read.
        return chunk.part(first, min(last, chunk.last, log.first - 1))

    def arrived(self, piece: LogSlice | None) -> None:
        self.waiting, self._chunk = False, piece

    def forget(self) -> None:
        """Discard the chunk, because a new state continues from another index."""
        self.waiting, self._chunk = False, None
