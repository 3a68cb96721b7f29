"""Tests that a real server detects corruption of its state or log, never serves it, and resyncs."""

import contextlib
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from coordd.storage.resync import KEPT
from coordd.storage.snapshot_store import EVIDENCE
from tests.e2e.state_files import FAULTY_MEMORY, checkpoint, compact_past, corrupt, fill, state_file
from tests.support.cluster import TRANSIENT_ERRORS, ServerCluster, ServerProcess, wait_for_log
from tests.support.waiting import wait_for

SMALL = """
[raft]
compact_after_entries = 50
trailing_entries = 10

[storage]
state_checkpoint_ms = 100
"""
KEYS = 60


@pytest.fixture
def small(tmp_path: Path) -> Iterator[ServerCluster]:
    """Yield three servers that have compacted their logs."""
    with ServerCluster(tmp_path / "cluster", extra=SMALL) as cluster:
        cluster.bootstrap()
        fill(cluster, "early", KEYS)
        compact_past(cluster, KEYS)
        cluster.converged()
        yield cluster


def assert_has_all_keys(cluster: ServerCluster, server: ServerProcess, *, replays: bool = False) -> None:
    """Check the server's keys. With `replays`, wait for missing ones, since the server is reapplying its log."""
    with cluster.client(only=server) as client:
        for number in range(KEYS):
            key = f"early{number}"

            def is_correct(key: str = key) -> bool:
                try:
                    pair = client.kv_get(key, consistency="stale")
                except TRANSIENT_ERRORS:
                    return False
                if pair is None and replays:
                    return False
                assert pair is not None
                assert pair.value == key.encode() * 10
                return True

            wait_for(is_correct, f"{key} on {server.name}")


@pytest.mark.parametrize("which", ["follower", "leader"])
def test_state_corrupted_while_stopped_is_replaced_by_a_snapshot(small: ServerCluster, which: str) -> None:
    victim = small.leader() if which == "leader" else small.followers()[0]
    assert victim.stop() == 0
    path = state_file(victim)
    checkpoint(path)
    corrupt(path, b"early7" * 10)
    victim.start()
    wait_for(lambda: small.metrics(victim)["snapshots_installed"] > 0, "a snapshot")
    wait_for_log(victim, "state damaged")
    assert small.metrics(victim)["state_damaged_at_start"] == 1
    assert (victim.data / EVIDENCE).exists()
    assert state_file(victim) != path
    assert_has_all_keys(small, victim)
    fill(small, "later", 10)
    small.assert_equal_states()
    assert victim.stop() == 0
    victim.start()
    wait_for(lambda: small.metrics(victim)["applied_index"] > KEYS, "the server to be back")
    assert small.metrics(victim)["states_lost"] == 0
    assert small.metrics(victim)["state_damaged_at_start"] == 0
    assert_has_all_keys(small, victim)


def test_missing_state_is_replaced_by_a_snapshot(small: ServerCluster) -> None:
    victim = small.followers()[0]
    victim.kill()
    path = state_file(victim)
    for file in victim.data.glob(f"{path.name}*"):
        file.unlink()
    victim.start()
    wait_for(lambda: small.metrics(victim)["snapshots_installed"] > 0, "a snapshot")
    assert small.metrics(victim)["state_damaged_at_start"] == 1
    assert_has_all_keys(small, victim)


def test_damaged_state_is_rebuilt_from_an_intact_log(tmp_path: Path) -> None:
    """The log is not compacted yet, so no snapshot is needed."""
    with ServerCluster(tmp_path / "cluster") as cluster:
        cluster.bootstrap()
        fill(cluster, "early", KEYS)
        victim = cluster.followers()[0]
        assert victim.stop() == 0
        checkpoint(state_file(victim))
        corrupt(state_file(victim), b"early7" * 10)
        victim.start()
        assert_has_all_keys(cluster, victim, replays=True)
        assert cluster.metrics(victim)["snapshots_installed"] == 0
        cluster.assert_equal_states()


def test_damaged_log_is_resynced_on_request(small: ServerCluster) -> None:
    victim = small.followers()[0]
    assert victim.stop() == 0
    with closing(sqlite3.connect(victim.data / "raft.db")) as connection, connection:
        connection.execute("UPDATE entries SET chain = chain + 1 WHERE idx = (SELECT max(idx) - 3 FROM entries)")
    done = victim.run()
    assert done.returncode == 3, done.stderr
    assert "--resync" in done.stderr
    done = victim.run("--resync")
    assert done.returncode == 0, done.stderr
    assert str(victim.data / KEPT) in done.stdout
    victim.start()
    wait_for(lambda: small.metrics(victim)["snapshots_installed"] > 0, "log and state")
    wait_for(lambda: (small.info(victim) or {}).get("refilling") is False, "the end of the resync")
    fill(small, "later", 10)
    small.assert_equal_states()
    assert_has_all_keys(small, victim)


def test_sole_server_cannot_be_resynced(tmp_path: Path) -> None:
    with ServerCluster(tmp_path / "cluster", 1) as cluster:
        [server] = cluster.servers
        done = server.run("--resync")
        assert done.returncode == 2
        assert "no server to resync from" in done.stderr
        assert not server.data.exists()


NO_PAGE_CACHE = (
    "from coordd.state.machine import Machine; apply = Machine.apply; "
    "Machine.apply = lambda self, *entries, **options: ("
    "self._connection.execute('PRAGMA shrink_memory'), apply(self, *entries, **options))[1]"
)
"""Makes each write read its rows from the disk, as in a state that exceeds the cache."""
RUNNING = SMALL + "scrub_interval_s = 1\n"


