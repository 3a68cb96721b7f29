"""`coordctl backup follow` and point-in-time restore with `restore --at`."""

import json
import os
import select
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import pytest

from coordd.backups.archive_file import read_meta
from coordd.backups.log_file import BackupLog, Start, cluster_in, log_of, read_entries
from coordd.messages.archive import FollowLog
from coordd.messages.client import Error
from coordd.messages.command import KvPut
from coordd_cli.backups import log_follower
from coordd_cli.backups.files import kept_in
from tests.support.moments import time_between_writes
from tests.support.waiting import TIMEOUT_S, wait_for
from tests.unit.cli.small_cluster import SmallCluster, small_cluster
from tests.unit.cli.support import COORDCTL, Cli

pytestmark = pytest.mark.processes

Environment = dict[str, str]


def logged(directory: Path, cluster: str = "c1") -> int:
    """Return the last index in the cluster's newest archived log."""
    logs = [log for log in map(log_of, kept_in(directory)) if cluster_in(log) == cluster]
    return max((entry.index for entry in read_entries(logs[-1])), default=0) if logs else 0


@contextmanager
def following(
    server: SmallCluster, environment: Environment, directory: Path, wrapper: Sequence[str] = ()
) -> Iterator[subprocess.Popen[str]]:
    command = [*wrapper, *COORDCTL, *server.option, "backup", "follow", str(directory)]
    with subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def test_restore_to_a_time_or_index_between_two_writes(
    cli: Cli, server: SmallCluster, environment: Environment, tmp_path: Path
) -> None:
    cli("kv", "put", "a", "first")
    with following(server, environment, tmp_path):
        wait_for(lambda: list(tmp_path.glob("state-*.log")), "a backup with a log")
        cli("kv", "put", "a", "second")
        between = time_between_writes()
        third = cli("kv", "put", "a", "third", "--output", "json")
        cli("kv", "put", "a", "fourth")
        last = json.loads(third)["index"] + 1
        wait_for(lambda: logged(tmp_path) >= last, "all entries")
    assert cli("backup", "show", str(tmp_path), "a", "--at", between) == "second"
    assert cli("kv", "get", "a") == "fourth"
    cli("backup", "restore", str(tmp_path), "--at", between)
    assert cli("kv", "get", "a") == "second"
    cli("backup", "restore", str(tmp_path), "--at", str(last - 1))
    assert cli("kv", "get", "a") == "third"
    assert "ends at index" in cli("backup", "restore", str(tmp_path), "--at", str(last + 1000), status=3)
    assert "no backup from before" in cli("backup", "restore", str(tmp_path), "--at", "2001-01-01T00:00:00Z", status=3)
    for text, reason in (("noon", "neither an index nor a time"), ("2026-03-01T14:05:00", "needs a time zone")):
        assert reason in cli("backup", "restore", str(tmp_path), "--at", text, status=2)
    assert cli("kv", "get", "a") == "third"


def test_log_continues_after_a_kill_and_with_each_new_backup(
    cli: Cli, server: SmallCluster, environment: Environment, tmp_path: Path
) -> None:
    cli("kv", "put", "a", "1")
    with following(server, environment, tmp_path):
        wait_for(lambda: list(tmp_path.glob("state-*.log")), "a backup with a log")
    while_away = json.loads(cli("kv", "put", "a", "2", "--output", "json"))["index"]
    with following(server, environment, tmp_path):
        wait_for(lambda: logged(tmp_path) >= while_away, "the entries written meanwhile")
        cli("backup", "save", "--keep", "2", str(tmp_path))
        wait_for(lambda: len(list(tmp_path.glob("state-*.log"))) == 2, "a log beside the new backup")
        later = json.loads(cli("kv", "put", "a", "3", "--output", "json"))["index"]
        wait_for(lambda: logged(tmp_path) >= later, "the later entry")
    cli("backup", "restore", str(tmp_path), "--at", str(while_away))
    assert cli("kv", "get", "a") == "2"
    cli("backup", "save", "--keep", "1", str(tmp_path))
    assert list(tmp_path.glob("*.log")) == []


