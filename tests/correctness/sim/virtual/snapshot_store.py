"""The production snapshot store, on a disk that may be full or failing."""

import sys
from collections.abc import Callable
from pathlib import Path

from coordd.errors import DiskFullError
from coordd.storage.snapshot_store import IncomingSnapshot, SnapshotStore
from coordd.storage.throttle import Throttle
from coordd.types import SnapshotMeta
from tests.correctness.sim.virtual.disk_health import DiskHealth


class VirtualSnapshotStore(SnapshotStore):
    def __init__(self, directory: Path, pace: Throttle, new_id: Callable[[], str], health: DiskHealth) -> None:
        super().__init__(directory, pace, new_id)
        self._health = health

    def receive(self, snapshot: SnapshotMeta) -> IncomingSnapshot:
        incoming = super().receive(snapshot)
        real_write = incoming.write

        def write(offset: int, chunk: bytes) -> bool:
            if self._health.full:
                raise DiskFullError("no space left for a snapshot: the simulated disk is full")
            with self._health.writing():
                return real_write(offset, chunk)

        incoming.write = write
        return incoming

    def room(self) -> int:
        """Ignore the free space of the real disk."""
        return 0 if self._health.full else sys.maxsize
