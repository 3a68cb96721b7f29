"""Tests that the data directories of each released version open with all their data, and accept writes."""

import sqlite3
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from coordd.access.builtin import NAMED
from coordd.client import Client
from coordd.errors import DeniedError
from coordd.messages import levels
from coordd.messages import query as q
from coordd.messages.acl import AclConfigure, AclEnrol
from coordd.messages.command import DestroySession, KvPut
from coordd.messages.timeline import ListTimeline
from coordd.transport.security import generate, write_key_file
from package_version import HISTORY
from tests.e2e import saved_data_dirs as saved
from tests.e2e.saved_data_dirs import DIRECTORY, KEYS, LOCK, NODE, POLICY, TEAM, SavedCluster
from tests.e2e.state_files import state_file
from tests.support.agents import coordctl, run_coordctl
from tests.support.cluster import ServerCluster, ServerProcess, get_value, put, retry
from tests.support.small_disk import fill, small_disk
from tests.support.state.harness import hashed
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = pytest.mark.xdist_group("saved folders")  # the saved data contains fixed addresses

SAVED = {row.level: DIRECTORY / f"{row.commit}.tar.xz" for row in HISTORY}
OLD_LEVELS = (1, 14, 16)
WITH_TEAM = [row.commit for row in HISTORY if row.level >= levels.AUTHORS]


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


@pytest.mark.parametrize("commit", WITH_TEAM)
def test_data_dir_keeps_the_state_of_level_18(tmp_path: Path, commit: str) -> None:
    with SavedCluster(tmp_path) as cluster:
        cluster.unpack(DIRECTORY / f"{commit}.tar.xz")
        cluster.start()
        leader = cluster.leader()
        wait_for(lambda: _history_allowance(leader) == saved.HISTORY_ALLOWANCE, "the capped allowance")
        with cluster.client() as client:
            client.write(AclConfigure())
        _assert_has_team(cluster)
        _assert_has_owned_sessions(cluster)


@pytest.mark.parametrize("commit", WITH_TEAM)
def test_saved_backup_keeps_the_state_of_level_18(tmp_path: Path, commit: str) -> None:
    with SavedCluster(tmp_path / "lost") as lost, ServerCluster(tmp_path / "new", count=1) as new:
        lost.unpack(DIRECTORY / f"{commit}.tar.xz")
        options = "--config", new.servers[0].config, "--from", lost.directory / saved.BACKUP, "--write"
        run_coordctl(new, "--token-file", saved.operator_token_file(tmp_path), "operator", "recover", *options)
        new.start()
        new.leader(saved.OPERATOR)
        with new.client(token=saved.OPERATOR) as operator:
            assert {pair.key: pair.value for pair in operator.kv_list()}.items() >= KEYS.items()
            assert not operator.read(q.ListSessions()).value.sessions, "a restore ends the owned sessions too"
        _assert_has_team(new)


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
    saved.append(server, *(KvPut(key, b"tail") for key in keys))


def _history_allowance(server: ServerProcess) -> int | None:
    """Read the allowance from the state file, because no query returns it."""
    with closing(sqlite3.connect(f"{state_file(server).as_uri()}?mode=ro", uri=True)) as connection:
        return connection.execute("SELECT sum(deleted + deleted_before) FROM key_retention").fetchone()[0]


def _assert_has_team(cluster: ServerCluster) -> None:
    with cluster.client(token=saved.JOIN) as joining:
        joining.write(AclEnrol("enrolled", hashed("enrolled"), "new-host"), numbered=False)
    with cluster.client(token=saved.OPERATOR) as operator:
        tokens = {token.accessor: token for token in operator.read(q.ListTokens()).value.tokens}
        assert tokens["enrolled"].policies == (TEAM,)
        assert (tokens[saved.OWNER].description, tokens[saved.OWNER].details.method) == (saved.OWNER, NAMED)
        events = operator.read(ListTimeline(by=saved.OPERATOR)).value.rows
        assert {event.name for event in events} >= {saved.OWNER, saved.OTHER}
        assert any(event.node == TEAM for event in events)


def _assert_has_owned_sessions(cluster: ServerCluster) -> None:
    with cluster.client(token=saved.OWNER) as owner, cluster.client(token=saved.OTHER) as other:
        locks = owner.read(q.ListLocks(prefix=saved.SEMAPHORE, keys=True, semaphores=True)).value.locks
        slots = [(lock.holder, [waiter.session for waiter in lock.waiters]) for lock in locks]
        assert slots == [(saved.HOLDER, []), ("", [saved.WAITER])]
        owner.kv_delete(f"{saved.SEMAPHORE}/{saved.WAITER}")  # only its creator may destroy an empty session
        with pytest.raises(DeniedError, match="did not make this session"):
            other.write(DestroySession(saved.WAITER))
        assert owner.write(DestroySession(saved.WAITER)).ok


def _assert_has_risen(cluster: SavedCluster) -> None:
    wait_for(lambda: all(each["feature_level"] >= levels.OLDEST_SERVED for each in cluster.converged()), "the rise")
    cluster.assert_equal_states()


def _assert_has_all_data(client: Client) -> None:
    stored = {pair.key: pair.value for pair in client.kv_list() if not pair.key.startswith(TEAM)}
    stored.pop(f"{LOCK}/.lock", None)  # from level 2 on a lock is a key
    assert stored == KEYS | {"leader": b"db1"}
    session = client.kv_get("leader").session
    assert session
    assert [lock.holder for lock in client.read(q.ListLocks(LOCK)).value.locks] == [session]
    (health,) = client.read(q.ServiceHealth("postgres")).value.entries
    assert (health.node.address, health.node.meta) == (NODE.address, NODE.meta)
    assert (health.service.service, health.checks[0].check) == (NODE.services[0], NODE.checks[0])
    policies, tokens = client.read(q.ListPolicies()).value.policies, client.read(q.ListTokens()).value.tokens
    assert [(each.name, each.rules) for each in policies if each.name != TEAM] == [("web", POLICY)]
    assert [(each.accessor, each.policies) for each in tokens if TEAM not in each.accessor] == [("web-1", ("web",))]
