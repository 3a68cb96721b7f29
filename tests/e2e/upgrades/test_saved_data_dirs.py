"""Tests that the data directories of each released version open with all their data, and accept writes."""

from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from coordd.client import Client
from coordd.messages import levels
from coordd.messages import query as q
from coordd.messages.command import KvPut
from coordd.storage.log_store import LogStore
from coordd.transport.security import generate, write_key_file
from coordd.types import LogSlice, LogWrite
from package_version import HISTORY
from tests.e2e.saved_data_dirs import DIRECTORY, KEYS, LOCK, NODE, POLICY, SavedCluster
from tests.support.agents import coordctl, run_coordctl
from tests.support.cluster import ServerProcess, get_value, put, retry
from tests.support.small_disk import fill, small_disk
from tests.support.state.harness import entry
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = pytest.mark.xdist_group("saved folders")  # the saved data contains fixed addresses

SAVED = {row.level: DIRECTORY / f"{row.commit}.tar.xz" for row in HISTORY}
OLD_LEVELS = (1, 14, 16)


@pytest.mark.parametrize(
    "commit", [pytest.param(row.commit, marks=pytest.mark.gate if row.release else ()) for row in HISTORY]
)
def test_data_dir_of_a_released_version_opens_whole(tmp_path: Path, commit: str) -> None:
    with SavedCluster(tmp_path) as cluster:
        cluster.unpack(DIRECTORY / f"{commit}.tar.xz")
        cluster.start()
        cluster.leader()
        with cluster.client(timeout=TIMEOUT_S) as client:
            _assert_has_all_data(client)
            client.kv_put("written", b"during the hold")
            client.kv_delete("written")
            run_coordctl(cluster, "operator", "upgrade", "finalize")
            _assert_has_all_data(client)
            client.kv_put("written", b"later")
        cluster.assert_equal_states()
        agent = cluster.agent()
        agent.start()
        try:
            assert "web" in coordctl(cluster, "services", "list", "--local", agent=agent).stdout
            wait_for(
                lambda: "web" in coordctl(cluster, "services", "list", agent=agent).stdout, "its service in the catalog"
            )
        finally:
            agent.stop()


@pytest.mark.parametrize("level", OLD_LEVELS)
def test_held_cluster_settles_an_uncommitted_tail_and_a_late_server_catches_up(tmp_path: Path, level: int) -> None:
    with SavedCluster(tmp_path) as cluster:
        cluster.unpack(SAVED[level])
        first, second, late = cluster.servers
        _append(second, "kept")  # only this server can win the election
        _append(late, "kept", "truncated")
        for server in cluster.servers:
            (server.data / "upgrade_hold").write_text("held\n")
        first.start()
        second.start()
        with cluster.client() as client:
            assert retry(lambda: get_value(client, "kept")) == b"tail"
            retry(lambda: client.kv_delete("kept"))
            late.start()
            _assert_has_risen(cluster)
            _assert_has_all_data(client)


@pytest.mark.needs("mounts")
@pytest.mark.parametrize("level", OLD_LEVELS)
def test_level_rises_on_full_disks(tmp_path: Path, level: int) -> None:
    with ExitStack() as disks, SavedCluster(tmp_path, "[storage]\nreserve_mib = 1") as cluster:
        for server in cluster.servers:
            disks.enter_context(small_disk(server.data, 16))
        cluster.unpack(SAVED[level])
        ballast = [fill(server.data) for server in cluster.servers]
        cluster.start()
        with cluster.client() as client:
            retry(lambda: _assert_has_all_data(client))
            assert all(cluster.metrics(server)["disk_full"] for server in cluster.servers)
            for file in ballast:
                file.unlink()
            put(client, "written", b"later")
        _assert_has_risen(cluster)


def test_level_rises_after_all_servers_lost_their_key_pairs(tmp_path: Path) -> None:
    """Only a leader that serves accepts `change-key`, so the rise must come first."""
    with SavedCluster(tmp_path) as cluster:
        cluster.unpack(SAVED[16])
        for server in cluster.servers:
            server.keys = generate()
            server.key_file.unlink()
            write_key_file(server.key_file, server.keys)
        cluster.configure(moved=cluster.entries)
        cluster.start()
        _assert_has_risen(cluster)


def _append(server: ServerProcess, *keys: str) -> None:
    """Append uncommitted puts to the log of a stopped server."""
    with closing(LogStore.open(server.data, server.name)) as store:
        recovered, first = store.recover(), store.last + 1
        tail = LogSlice(first, [entry(KvPut(key, b"tail")) for key in keys], ((first, recovered.last_term),))
        store.write([LogWrite(1, recovered.hard_state, tail)])


def _assert_has_risen(cluster: SavedCluster) -> None:
    wait_for(lambda: all(each["feature_level"] >= levels.OLDEST_SERVED for each in cluster.converged()), "the rise")
    cluster.assert_equal_states()


def _assert_has_all_data(client: Client) -> None:
    stored = {pair.key: pair.value for pair in client.kv_list()}
    stored.pop(f"{LOCK}/.lock", None)  # from level 2 on a lock is a key
    assert stored == KEYS | {"leader": b"db1"}
    session = client.kv_get("leader").session
    assert session
    assert [lock.holder for lock in client.read(q.ListLocks(LOCK)).value.locks] == [session]
    (health,) = client.read(q.ServiceHealth("postgres")).value.entries
    assert (health.node.address, health.node.meta) == (NODE.address, NODE.meta)
    assert (health.service.service, health.checks[0].check) == (NODE.services[0], NODE.checks[0])
    assert [(policy.name, policy.rules) for policy in client.read(q.ListPolicies()).value.policies] == [("web", POLICY)]
    assert [(token.accessor, token.policies) for token in client.read(q.ListTokens()).value.tokens] == [
        ("web-1", ("web",))
    ]