def test_second_follower_waits_and_takes_over(
    cli: Cli, server: SmallCluster, environment: Environment, tmp_path: Path
) -> None:
    cli("kv", "put", "a", "1")
    with following(server, environment, tmp_path) as first:
        wait_for(lambda: list(tmp_path.glob("state-*.log")), "a backup with a log")
        with following(server, environment, tmp_path) as second:
            assert second.stderr is not None
            assert select.select([second.stderr], [], [], TIMEOUT_S)[0]
            assert "waiting" in second.stderr.readline()
            for value in (b"2", b"3"):
                server.seed(KvPut("a", value))
                wait_for(lambda: logged(tmp_path) == server.state.last_index, "the entry")
                first.kill()
    (file,) = kept_in(tmp_path)
    assert "--at latest" in cli.run("backup", "restore", str(file)).stderr
    assert cli("kv", "get", "a") == "1"
    cli("backup", "restore", str(tmp_path), "--at", "latest")
    assert cli("kv", "get", "a") == "3"


def test_gap_in_the_log_starts_a_new_backup(
    cli: Cli, server: SmallCluster, environment: Environment, tmp_path: Path
) -> None:
    cli("kv", "put", "a", "1")
    with following(server, environment, tmp_path) as process:
        wait_for(lambda: list(tmp_path.glob("state-*.log")), "a backup with a log")
        seen = json.loads(cli("kv", "put", "a", "2", "--output", "json"))["index"]
        wait_for(lambda: logged(tmp_path) >= seen, "the entry")
        server.errors[FollowLog] = Error("not-found", "the log begins behind entry 9")
        wait_for(lambda: len(list(tmp_path.glob("state-*.log"))) > 1, "another backup")
        assert process.stderr is not None
        assert "the log begins behind entry 9" in process.stderr.readline()
        assert "raise their trailing_entries" in process.stderr.readline()
        assert len(list(tmp_path.glob("state-*.snap"))) == 2  # only one new backup
        del server.errors[FollowLog]
        last = json.loads(cli("kv", "put", "a", "3", "--output", "json"))["index"]
        wait_for(lambda: logged(tmp_path) >= last, "the later entry")


def test_follow_survives_damaged_and_deleted_backups(
    cli: Cli, server: SmallCluster, environment: Environment, tmp_path: Path
) -> None:
    cli("kv", "put", "a", "1")
    damaged = tmp_path / "state-20990101T000000Z-1.snap"
    damaged.write_bytes(b"x")
    with following(server, environment, tmp_path):
        wait_for(lambda: list(tmp_path.glob("state-*.log")), "a backup with a log")
        last = json.loads(cli("kv", "put", "a", "2", "--output", "json"))["index"]
        wait_for(lambda: logged(tmp_path) >= last, "the log beside the intact backup")
        for file in tmp_path.iterdir():
            file.unlink(missing_ok=True)  # it may be replaced meanwhile
        wait_for(lambda: list(tmp_path.glob("state-*.log")), "another backup with a log")


@pytest.mark.needs("root")
def test_backup_by_root_belongs_to_the_owner_of_its_directory(cli: Cli, tmp_path: Path) -> None:
    os.chown(tmp_path, 1234, 4321)
    cli("backup", "save", "--keep", "2", str(tmp_path))
    cli("backup", "save", str(tmp_path / "named"))
    owners = [(file.stat().st_uid, file.stat().st_gid) for file in (*kept_in(tmp_path), tmp_path / "named")]
    assert owners == [(1234, 4321), (0, 0)]


@pytest.mark.parametrize("suffix", [".snap", ".log"])
def test_follow_begins_a_new_backup_after_an_unreadable_file(
    cli: Cli, server: SmallCluster, environment: Environment, tmp_path: Path, suffix: str
) -> None:
    cli("kv", "put", "a", "1")
    with following(server, environment, tmp_path):
        (log,) = wait_for(lambda: list(tmp_path.glob("state-*.log")), "a backup with a log")
    log.with_suffix(suffix).chmod(0)
    # Root reads any file, unless it gives up that capability.
    wrapper = ["setpriv", "--bounding-set=-dac_override,-dac_read_search"] if os.geteuid() == 0 else []
    cli("kv", "put", "a", "2")
    with following(server, environment, tmp_path, wrapper):
        wait_for(lambda: len(list(tmp_path.glob("state-*.log"))) == 2, "another backup with a log")
        last = json.loads(cli("kv", "put", "a", "3", "--output", "json"))["index"]
        wait_for(lambda: logged(tmp_path) >= last, "the later entry")
    assert len(kept_in(tmp_path)) == 2
    assert cli("backup", "show", str(tmp_path), "a", "--at", str(last)) == "3"


