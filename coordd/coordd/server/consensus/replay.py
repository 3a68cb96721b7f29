"""Provide committed entries to a state that lags behind its log, from memory or from the disk.

After a restart this may be a large part of the log. It is read in pieces of 4 MiB.
"""

from coordd.raft.replica import Replica
from coordd.server.runtime.small_writes import SmallWrites
from coordd.storage.writer import ReadLog
from coordd.types import Index, LogSlice

_PIECE_BYTES = 4 * 1024 * 1024


class Replay:
    """The entries that one node applies next."""

    def __init__(self, replica: Replica, writer: SmallWrites) -> None:
        self._replica = replica
        self._writer = writer
        self._piece: LogSlice | None = None
        self.waiting = False
        """Whether a piece is being read. Nothing can be applied meanwhile."""

    def entries(self, first: Index, last: Index) -> LogSlice | None:
        """Return some of these entries, beginning with `first`, or None if they must be read from
        the disk: `arrived` is called with them."""
        log = self._replica.log
        if first >= log.first:
            self._piece = None
            return log.slice(first, last - first + 1, _PIECE_BYTES, last)
        piece = self._piece
        if piece is None or not piece.first <= first <= piece.last:
            self.waiting = True
            self._writer.submit(ReadLog(self._replica.me, 0, first, _PIECE_BYTES))
            return None
        # Entries that are in memory may have been replaced while the disk was read, so they are
        # left out.
        return piece.part(first, min(last, piece.last, log.first - 1))

    def arrived(self, piece: LogSlice | None) -> None:
        self.waiting, self._piece = False, piece

    def forget(self) -> None:
        """Forget what was read, because another state continues from another index."""
        self.waiting, self._piece = False, None
