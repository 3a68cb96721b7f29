"""A host's snapshot files: the shipped ones, on a disk that may be full or failing."""

import sys
from collections.abc import Callable
from pathlib import Path

from coordd.errors import DiskFullError
from coordd.storage.snapshot_store import IncomingSnapshot, SnapshotStore
from coordd.storage.throttle import Throttle
from coordd.types import SnapshotMeta
from tests.correctness.sim.virtual.condition import Condition

__all__ = ["VirtualFiles"]


class VirtualFiles(SnapshotStore):
    def __init__(self, directory: Path, pace: Throttle, new_id: Callable[[], str], condition: Condition) -> None:
        super().__init__(directory, pace, new_id)
        self._condition = condition

    def receive(self, snapshot: SnapshotMeta) -> IncomingSnapshot:
        incoming = super().receive(snapshot)
        genuine = incoming.write

        def write(offset: int, chunk: bytes) -> bool:
            if self._condition.full:
                raise DiskFullError("no space left for a snapshot: the simulated disk is full")
            with self._condition.writing():
                return genuine(offset, chunk)

        incoming.write = write  # type: ignore[method-assign]
        return incoming

    def room(self) -> int:
        """Whatever the disk on which this runs has left."""
        return 0 if self._condition.full else sys.maxsize