@pytest.mark.needs("root")
def test_backups_of_another_user_are_neither_removed_nor_followed(
    cli: Cli, server: SmallCluster, environment: Environment, tmp_path: Path
) -> None:
    """They may belong to another cluster, whose archiver would answer each new backup with its own."""
    wrapper = ["setpriv", "--bounding-set=-dac_override,-dac_read_search"]
    foreign = [tmp_path / f"state-{year}0101T000000Z-1.snap" for year in (2020, 2099)]

    def add(file: Path) -> None:
        (temporary := tmp_path / "new").touch(0o600)
        os.chown(temporary, 1234, 1234)
        temporary.rename(file)

    add(foreign[0])
    cli("kv", "put", "a", "1")
    with following(server, environment, tmp_path, wrapper):
        (log,) = wait_for(lambda: list(tmp_path.glob("state-*.log")), "a backup with a log")
        add(foreign[1])
        for value in "23":
            last = json.loads(cli("kv", "put", "a", value, "--output", "json"))["index"]
            wait_for(lambda last=last: logged(tmp_path) >= last, "the later entry")
    logs = list(tmp_path.glob("state-*.log"))
    command = [*wrapper, *COORDCTL, *server.option, "backup", "save", "--keep", "1", str(tmp_path)]
    saved = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S, check=True)
    assert (logs, [file.exists() for file in foreign], len(kept_in(tmp_path))) == ([log], [True, True], 3)
    assert f"warning: --keep ignores backups that this user may not read, such as {foreign[0]}" in saved.stderr


def test_damaged_backup_is_removed_unless_its_log_names_another_cluster(cli: Cli, tmp_path: Path) -> None:
    files = {cluster: tmp_path / f"state-20200101T000000Z-{n}.snap" for n, cluster in enumerate(("c1", "other", ""))}
    for cluster, file in files.items():
        file.write_bytes(b"x")
        BackupLog(log_of(file), Start(1, 1, cluster)).close()
    cli("backup", "save", "--keep", "1", str(tmp_path))
    assert [cluster for cluster, file in files.items() if file.exists()] == ["other"]


def test_follow_without_permission_fails(cli: Cli, server: SmallCluster, tmp_path: Path) -> None:
    cli("kv", "put", "a", "1")
    server.errors[FollowLog] = Error("denied", "acl:write is needed")
    assert "acl:write is needed" in cli("backup", "follow", str(tmp_path), status=4)
    for command in (["follow"], ["save", "--keep", "3"]):
        assert "create it first: install -d" in cli("backup", *command, str(tmp_path / "none"), status=1)


def test_two_clusters_in_one_directory_keep_separate_backups(
    server: SmallCluster, environment: Environment, tmp_path: Path
) -> None:
    """Both clusters have the same name, as after a new bootstrap."""
    with small_cluster() as other:
        other.cluster_id = "c2"
        clusters = (server, other)
        for cluster in clusters:
            cluster.seed(KvPut("a", cluster.cluster_id.encode()))
        with following(server, environment, tmp_path), following(other, environment, tmp_path):
            wait_for(lambda: len(list(tmp_path.glob("state-*.log"))) == 2, "a log of each")
            for cluster in clusters:
                Cli(environment, cluster.option)("backup", "save", "--keep", "1", str(tmp_path))
            now = time_between_writes()
            for cluster in clusters:
                cluster.seed(KvPut("a", b"later"))
                wait_for(lambda own=cluster: logged(tmp_path, own.cluster_id) == own.state.last_index, "the entry")
        assert sorted(map(owner, tmp_path.glob("state-*.snap"))) == ["c1", "c2"]

        def show(cluster: SmallCluster, *options: str, status: int = 0) -> str:
            run = Cli(environment, cluster.option)
            return run("backup", "show", str(tmp_path), "a", "--at", now, *options, status=status)

        assert (show(server), show(other), show(server, "--cluster", "c2")) == ("c1", "c2", "c2")
        assert "name one by its id" in show(server, "--cluster", "test", status=2)
        assert "only of" in show(server, "--cluster", "c3", status=3)


def owner(backup: Path) -> str:
    with backup.open("rb") as file:
        return read_meta(file).cluster_id


def test_groups_are_polled_again_soon_after_a_timeout(cli: Cli, tmp_path: Path) -> None:
    cli("backup", "save", "--keep", "1", str(tmp_path))
    with (
        mock.patch.object(log_follower, "LogFollower"),
        mock.patch.object(log_follower, "places", return_value=None) as fetch_shard_map,
        mock.patch.object(log_follower, "time") as clock,
    ):
        followers = log_follower.Followers(mock.Mock(), tmp_path, mock.Mock())
        for now in (0.0, 60.0):
            clock.monotonic.return_value = now
            followers.run_once()
    assert fetch_shard_map.call_count == 2
