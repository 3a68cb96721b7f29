"""Tests catching up by snapshot, and reading the files of a real server with SQL."""

import json
import sqlite3
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.e2e.state_files import compact_past, fill, state_file
from tests.support.cluster import ServerCluster, ServerProcess, get_value
from tests.support.waiting import wait_for

SMALL = """
[raft]
compact_after_entries = 50
trailing_entries = 10
snapshot_chunk_bytes = 4096

[storage]
state_checkpoint_ms = 100
"""

KEPT = {"raft.db", "raft.db-wal", "journal", "high_water", "identity.json", "founding.json", "lock", "reserve"}
KEPT |= {"upgrade_hold"}  # a server that restarts from a state before the level's rise adopts its peers' hold
DROP_SOON = "import functools, coordd.server.daemon as d; d.Deps = functools.partial(d.Deps, snapshot_keep_seconds=0.5)"
"""Deletes unused snapshots after half a second instead of a minute."""


@pytest.fixture
def small(tmp_path: Path) -> Iterator[ServerCluster]:
    """Yield three servers that compact their logs early."""
    with ServerCluster(tmp_path / "cluster", extra=SMALL) as cluster:
        cluster.bootstrap(preload=[DROP_SOON])
        yield cluster


def read(path: Path, query: str) -> list[tuple[object, ...]]:
    """Run a query on a read-only connection."""
    with closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True)) as database:
        return database.execute(query).fetchall()


def count_keys(server: ServerProcess) -> int:
    """Count the keys in the state file, which lags because several batches share a transaction."""
    [(count,)] = read(state_file(server), "SELECT count(*) FROM kv")
    assert isinstance(count, int)
    return count


@pytest.mark.gate
def test_server_that_missed_too_much_gets_a_snapshot(small: ServerCluster) -> None:
    fill(small, "early", 20)
    small.converged()
    absent = small.followers()[0]
    last = small.metrics(absent)["last_index"]
    absent.kill()
    fill(small, "missed", 300)
    compact_past(small, last)
    absent.start(preload=[DROP_SOON])
    wait_for(lambda: small.metrics(absent)["snapshots_installed"] >= 1, "a snapshot to be installed")
    fill(small, "later", 100)
    metrics = small.converged()
    assert len({each["state_digest"] for each in metrics}) == 1
    wait_for(lambda: not list(small.directory.glob("*/data/snapshot-*")), "the snapshot to be deleted")
    for server in small.servers:
        assert server.stop() == 0
    for server in small.servers:
        check_files(server, int(metrics[0]["applied_index"]))
    absent.start()
    small.named(next(server.name for server in small.servers if server is not absent)).start()
    small.leader()
    with small.client() as client:
        assert get_value(client, "missed7", consistency="consistent") == b"missed7" * 10


def check_files(server: ServerProcess, applied: int) -> None:
    """Check the files of a stopped server. A WAL and its index remain if it was stopped during a checkpoint."""
    state = state_file(server)
    names = {path.name for path in server.data.iterdir()}
    assert names <= {*KEPT, state.name, f"{state.name}-wal", f"{state.name}-shm"}
    for path in (state, server.data / "raft.db"):
        assert read(path, "PRAGMA integrity_check") == [("ok",)]
    [(index, name, configuration)] = read(server.data / "raft.db", "SELECT idx, state_file, configuration FROM base")
    assert name == state.name
    [(first, last)] = read(server.data / "raft.db", "SELECT min(idx), max(idx) FROM entries")
    assert isinstance(index, int)
    assert isinstance(last, int)
    assert index + 1 == first
    assert last >= applied
    assert len(json.loads(str(configuration))["members"]) == 3
    [(held, cluster)] = read(state, "SELECT applied, json_extract(configuration, '$.cluster_name') FROM meta")
    assert applied <= held <= last  # an entry appended during the shutdown may be uncommitted
    assert cluster == "test"
    assert read(state, "SELECT count(*) FROM kv WHERE key LIKE 'missed%' AND version = 1") == [(300,)]
    assert read(state, "SELECT CAST(value AS TEXT) FROM kv WHERE key = 'missed7'") == [("missed7" * 10,)]


def test_server_killed_during_a_snapshot_transfer_starts_again(small: ServerCluster) -> None:
    fill(small, "early", 20)
    absent = small.followers()[0]
    last = small.metrics(absent)["last_index"]
    absent.kill()
    fill(small, "missed", 200)
    compact_past(small, last)
    for _ in range(3):
        before = len(absent.log)
        absent.start()

        def has_begun(before: int = before) -> bool:
            return "receiving snapshot" in absent.log[before:] or small.metrics(absent)["base_index"] > last

        wait_for(has_begun, "a snapshot on its way")
        absent.kill()
    absent.start()
    fill(small, "later", 10)
    small.assert_equal_states()
    assert absent.stop() == 0
    assert read(state_file(absent), "PRAGMA integrity_check") == [("ok",)]
    assert not list(absent.data.glob("incoming-*"))


def test_sql_readers_do_not_block_a_running_server(small: ServerCluster) -> None:
    """One reader reconnects constantly, and another keeps a transaction open."""
    fill(small, "early", 20)
    small.converged()
    stop = threading.Event()
    counts: list[int] = []
    failures: list[Exception] = []
    server = small.leader()
    wait_for(lambda: count_keys(server) == 20, "the keys in the state file")

    def read_repeatedly() -> None:
        try:
            while not stop.wait(0.01):
                counts.append(count_keys(server))
        except Exception as error:
            failures.append(error)

    thread = threading.Thread(target=read_repeatedly)
    thread.start()
    try:
        with closing(sqlite3.connect(f"{state_file(server).as_uri()}?mode=ro", uri=True)) as held:
            held.execute("BEGIN")
            assert held.execute("SELECT count(*) FROM kv").fetchone() == (20,)
            fill(small, "during", 200)
            assert held.execute("SELECT count(*) FROM kv").fetchone() == (20,)
        fill(small, "after", 50)
    finally:
        stop.set()
        thread.join()
    assert not failures
    assert counts == sorted(counts)
    small.converged()
    wait_for(lambda: count_keys(server) == 270, "the keys in the state file")
