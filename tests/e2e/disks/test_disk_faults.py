"""Tests that a server exits when a write can't be made durable, and that no acknowledged write is lost.

`shim.c` injects the faults. All tests share one cluster; each has its own writers, and leaves the cluster healthy.
"""

import re
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.e2e.disks import shim
from tests.e2e.disks.shim import Shim
from tests.support.cluster import ServerCluster, ServerProcess
from tests.support.seeds import seeded_rng
from tests.support.waiting import TIMEOUT_S, wait_for
from tests.support.writers import Writers, violations

SETTINGS = """
[storage]
wal_limit_bytes = 1048576
state_checkpoint_ms = 200
"""
"""Frequent checkpoints, so that the database files are written as well as their WALs."""

LARGE = 32 * 1024
"""A value size with which a few writes fill the journal and the WAL."""

STORAGE_EXIT_CODE = 3

pytestmark = [
    pytest.mark.needs("gcc"),
    pytest.mark.xdist_group("disk faults"),
    pytest.mark.timeout(600),
]


class FaultyCluster:
    """A cluster with a `Shim` for each server."""

    def __init__(self, cluster: ServerCluster, library: Path) -> None:
        self.cluster = cluster
        self._tests = 0
        self._shims: dict[str, Shim] = {}
        for server in cluster.servers:
            self._shims[server.name] = Shim(library, server.directory / "rule")
            server.environment = self._shims[server.name].environment

    def shim(self, server: ServerProcess) -> Shim:
        return self._shims[server.name]

    def server(self, role: str) -> ServerProcess:
        """Return the leader or a follower."""
        leader = self.cluster.wait_until_caught_up()
        return leader if role == "leader" else next(each for each in self.cluster.servers if each is not leader)

    @contextmanager
    def load(self) -> Iterator[Writers]:
        """Run writers during the block. Afterwards clear all faults, and check that no acknowledged write is lost."""
        self._tests += 1
        prefix = f"test{self._tests}/"
        writers = Writers(self.cluster.seeds, each=2, prefix=prefix, pause=0.05, size=LARGE)
        writers.start()
        try:
            writers.wait_for_progress(10)
            yield writers
            self.heal()
            writers.wait_for_progress(10)
        finally:
            writers.stop()
        records = writers.finish()
        self.cluster.assert_equal_states()
        with self.cluster.client() as client:
            assert not violations(records, client.kv_list(prefix, consistency="consistent"))

    def heal(self) -> None:
        for each in self._shims.values():
            each.clear()
        for server in self.cluster.servers:
            if not server.running:
                server.start()
        self.cluster.wait_until_caught_up()


@pytest.fixture(scope="module")
def library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return shim.build(tmp_path_factory.mktemp("shim"))


