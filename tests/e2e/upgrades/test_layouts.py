"""Servers of coordd 0.3 and of this version exchange snapshots and data directories, whatever their layout."""

from pathlib import Path

import pytest

from coordd.messages.key_bytes import text_of
from coordd.messages.keyspace import KvChange, KvRead, Put, ReadRange, SetHistory
from tests.e2e.state_files import fill, state_file
from tests.support.cluster import ServerCluster, ServerProcess, retry
from tests.support.released import unpack
from tests.support.state.layouts import ROWID_TABLES, rowid_tables
from tests.support.waiting import wait_for

WITHOUT_ROWIDS = "a5af06c4"
SETTINGS = """
upgrade_hold = true
[raft]
compact_after_entries = 50
trailing_entries = 10
[storage]
state_checkpoint_ms = 100
"""

pytestmark = pytest.mark.needs("history")


def send_snapshot(cluster: ServerCluster, leader: ServerProcess, follower: ServerProcess) -> None:
    cluster.make_leader(leader)
    assert follower.stop() == 0
    missed = int(cluster.metrics(leader)["commit_index"]) + 1

    def is_compacted() -> bool:
        fill(cluster, "more", 10)
        return int(cluster.metrics(leader)["base_index"]) > missed

    wait_for(is_compacted, "the leader to compact its log")
    cluster.make_leader(leader)
    follower.start()
    wait_for(lambda: (cluster.info(follower) or {}).get("snapshots_installed"), "the snapshot")
    cluster.converged()


def test_snapshots_and_rollback_work_with_both_layouts(tmp_path: Path) -> None:
    (tmp_path / "old").mkdir()
    old_version = {"PYTHONPATH": unpack(tmp_path / "old", WITHOUT_ROWIDS)}
    with ServerCluster(tmp_path / "cluster", extra=SETTINGS, fails_nodes=True) as cluster:
        new, old, other = cluster.servers
        for server in cluster.servers:
            server.environment = old_version
        cluster.bootstrap(wait_for_level=False)
        with cluster.client() as client:
            wait_for(lambda: cluster.metrics(new)["feature_level"] == 14, "the old version's level")
            retry(lambda: client.write(SetHistory()))
            for key in (b"z", b"\xff", b"a\0"):
                retry(lambda key=key: client.write(KvChange(Put(text_of(key), bytes(5_000)))))
        fill(cluster, "early", 50)

        def restart(server: ServerProcess, environment: dict[str, str]) -> None:
            cluster.make_leader(old)
            cluster.converged()
            assert server.stop() == 0
            server.environment = environment
            server.start()
            cluster.converged()

        restart(new, {})
        assert (rowid_tables(state_file(new)), rowid_tables(state_file(old))) == (ROWID_TABLES, set())
        send_snapshot(cluster, old, new)
        assert rowid_tables(state_file(new)) == ROWID_TABLES
        send_snapshot(cluster, new, other)
        assert rowid_tables(state_file(other)) == ROWID_TABLES
        restart(new, old_version)
        fill(cluster, "late", 50)
        cluster.converged()
        cluster.assert_equal_states()
        answers = []
        for server in cluster.servers:
            with cluster.client(only=server) as client:
                answers.append(client.read(KvRead(ReadRange("", "")), consistency="stale").value)
        assert answers == [answers[0]] * 3
