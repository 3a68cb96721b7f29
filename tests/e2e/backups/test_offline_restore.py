"""Tests `coordctl operator recover --from` with real servers."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from coordd.backups import offline_restore
from coordd.client import Client
from coordd.errors import DeniedError
from coordd.messages.keyspace import GetHistory
from coordd.messages.levels import OLDEST_SERVED
from coordd_cli.backups.files import opened
from package_version import HISTORY
from tests.support.agents import coordctl, coordctl_output, run_coordctl
from tests.support.cluster import ServerCluster, get_value, put, retry
from tests.support.group_cluster import GroupCluster
from tests.support.moments import time_between_writes
from tests.support.released import LAST_RELEASE, accepting_old_peers, unpack
from tests.support.waiting import TIMEOUT_S, wait_for


def recover(cluster: ServerCluster, source: Path, *options: str | Path, status: int = 0) -> str:
    config = cluster.servers[0].config
    return coordctl_output(
        cluster, "operator", "recover", "--config", config, "--from", source, *options, status=status
    )


def token_and_revision(client: Client) -> tuple[int, int]:
    put(client, "later", b"1")
    with client.lock("job", wait=TIMEOUT_S) as lock:
        return lock.token, client.read(GetHistory()).value.revision


def archive_put(cluster: ServerCluster, backups: Path, key: str, release: dict[str, str]) -> None:
    """Run a release's `backup follow` until the archived log has a put of this key."""
    backups.mkdir(exist_ok=True)
    follow = [sys.executable, "-P", "-c", "from coordd_cli.main import main; main()", "backup", "follow", str(backups)]
    with subprocess.Popen(follow, env=cluster.environment | release) as follower, cluster.client() as client:
        try:
            wait_for(lambda: list(backups.glob("*.log")), "the archived log")
            put(client, key, b"1")
            wait_for(lambda: any(key.encode() in log.read_bytes() for log in backups.glob("*.log")), "the put")
        finally:
            follower.kill()


@pytest.mark.gate
def test_tokens_and_revisions_grow_when_one_backup_is_restored_twice(tmp_path: Path) -> None:
    backups, root = tmp_path / "backups", tmp_path / "root.token"
    backups.mkdir()
    with ServerCluster(tmp_path / "lost", count=1) as lost:
        lost.bootstrap()
        run_coordctl(lost, "operator", "history", "on")
        run_coordctl(lost, "kv", "put", "a", "1")
        run_coordctl(lost, "acl", "bootstrap", "--out", root)
        run_coordctl(lost, "backup", "save", backups, "--keep", "2", "--token-file", root)
        token = root.read_text().strip()
        with lost.client(token=token) as client:
            before = token_and_revision(client)
    for name in ("first", "second"):
        with ServerCluster(tmp_path / name, count=1) as new:
            assert "management token" in recover(new, backups, "--write", status=4)
            assert "Would restore the writes up to 20" in recover(new, backups, "--token-file", root)
            assert not new.servers[0].data.exists()
            assert "warning" not in recover(new, backups, "--token-file", root, "--write")
            new.start()
            new.leader(token)
            assert "already has" in recover(new, backups, "--token-file", root, "--write", status=1)
            with new.client() as anonymous, pytest.raises(DeniedError):
                put(anonymous, "a", b"2")
            with new.client(token=token) as client:
                assert (get_value(client, "a"), get_value(client, "later")) == (b"1", None)
                after = token_and_revision(client)
            assert min(after) > max(before)
            before = after


@pytest.mark.needs("history")
@pytest.mark.parametrize("commit", [pytest.param(row.commit, id=row.release) for row in HISTORY if row.release])
def test_backup_and_archived_log_of_each_release_are_restored(tmp_path: Path, commit: str) -> None:
    backups, release = tmp_path / "backups", {"PYTHONPATH": unpack(tmp_path, commit)}
    with ServerCluster(tmp_path / "lost", count=1) as lost, accepting_old_peers():
        lost.servers[0].environment = release
        lost.bootstrap(wait_for_level=False)
        level = next(row.level for row in HISTORY if row.commit == commit)
        wait_for(lambda: lost.metrics(lost.servers[0])["feature_level"] == level, "the release's level")
        with lost.client() as client:
            put(client, "a", b"1")
        archive_put(lost, backups, "logged", release)
    with ServerCluster(tmp_path / "new", count=1) as new:
        recover(new, backups, "--write")
        if commit == LAST_RELEASE:  # only that release can run beside this version
            new.servers[0].environment = release
        new.start()
        with new.client() as client:
            put(client, "b", b"2")
            for server in (new.join("s2"), new.join("s3")):
                new.operate(server.add_request())
            new.assert_equal_states()
            assert (get_value(client, "a"), get_value(client, "logged")) == (b"1", b"1")
        assert new.metrics(server)["feature_level"] >= OLDEST_SERVED