@pytest.fixture(scope="module")
def shared(library: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[FaultyCluster]:
    with ServerCluster(tmp_path_factory.mktemp("faulty") / "cluster", extra=SETTINGS) as cluster:
        faulty = FaultyCluster(cluster, library)
        cluster.bootstrap()
        yield faulty


@pytest.fixture
def faulty(shared: FaultyCluster) -> FaultyCluster:
    shared.heal()
    return shared


def assert_storage_exit(server: ServerProcess, since: int, *words: str) -> None:
    """Check that the server exits with the storage exit code, and logs one line with these words."""
    assert server.process.wait(2 * TIMEOUT_S) == STORAGE_EXIT_CODE
    log = server.log[since:]
    assert "Traceback" not in log
    [line] = [line for line in log.splitlines() if re.search(r"\bstopped\b", line)]
    for word in words:
        assert word in line


@pytest.mark.parametrize(
    ("role", "operation", "pattern", "action", "skip"),
    [
        ("leader", "sync", "raft.db-wal", "EIO", 3),
        ("follower", "sync", "raft.db", "EIO", 0),
        ("leader", "sync", "journal", "EIO", 3),
        ("leader", "sync", "high_water", "EIO", 3),
        ("follower", "sync", "state-*.db", "EIO", 0),
        ("leader", "sync", "state-*.db-wal", "EIO", 0),
        ("follower", "write", "raft.db-wal", "EIO", 5),
        ("leader", "write", "raft.db-wal", "tear", 5),
        ("follower", "write", "raft.db", "tear", 2),
        ("follower", "write", "journal", "EIO", 5),
        ("leader", "write", "journal", "tear", 4),
        ("follower", "write", "high_water", "EIO", 3),
        ("leader", "write", "high_water", "tear", 3),
        ("follower", "write", "state-*.db-wal", "EIO", 5),
        ("leader", "write", "state-*.db-wal", "tear", 5),
        ("leader", "write", "state-*.db", "tear", 2),
    ],
)
def test_failed_write_or_sync_exits_the_process(
    faulty: FaultyCluster, role: str, operation: str, pattern: str, action: str, skip: int
) -> None:
    with faulty.load() as writers:
        victim = faulty.server(role)
        since = len(victim.log)
        faulty.shim(victim).rule(operation, pattern, action, skip)
        assert_storage_exit(victim, since, pattern.removesuffix("-wal").partition("-")[0])
        writers.wait_for_progress(10)


def test_storage_failure_at_shutdown_is_reported(faulty: FaultyCluster) -> None:
    with faulty.load():
        victim = faulty.server("follower")
        since = len(victim.log)
        faulty.shim(victim).rule("sync", "raft.db", "EIO")
        victim.signal(signal.SIGTERM)
        assert_storage_exit(victim, since, "raft.db")


@pytest.mark.parametrize(
    ("pattern", "max_skip"),
    [
        ("journal", 20),
        ("raft.db-wal", 20),
        ("raft.db", 20),
        ("high_water", 4),  # this file is rarely written
        ("state-*.db-wal", 20),
        ("state-*.db", 20),
    ],
)
def test_write_torn_by_a_kill_loses_nothing(faulty: FaultyCluster, pattern: str, max_skip: int) -> None:
    rng = seeded_rng()
    with faulty.load() as writers:
        for _ in range(3):
            victim = faulty.server(rng.choice(["leader", "follower"]))
            faulty.shim(victim).rule("write", pattern, "die", rng.randrange(max_skip))
            assert victim.process.wait(2 * TIMEOUT_S) == -signal.SIGKILL
            faulty.shim(victim).clear()
            victim.start()
            writers.wait_for_progress(10)


@pytest.mark.parametrize("pattern", ["journal", "raft.db-wal", "high_water"])
def test_leader_whose_fsync_hangs_is_replaced(faulty: FaultyCluster, pattern: str) -> None:
    with faulty.load() as writers:
        victim = faulty.server("leader")
        faulty.shim(victim).rule("sync", pattern, "stall")
        began = time.monotonic()
        wait_for(lambda: faulty.shim(victim).hits > 0, "a sync that hangs")
        writers.wait_for_progress(10)
        print(f"written again {time.monotonic() - began:.2f} s after the disk hung")
        assert victim.running
        wait_for(lambda: faulty.cluster.leader() is not victim, "the victim to step down")
        faulty.shim(victim).clear()
        faulty.cluster.wait_until_caught_up()
        assert victim.running


@pytest.mark.parametrize(
    ("operation", "pattern"),
    [
        ("read", "raft.db"),
        ("read", "raft.db-wal"),
        ("read", "journal"),
        ("read", "high_water"),
        ("read", "state-*.db"),
        ("read", "identity.json"),
    ],
)
def test_unreadable_file_prevents_the_start(faulty: FaultyCluster, operation: str, pattern: str) -> None:
    with faulty.load():
        victim = faulty.server("follower")
        victim.kill()
        since = len(victim.log)
        faulty.shim(victim).rule(operation, pattern, "EIO")
        victim.start()
        assert victim.process.wait(2 * TIMEOUT_S) == STORAGE_EXIT_CODE, victim.log[since:]
        log = victim.log[since:]
        [message] = [line for line in log.splitlines() if line.startswith("coordd: ")]
        assert pattern.removesuffix("-wal").partition("*")[0] in message
        assert "Traceback" not in log
