"""Real servers on disks that fail: what can't be made durable ends the process, a full disk is waited out, and nothing
acknowledged is lost meanwhile.

One cluster serves all tests of a kind. Each has writers of its own, whose books must agree in the end, and leaves the cluster
whole. The faults are those of `shim.c`.
"""

import random
import re
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.e2e.cluster import ServerCluster, ServerProcess
from tests.e2e.disks import shim
from tests.e2e.disks.shim import Shim
from tests.e2e.writers import Writers, violations
from tests.support.waiting import TIMEOUT_S, wait_for

SETTINGS = """
[storage]
wal_limit_bytes = 1048576
state_checkpoint_ms = 200
"""
"""So that databases are written to every moment, not only their write-ahead logs."""

LARGE = 32 * 1024
"""Bytes: few writes fill the journal and the write-ahead log, behind which the databases are written to."""

STORAGE = 3

pytestmark = [
    pytest.mark.needs("gcc"),
    pytest.mark.xdist_group("disk faults"),
    pytest.mark.timeout(600),
]


class Faulty:
    """A cluster whose disks are at our mercy."""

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
        """The leader, or a follower."""
        leader = self.cluster.whole()
        return leader if role == "leader" else next(each for each in self.cluster.servers if each is not leader)

    @contextmanager
    def load(self) -> Iterator[Writers]:
        """Writers at work; behind the block everything is mended, and their books must agree with what is there."""
        self._tests += 1
        prefix = f"test{self._tests}/"
        servers = [(s.client_address, s.keys.public) for s in self.cluster.servers]
        writers = Writers(servers, each=2, prefix=prefix, pause=0.05, size=LARGE)
        writers.start()
        try:
            progress(writers)
            yield writers
            self.reconnect()
            progress(writers)
        finally:
            writers.stop()
        books = writers.finish()
        metrics = self.cluster.converged()
        assert len({each["state_digest"] for each in metrics}) == 1
        with self.cluster.client(timeout=30.0) as client:
            assert not violations(books, client.kv_list(prefix, consistency="consistent"))

    def reconnect(self) -> None:
        for each in self._shims.values():
            each.clear()
        for server in self.cluster.servers:
            if not server.running:
                server.start()
        self.cluster.whole()


def progress(writers: Writers, count: int = 10) -> None:
    """The cluster takes writes."""
    before = writers.count
    wait_for(lambda: writers.count >= before + count, "acknowledged writes")


@pytest.fixture(scope="module")
def library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return shim.build(tmp_path_factory.mktemp("shim"))


@pytest.fixture(scope="module")
def shared(library: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Faulty]:
    with ServerCluster(tmp_path_factory.mktemp("faulty") / "cluster", extra=SETTINGS) as cluster:
        faulty = Faulty(cluster, library)
        cluster.bootstrap()
        yield faulty


@pytest.fixture
def faulty(shared: Faulty) -> Faulty:
    shared.reconnect()
    return shared


def ended(server: ServerProcess, since: int, *words: str) -> None:
    """The process has ended by itself, with the storage's exit code and a line that says why."""
    assert server.process.wait(2 * TIMEOUT_S) == STORAGE
    told = server.log[since:]
    assert "Traceback" not in told
    [line] = [line for line in told.splitlines() if re.search(r"\bstopped\b", line)]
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
def test_what_cannot_be_stored_ends_the_process(
    faulty: Faulty, role: str, operation: str, pattern: str, action: str, skip: int
) -> None:
    with faulty.load() as writers:
        victim = faulty.server(role)
        since = len(victim.log)
        faulty.shim(victim).rule(operation, pattern, action, skip)
        ended(victim, since, pattern.removesuffix("-wal").partition("-")[0])
        progress(writers)


def test_storage_failure_at_shutdown_is_reported(faulty: Faulty) -> None:
    with faulty.load():
        victim = faulty.server("follower")
        since = len(victim.log)
        faulty.shim(victim).rule("sync", "raft.db", "EIO")
        victim.signal(signal.SIGTERM)
        ended(victim, since, "raft.db")


@pytest.mark.parametrize(
    ("pattern", "most"),
    [
        ("journal", 20),
        ("raft.db-wal", 20),
        ("raft.db", 20),
        ("high_water", 4),  # it is written seldom, and the same each time
        ("state-*.db-wal", 20),
        ("state-*.db", 20),
    ],
)
def test_a_write_torn_by_a_kill_loses_nothing(faulty: Faulty, pattern: str, most: int) -> None:
    """Half of some write is there, and the process is gone; three times, at moments of chance."""
    seed = random.SystemRandom().getrandbits(32)
    print(f"seed {seed}")
    rng = random.Random(seed)
    with faulty.load() as writers:
        for _ in range(3):
            victim = faulty.server(rng.choice(["leader", "follower"]))
            faulty.shim(victim).rule("write", pattern, "die", rng.randrange(most))
            assert victim.process.wait(2 * TIMEOUT_S) == -signal.SIGKILL
            faulty.shim(victim).clear()
            victim.start()
            progress(writers)


@pytest.mark.parametrize("pattern", ["journal", "raft.db-wal", "high_water"])
def test_a_leader_whose_disk_hangs_is_replaced(faulty: Faulty, pattern: str) -> None:
    """Its process lives and its network works; only its fsync does not return. Afterwards it goes on as a follower."""
    with faulty.load() as writers:
        victim = faulty.server("leader")
        faulty.shim(victim).rule("sync", pattern, "stall")
        began = time.monotonic()
        wait_for(lambda: faulty.shim(victim).hits > 0, "a sync that hangs")
        progress(writers)
        print(f"written again {time.monotonic() - began:.2f} s after the disk hung")
        assert victim.running
        wait_for(lambda: faulty.cluster.leader() is not victim, "the victim to hear that another one leads")
        faulty.shim(victim).clear()
        faulty.cluster.whole()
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
def test_unreadable_file_prevents_the_start(faulty: Faulty, operation: str, pattern: str) -> None:
    with faulty.load():
        victim = faulty.server("follower")
        victim.kill()
        since = len(victim.log)
        faulty.shim(victim).rule(operation, pattern, "EIO")
        victim.start()
        assert victim.process.wait(2 * TIMEOUT_S) == STORAGE, victim.log[since:]
        told = victim.log[since:]
        [sentence] = [line for line in told.splitlines() if line.startswith("coordd: ")]
        assert pattern.removesuffix("-wal").partition("*")[0] in sentence
        assert "Traceback" not in told
