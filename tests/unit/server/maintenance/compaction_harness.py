"""A server with its `Compaction`, whose worker threads the test runs."""

from dataclasses import replace

from coordd.messages.command import KvDeleteTree
from coordd.server.maintenance.compaction import Compaction
from coordd.server.settings import RaftSettings, StorageSettings
from coordd.storage.writer import CompactLog
from tests.unit.server.builders import put
from tests.unit.server.support import Bench, World, ports
from tests.unit.state.harness import entry


class Room:
    def __init__(self, world: World, **raft: int) -> None:
        self.world = world
        self.bench, self.flusher = Bench(), Bench()
        self.reports: list[str] = []
        self.snapshots: list[int] = []
        settings = replace(
            world.settings,
            raft=RaftSettings(**{"compact_after_entries": 20, "trailing_entries": 5, **raft}),
            storage=StorageSettings(state_checkpoint_ms=10_000, state_checkpoint_entries=50),
        )
        around = ports(
            settings=settings,
            worker=self.bench,
            flusher=self.flusher,
            files=world.files,
            report=lambda event, text: self.reports.append(f"{event}: {text}"),
            clock=lambda: world.now,
        )
        self.compaction = Compaction(world.node, around, lambda: self.snapshots)

    def write(self, count: int, size: int = 100) -> None:
        self.world.node.propose([put(f"k{n}", bytes(size)) for n in range(count)], self.world.now)
        before = len(self.world.batches)
        self.world.settle()
        for batch in self.world.batches[before:]:
            self.compaction.applied(batch.size)

    def turn(self) -> None:
        self.compaction.turn(self.world.now)

    def round(self) -> None:
        """A whole checkpoint, if one is due."""
        self.turn()
        self.bench.turn()
        self.turn()
        self.flusher.turn()

    def idle(self, seconds: float) -> None:
        for _ in range(int(seconds * 10)):
            self.world.now += 0.1
            self.round()

    def delete_all(self) -> None:
        self.world.node.propose([entry(KvDeleteTree(""))], self.world.now)
        self.world.settle()

    def file_bytes(self) -> int:
        return self.world.files.path(self.world.node.state_file).stat().st_size

    @property
    def cuts(self) -> list[int]:
        return [job.base.index for job in self.world.disk.seen if isinstance(job, CompactLog)]

    def wal(self) -> int:
        path = self.world.files.path(self.world.node.state_file + "-wal")
        return path.stat().st_size if path.exists() else 0
