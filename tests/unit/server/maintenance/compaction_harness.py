"""A server with its `Compaction`, whose worker threads the test runs."""

from dataclasses import replace

from coordd.messages.command import KvDeleteTree
from coordd.server.maintenance.compaction import Compaction
from coordd.server.settings import RaftSettings, StorageSettings
from coordd.storage.writer import CompactLog
from tests.support.server.builders import put
from tests.support.server.harness import ManualWorker, NodeHarness, partial_deps
from tests.support.state.harness import entry


class CompactionFixture:
    def __init__(self, harness: NodeHarness, **raft: int) -> None:
        self.harness, self.node = harness, harness.node
        self.worker, self.flusher = ManualWorker(), ManualWorker()
        self.reports: list[str] = []
        self.snapshots: list[int] = []
        settings = replace(
            harness.settings,
            raft=RaftSettings(**{"compact_after_entries": 20, "trailing_entries": 5, **raft}),
            storage=StorageSettings(state_checkpoint_ms=10_000, state_checkpoint_entries=50),
        )
        deps = partial_deps(
            settings=settings,
            worker=self.worker,
            flusher=self.flusher,
            files=harness.files,
            report=lambda event, text: self.reports.append(f"{event}: {text}"),
            clock=lambda: harness.now,
        )
        self.compaction = Compaction(harness.node, deps, lambda: self.snapshots)

    def write(self, count: int, size: int = 100) -> None:
        self.harness.node.propose([put(f"k{n}", bytes(size)) for n in range(count)], self.harness.now)
        before = len(self.harness.batches)
        self.harness.settle()
        for batch in self.harness.batches[before:]:
            self.compaction.applied(batch.size)

    def run_once(self) -> None:
        self.compaction.run_once(self.harness.now)

    def round(self) -> None:
        """Run a whole checkpoint, if one is due."""
        self.run_once()
        self.worker.run_jobs()
        self.run_once()
        self.flusher.run_jobs()

    def idle(self, seconds: float) -> None:
        for _ in range(int(seconds * 10)):
            self.harness.now += 0.1
            self.round()

    def delete_all(self) -> None:
        self.harness.node.propose([entry(KvDeleteTree(""))], self.harness.now)
        self.harness.settle()

    def file_bytes(self) -> int:
        return self.harness.files.path(self.harness.node.state_file).stat().st_size

    @property
    def compactions(self) -> list[int]:
        return [job.base.index for job in self.harness.disk.seen if isinstance(job, CompactLog)]

    def wal(self) -> int:
        path = self.harness.files.path(self.harness.node.state_file + "-wal")
        return path.stat().st_size if path.exists() else 0