@pytest.mark.parametrize("which", ["follower", "leader"])
@pytest.mark.parametrize("where", ["", "-wal"])
def test_state_corrupted_while_running_is_never_served_and_is_replaced(tmp_path: Path, which: str, where: str) -> None:
    # A checkpoint would supersede the corrupted WAL frames, so it is delayed.
    settings = RUNNING.replace("checkpoint_ms = 100", "checkpoint_ms = 3000") if where else RUNNING
    with ServerCluster(tmp_path / "cluster", extra=settings) as cluster:
        cluster.bootstrap()
        fill(cluster, "early", KEYS)
        compact_past(cluster, KEYS)
        victim = cluster.leader() if which == "leader" else cluster.followers()[0]
        state = state_file(victim)
        target, text = (Path(f"{state}-wal"), b"fresh0" * 10) if where else (state, b"early7" * 10)

        def is_detected() -> bool:
            assert_has_all_keys(cluster, victim)
            return (victim.data / EVIDENCE).exists()

        def damaged() -> bool:
            """Corrupt the file once more, since a checkpoint may have overwritten the previous flip."""
            if where:
                before = target.read_bytes().count(text)
                fill(cluster, "fresh", 1)
                with contextlib.suppress(AssertionError):  # a checkpoint may have restarted the WAL
                    wait_for(
                        lambda: target.read_bytes().count(text) > before, "the end of a transaction", timeout_s=1.0
                    )
            if text in target.read_bytes():
                corrupt(target, text)
            until = time.monotonic() + 4
            wait_for(lambda: is_detected() or time.monotonic() > until)
            return is_detected()

        wait_for(damaged, "lasting corruption")
        wait_for(lambda: cluster.metrics(victim)["snapshots_installed"] > 0, "a snapshot")
        wait_for_log(victim, "state lost")
        assert_has_all_keys(cluster, victim)
        fill(cluster, "later", 10)
        cluster.assert_equal_states()
        assert all(server.running for server in cluster.servers)


@pytest.mark.parametrize("servers", [1, 3])
def test_write_to_a_damaged_row_exits_with_3_only_if_a_restart_fails_too(tmp_path: Path, servers: int) -> None:
    settings = SMALL + "scrub_interval_s = 3600\n"
    with ServerCluster(tmp_path / "cluster", servers, extra=settings) as cluster:
        cluster.bootstrap()
        fill(cluster, "early", KEYS)
        victim = cluster.followers()[0] if servers > 1 else cluster.leader()
        compact_past(cluster, cluster.metrics(victim)["applied_index"])
        assert victim.stop() == 0
        victim.start([NO_PAGE_CACHE])
        wait_for(lambda: cluster.info(victim), "the server to be back")
        corrupt(state_file(victim), b"early7" * 10)
        with cluster.client(timeout=5) as client, contextlib.suppress(*TRANSIENT_ERRORS):
            client.kv_put("early7", b"early7" * 10)
        wait_for(lambda: not victim.running, "the server to exit")
        if servers == 1:
            assert victim.process.returncode == victim.run().returncode == 3
            return
        assert victim.process.returncode == 1
        victim.start()
        wait_for_log(victim, "state damaged")
        assert_has_all_keys(cluster, victim)
        cluster.assert_equal_states()


def test_sole_server_with_a_corrupted_state_exits(tmp_path: Path) -> None:
    with ServerCluster(
        tmp_path / "cluster", 1, extra="[storage]\nscrub_interval_s = 1\nstate_checkpoint_ms = 100"
    ) as cluster:
        cluster.bootstrap()
        fill(cluster, "early", KEYS)
        [server] = cluster.servers
        path = state_file(server)
        wait_for(lambda: b"early59" * 10 in path.read_bytes(), "a checkpoint")

        def has_exited() -> bool:
            """Corrupt the file once more, since a checkpoint may have overwritten the previous flip."""
            if b"early7" * 10 in path.read_bytes():
                corrupt(path, b"early7" * 10)
            return not server.running

        wait_for(has_exited, "the server to exit")
        assert server.process.returncode == 3
        assert "restore a backup" in server.log


def test_scrub_and_digest_comparison_have_no_false_positives(tmp_path: Path) -> None:
    with ServerCluster(tmp_path / "cluster", extra=RUNNING + "compare_every_entries = 16\n") as cluster:
        cluster.bootstrap()
        fill(cluster, "early", KEYS)
        for server in cluster.servers:
            wait_for(lambda server=server: cluster.metrics(server)["scrubs"] > 1, "two scrubs")

            def compared(server: ServerProcess = server) -> bool:
                """Write more, since a leader change aborts a comparison."""
                fill(cluster, "more", 16)
                return cluster.metrics(server)["digests_compared"] > 2

            wait_for(compared, "comparisons")
            assert cluster.metrics(server)["digests_differed"] == cluster.metrics(server)["states_lost"] == 0


def test_state_that_differs_from_the_majority_is_replaced(tmp_path: Path) -> None:
    with ServerCluster(tmp_path / "cluster", extra=SMALL + "compare_every_entries = 16\n") as cluster:
        cluster.bootstrap()
        victim = cluster.followers()[0]
        victim.stop()
        victim.start([FAULTY_MEMORY])
        fill(cluster, "early", KEYS)

        def replaced() -> bool:
            fill(cluster, "more", 20)
            return "states differ" in victim.log and cluster.metrics(victim)["snapshots_installed"] > 0

        wait_for(replaced, "a snapshot")
        wait_for_log(victim, "state lost")
        assert_has_all_keys(cluster, victim)
        cluster.assert_equal_states()
        assert all(cluster.metrics(server)["states_lost"] == 0 for server in cluster.servers if server is not victim)