@pytest.mark.needs("history")
def test_archived_log_spans_the_rise_of_the_feature_level(tmp_path: Path) -> None:
    backups, release = tmp_path / "backups", {"PYTHONPATH": unpack(tmp_path, "0.8.0")}
    with ServerCluster(tmp_path / "upgraded", count=1) as cluster, accepting_old_peers():
        (server,) = cluster.servers
        server.environment = release
        cluster.bootstrap(wait_for_level=False)
        archive_put(cluster, backups, "before", release)
        server.kill()
        stopped_at = time_between_writes()
        server.environment = {}
        server.start()
        archive_put(cluster, backups, "after", {})
        with ServerCluster(tmp_path / "new", count=1) as new:
            assert "Would restore the writes up to 20" in recover(new, backups, "--at", stopped_at)
        run_coordctl(cluster, "backup", "restore", backups, "--at", stopped_at)
        assert [pair.key for pair in cluster.read_all()] == ["before"]
        assert cluster.metrics(server)["feature_level"] == OLDEST_SERVED


def test_keys_of_groups_return_to_the_root_cluster(tmp_path: Path) -> None:
    file = tmp_path / "a.snap"
    with GroupCluster(tmp_path / "lost", 1) as lost:
        lost.bootstrap()
        run_coordctl(lost, "group", "add", "metrics", "--prefix", "metrics/")
        for key in ("app/a", "metrics/a"):
            run_coordctl(lost, "kv", "put", key, "1")
        run_coordctl(lost, "backup", "save", file)
    with GroupCluster(tmp_path / "new", 1) as new:
        assert "group metrics return to the root cluster" in recover(new, file, "--write")
        new.start()
        new.leader()
        assert json.loads(run_coordctl(new, "group", "list", "-o", "json")) == []
        run_coordctl(new, "group", "add", "metrics", "--prefix", "metrics/")
        with new.client() as client:
            assert [pair.key for pair in client.kv_list()] == ["app/a", "metrics/a"]


def test_at_and_cluster_select_the_backup(tmp_path: Path) -> None:
    (backups := tmp_path / "backups").mkdir()
    with ServerCluster(tmp_path / "lost", count=1) as lost:
        lost.bootstrap()
        for value in "12":
            run_coordctl(lost, "kv", "put", "a", value)
            run_coordctl(lost, "backup", "save", backups, "--keep", "2")
    first = min(int(file.stem.rpartition("-")[2]) for file in backups.glob("*.snap"))
    with ServerCluster(tmp_path / "new", count=1) as new:
        command = ["operator", "recover", "--config", str(new.servers[0].config), "--from", str(backups), "--write"]
        assert "unknown-id" in coordctl(new, *command, "--cluster", "unknown-id").stderr
        assert json.loads(run_coordctl(new, *command, "--at", str(first), "-o", "json"))["backup_index"] == first
        new.start()
        with new.client() as client:
            assert retry(lambda: get_value(client, "a")) == b"1"


def test_indexes_exceed_those_of_a_newer_cluster_in_the_source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (backups := tmp_path / "backups").mkdir()
    with ServerCluster(tmp_path / "older", count=1) as older:
        older.bootstrap()
        run_coordctl(older, "operator", "history", "on")
        run_coordctl(older, "backup", "save", backups, "--keep", "2")
    with ServerCluster(tmp_path / "newer", count=1) as newer, opened(next(backups.glob("*.snap"))) as backup:
        monkeypatch.setattr(offline_restore, "_EPOCH", offline_restore._EPOCH - 86_400 * 10**9)  # a clock that is ahead
        offline_restore.restore(offline_restore.read_settings(newer.servers[0].config), backup, "")
        newer.start()
        with newer.client() as client:
            before = token_and_revision(client)
        run_coordctl(newer, "backup", "save", backups, "--keep", "2")
    with ServerCluster(tmp_path / "new", count=1) as new:
        options = "--cluster", backup.first.meta.cluster_id, "--write"
        assert "clock is behind" in recover(new, backups, *options, status=1)
        recover(new, backups, *options, "--lower-indexes")
        new.start()
        with new.client() as client:
            assert min(token_and_revision(client)) > max(before)
