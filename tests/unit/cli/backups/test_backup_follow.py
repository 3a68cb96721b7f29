"""`coordctl backup follow` and `restore --at`: back to a moment between two writes."""

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

from coordd.backups.archive_file import read_meta
from coordd.backups.log_file import cluster_in, read_entries
from coordd.messages.archive import FollowLog
from coordd.messages.client import Error
from coordd.messages.command import KvPut
from tests.e2e.cluster import wait_for
from tests.unit.cli.small_cluster import SmallCluster, coordctl, small_cluster

Environment = dict[str, str]


def logged(directory: Path, cluster: str = "c1") -> int:
    """The last index in the cluster's newest log."""
    logs = sorted(log for log in directory.glob("state-*.log") if cluster_in(log) == cluster)
    return max((one.index for one in read_entries(logs[-1])), default=0) if logs else 0


@contextmanager
def following(server: SmallCluster, environment: Environment, directory: Path) -> Iterator["subprocess.Popen[str]"]:
    command = [sys.executable, "-m", "coordd_cli.main", *server.option, "backup", "follow", str(directory)]
    with subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def runner(server: SmallCluster, environment: Environment) -> Callable[..., str]:
    def run(*arguments: str, status: int = 0) -> str:
        done = coordctl(*server.option, *arguments, environment=environment)
        assert done.returncode == status, done.stderr
        return done.stdout + done.stderr

    return run


def test_back_to_a_moment_between_two_writes(server: SmallCluster, environment: Environment, tmp_path: Path) -> None:
    run = runner(server, environment)
    run("kv", "put", "a", "first")
    with following(server, environment, tmp_path):
        wait_for(lambda: list(tmp_path.glob("state-*.log")), "a backup with a log")
        run("kv", "put", "a", "second")
        between = datetime.now(UTC).isoformat()
        third = run("kv", "put", "a", "third", "--output", "json")
        run("kv", "put", "a", "fourth")
        last = json.loads(third)["index"] + 1
        wait_for(lambda: logged(tmp_path) >= last, "all entries")
    assert run("backup", "show", str(tmp_path), "a", "--at", between) == "second"
    assert run("kv", "get", "a") == "fourth"
    run("backup", "restore", str(tmp_path), "--at", between)
    assert run("kv", "get", "a") == "second"
    run("backup", "restore", str(tmp_path), "--at", str(last - 1))
    assert run("kv", "get", "a") == "third"
    assert "ends at index" in run("backup", "restore", str(tmp_path), "--at", str(last + 1000), status=3)
    assert "no backup from before" in run("backup", "restore", str(tmp_path), "--at", "2001-01-01T00:00:00Z", status=3)
    for text, reason in (("noon", "neither an index nor a time"), ("2026-03-01T14:05:00", "needs a time zone")):
        assert reason in run("backup", "restore", str(tmp_path), "--at", text, status=2)
    assert run("kv", "get", "a") == "third"


def test_log_continues_after_a_kill_and_with_each_new_backup(
    server: SmallCluster, environment: Environment, tmp_path: Path
) -> None:
    run = runner(server, environment)
    run("kv", "put", "a", "1")
    with following(server, environment, tmp_path):
        wait_for(lambda: list(tmp_path.glob("state-*.log")), "a backup with a log")
    while_away = json.loads(run("kv", "put", "a", "2", "--output", "json"))["index"]
    with following(server, environment, tmp_path):
        wait_for(lambda: logged(tmp_path) >= while_away, "what was written meanwhile")
        run("backup", "save", "--keep", "2", str(tmp_path))
        wait_for(lambda: len(list(tmp_path.glob("state-*.log"))) == 2, "a log beside the new backup")
        later = json.loads(run("kv", "put", "a", "3", "--output", "json"))["index"]
        wait_for(lambda: logged(tmp_path) >= later, "what came behind it")
    run("backup", "restore", str(tmp_path), "--at", str(while_away))
    assert run("kv", "get", "a") == "2"
    run("backup", "save", "--keep", "1", str(tmp_path))
    assert list(tmp_path.glob("*.log")) == []


def test_a_gap_begins_a_new_backup(server: SmallCluster, environment: Environment, tmp_path: Path) -> None:
    run = runner(server, environment)
    run("kv", "put", "a", "1")
    with following(server, environment, tmp_path) as process:
        wait_for(lambda: list(tmp_path.glob("state-*.log")), "a backup with a log")
        seen = json.loads(run("kv", "put", "a", "2", "--output", "json"))["index"]
        wait_for(lambda: logged(tmp_path) >= seen, "the entry")
        server.errors[FollowLog] = Error("not-found", "the log begins behind entry 9")
        wait_for(lambda: len(list(tmp_path.glob("state-*.log"))) > 1, "another backup")
        assert process.stderr is not None
        assert "the log begins behind entry 9" in process.stderr.readline()
        assert "raise their trailing_entries" in process.stderr.readline()
        assert len(list(tmp_path.glob("state-*.snap"))) == 2  # and not one after the other
        del server.errors[FollowLog]
        last = json.loads(run("kv", "put", "a", "3", "--output", "json"))["index"]
        wait_for(lambda: logged(tmp_path) >= last, "what came behind it")


def test_damaged_and_removed_backups_do_not_end_it(
    server: SmallCluster, environment: Environment, tmp_path: Path
) -> None:
    run = runner(server, environment)
    run("kv", "put", "a", "1")
    damaged = tmp_path / "state-20990101T000000Z-1.snap"
    damaged.write_bytes(b"x")
    with following(server, environment, tmp_path):
        wait_for(lambda: list(tmp_path.glob("state-*.log")), "a backup with a log")
        last = json.loads(run("kv", "put", "a", "2", "--output", "json"))["index"]
        wait_for(lambda: logged(tmp_path) >= last, "the log beside the whole one")
        for one in tmp_path.iterdir():
            one.unlink(missing_ok=True)  # it may be replaced meanwhile
        wait_for(lambda: list(tmp_path.glob("state-*.log")), "another backup with a log")


def test_follow_without_permission_fails(server: SmallCluster, environment: Environment, tmp_path: Path) -> None:
    run = runner(server, environment)
    run("kv", "put", "a", "1")
    server.errors[FollowLog] = Error("denied", "acl:write is needed")
    assert "acl:write is needed" in run("backup", "follow", str(tmp_path), status=4)
    for command in (["follow"], ["save", "--keep", "3"]):
        assert "create it first: install -d" in run("backup", *command, str(tmp_path / "none"), status=1)


def test_two_clusters_in_one_directory_keep_separate_backups(
    server: SmallCluster, environment: Environment, tmp_path: Path
) -> None:
    """Both have one name, as after a cluster was founded anew."""
    with small_cluster() as other:
        other.cluster_id = "c2"
        clusters = (server, other)
        for cluster in clusters:
            cluster.seed(KvPut("a", cluster.cluster_id.encode()))
        with following(server, environment, tmp_path), following(other, environment, tmp_path):
            wait_for(lambda: len(list(tmp_path.glob("state-*.log"))) == 2, "a log of each")
            for cluster in clusters:
                runner(cluster, environment)("backup", "save", "--keep", "1", str(tmp_path))
            now = datetime.now(UTC).isoformat()
            for cluster in clusters:
                cluster.seed(KvPut("a", b"later"))
                wait_for(lambda own=cluster.cluster_id: logged(tmp_path, own) == 2, "the entry")  # type: ignore[misc]
        assert sorted(map(owner, tmp_path.glob("state-*.snap"))) == ["c1", "c2"]

        def show(cluster: SmallCluster, *options: str, status: int = 0) -> str:
            run = runner(cluster, environment)
            return run("backup", "show", str(tmp_path), "a", "--at", now, *options, status=status)

        assert (show(server), show(other), show(server, "--cluster", "c2")) == ("c1", "c2", "c2")
        assert "name one by its id" in show(server, "--cluster", "test", status=2)
        assert "only of" in show(server, "--cluster", "c3", status=3)


def owner(backup: Path) -> str:
    with backup.open("rb") as file:
        return read_meta(file).cluster_id
