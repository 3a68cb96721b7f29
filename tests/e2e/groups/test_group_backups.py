"""Tests that one backup covers the keys of all Raft groups."""

import json
import re
import subprocess
import sys
from functools import partial
from pathlib import Path

from tests.support.agents import coordctl, coordctl_output, run_coordctl
from tests.support.group_cluster import GroupCluster
from tests.support.moments import time_between_writes
from tests.support.waiting import wait_for

COORDCTL_WITHOUT_GROUPS = """
from unittest import mock
from coordd.errors import NoLeaderError
from coordd_cli.main import main

with mock.patch("coordd_cli.core.connect.Link.to_group", side_effect=NoLeaderError("no leader")):
    main()
"""
"""Fails at once where the real command waits a minute for a group that has no quorum."""


def test_backup_restores_each_key_to_its_current_group(tmp_path: Path) -> None:
    all_keys, before, of_group = (str(tmp_path / f"{name}.snap") for name in ("all", "before", "group"))

    def keys(cluster: GroupCluster) -> dict[str, str]:
        return {row["key"]: row["value"] for row in json.loads(coordctl_output(cluster, "kv", "list", "-o", "json"))}

    def change(cluster: GroupCluster) -> None:
        for key in keys(cluster):
            coordctl_output(cluster, "kv", "delete", key)
        coordctl_output(cluster, "kv", "put", "metrics/new", "1")

    expected = {"app/a": "1", "metrics/a": "1"}
    with GroupCluster(tmp_path / "one", 1) as cluster:
        cluster.bootstrap()
        for key in expected:
            coordctl_output(cluster, "kv", "put", key, "1")
        coordctl_output(cluster, "operator", "history", "on", "--keep", "3600")
        coordctl_output(cluster, "backup", "save", before)
        coordctl_output(cluster, "group", "add", "metrics", "--prefix", "metrics/")
        coordctl_output(cluster, "backup", "save", all_keys)
        assert coordctl_output(cluster, "backup", "show", all_keys, "metrics/a") == "1"
        assert "metrics (1 keys)" in coordctl_output(cluster, "backup", "check", all_keys)
        for file in (before, all_keys):
            change(cluster)
            coordctl_output(cluster, "backup", "restore", file)
            assert keys(cluster) == expected
        change(cluster)
        coordctl_output(cluster, "backup", "restore", all_keys, "--prefix", "metrics/")
        assert keys(cluster) == {"metrics/a": "1", "metrics/new": "1"}

        (group,) = json.loads(coordctl_output(cluster, "group", "list", "-o", "json"))
        coordctl_output(cluster, "backup", "save", of_group, "--server", group["addresses"][0])
        coordctl_output(cluster, "kv", "put", "app/a", "2")
        assert "only the keys of the group metrics" in coordctl_output(cluster, "backup", "restore", of_group, status=1)
        assert keys(cluster)["app/a"] == "2"
    with GroupCluster(tmp_path / "two", 1) as cluster:
        cluster.bootstrap()
        assert "only the keys of the group metrics" in coordctl_output(cluster, "backup", "restore", of_group, status=1)
        assert "--lower-indexes" in coordctl_output(cluster, "backup", "restore", all_keys, status=1)
        coordctl_output(cluster, "backup", "restore", all_keys, "--lower-indexes")
        assert keys(cluster) == expected
        indexes = [row["index"] for row in json.loads(coordctl_output(cluster, "timeline", "-o", "json"))]
        assert indexes[-1] == 0  # an event of the backed-up cluster
        assert json.loads(coordctl_output(cluster, "operator", "history", "-o", "json"))["keep_ms"] == 3_600_000


def test_backup_follow_archives_the_log_of_a_group(tmp_path: Path) -> None:
    directory = tmp_path / "backups"
    directory.mkdir()
    with GroupCluster(tmp_path, 1) as cluster:
        cluster.bootstrap()

        run = partial(run_coordctl, cluster)

        command = [sys.executable, "-m", "coordd_cli.main", "backup", "follow", str(directory)]
        with subprocess.Popen(command, env=cluster.environment) as follower:
            run("group", "add", "metrics", "--prefix", "metrics/")
            wait_for(lambda: list(directory.glob("*@metrics.log")), "a log of the group")
            run("kv", "put", "metrics/a", "1")
            between = time_between_writes()
            run("kv", "put", "metrics/a", "2")
            run("kv", "put", "app/a", "1")  # advances the root cluster's log past that time
            at = ("backup", "restore", str(directory), "--at", between)
            wait_for(lambda: coordctl(cluster, *at, "--prefix", "metrics/", "--dry-run").returncode == 0, "the log")
            run(*at)
            assert run("kv", "get", "metrics/a") == "1"
            run("backup", "save", "--keep", "1", str(directory))
            wait_for(lambda: len(list(directory.glob("*@metrics.log"))) == 1, "a log beside the new backup")
            follower.terminate()


def test_point_in_time_restore_refuses_a_gap_in_the_log_of_a_group(tmp_path: Path) -> None:
    directory = tmp_path / "backups"
    directory.mkdir()
    with GroupCluster(tmp_path, 1) as cluster:
        cluster.bootstrap()

        def show(key: str, at: str) -> subprocess.CompletedProcess[str]:
            return coordctl(cluster, "backup", "show", str(directory), key, "--at", at)

        def put_both(value: str) -> str:
            with cluster.client() as client:
                client.kv_put("m/v", value)
                client.kv_put("r", value)
            return time_between_writes()

        run_coordctl(cluster, "group", "add", "m", "--prefix", "m/")
        command = [sys.executable, "-m", "coordd_cli.main", "backup", "follow", str(directory)]
        with subprocess.Popen(command, env=cluster.environment) as follower:
            try:
                wait_for(lambda: list(directory.glob("*@m.log")), "a log of the group")
                idle = put_both("2")
                wait_for(lambda: show("m/v", idle).stdout == "2", "both logs to be complete without a later write")
                kept = {file: file.read_bytes() for file in directory.glob("*@m.*")}
                in_gap = put_both("3")
                wait_for(lambda: show("m/v", in_gap).stdout == "3", "the later writes")
                run_coordctl(cluster, "kv", "put", "m/last", "1")
                wait_for(lambda: show("m/last", "latest").stdout == "1", "a write after the root's last one")
            finally:
                follower.kill()
        for file, content in kept.items():  # as if only the group's log had been compacted meanwhile
            file.write_bytes(content)
        limited = show("r", "latest")
        assert (limited.stdout, "the log of the group m is complete only until" in limited.stderr) == ("2", True)
        put_both("4")
        run_coordctl(cluster, "backup", "save", "--keep", "5", str(directory))
        after = put_both("5")

        assert [show(key, "latest").stdout for key in ("r", "m/v")] == ["4", "4"]
        refused = show("r", in_gap)
        assert (refused.returncode, "the group m does not reach that moment" in refused.stderr) == (3, True)
        before_gap, after_gap = re.findall(r"\d{4}-\S+\+00:00", refused.stderr)
        assert idle <= before_gap < in_gap < after_gap < after
        assert [show(key, before_gap).stdout for key in ("r", "m/v")] == ["2", "2"]
        assert coordctl(cluster, "backup", "restore", str(directory), "--at", in_gap).returncode == 3

        for mark in directory.glob("*.complete"):  # an earlier version wrote none
            mark.unlink()
        assert show("r", in_gap).returncode == 3


def test_failed_save_keeps_the_last_complete_backup(tmp_path: Path) -> None:
    nightly, incomplete, directory = tmp_path / "nightly.snap", tmp_path / "nightly.snap.partial", tmp_path / "backups"
    directory.mkdir()
    with GroupCluster(tmp_path, 1) as cluster:
        cluster.bootstrap()

        run = partial(coordctl_output, cluster)

        def save_without_the_group(*arguments: str | Path) -> None:
            command = [sys.executable, "-c", COORDCTL_WITHOUT_GROUPS, "backup", "save", *arguments]
            done = subprocess.run(command, env=cluster.environment, capture_output=True, text=True, timeout=120)
            assert (done.returncode, "(g: " in done.stderr) == (1, True), done.stderr

        for key in ("app/a", "m/a"):
            run("kv", "put", key, "1")
        run("group", "add", "g", "--prefix", "m/")
        save_without_the_group(nightly)
        assert not cluster.metrics(cluster.leader())["has_backup"]
        run("backup", "save", nightly)
        wait_for(lambda: cluster.metrics(cluster.leader())["has_backup"], "the record of the backup")
        run("backup", "save", "--keep", "1", directory)
        complete, (kept,) = nightly.read_bytes(), directory.iterdir()

        save_without_the_group(nightly)
        for _ in range(2):
            save_without_the_group("--keep", "1", directory)
        assert nightly.read_bytes() == complete
        assert sorted(file.suffix for file in directory.iterdir()) == [".partial", ".snap"]
        assert kept.exists()
        assert "lacks the keys of group g" in run("backup", "check", incomplete, status=1)
        assert "lacks the keys of group g" in run("backup", "show", incomplete, "m/a", status=1)
        assert run("backup", "show", incomplete, "app/a") == "1"
        assert "lacks the keys of group g" in run("backup", "restore", incomplete, "--prefix", "", "--yes")
        assert "lacks the keys of group g" in run("backup", "restore", incomplete)
        assert run("kv", "get", "m/a").strip() == "1"
        run("backup", "save", "--keep", "1", directory)
        assert [file.suffix for file in directory.iterdir()] == [".snap"]

        run("kv", "put", "n/a", "1")
        save_without_the_group(nightly)
        for change in (("move", "n/", "--to", "g"), ("merge", "g")):  # the owner of m/ is restored too
            run("group", *change)
            for key in ("m/a", "n/a", "n/new"):
                run("kv", "put", key, change[0])
            run("backup", "restore", incomplete)
            keys = {row["key"]: row["value"] for row in json.loads(run("kv", "list", "-o", "json"))}
            assert keys == {"app/a": "1", "m/a": change[0], "n/a": "1"}


def test_archiver_begins_while_a_group_is_unreachable(tmp_path: Path) -> None:
    (directory := tmp_path / "backups").mkdir()
    with GroupCluster(tmp_path, 1) as cluster:
        cluster.bootstrap()
        run_coordctl(cluster, "group", "add", "g", "--prefix", "m/")
        command = [sys.executable, "-c", COORDCTL_WITHOUT_GROUPS, "backup", "follow", directory]
        with subprocess.Popen(command, env=cluster.environment, stderr=subprocess.PIPE, text=True) as follower:
            try:
                wait_for(lambda: follower.poll() or list(directory.glob("*.log")), "a log of the root cluster")
                assert follower.poll() is None
                run_coordctl(cluster, "kv", "put", "r", "archived")
                wait_for(lambda: b"archived" in next(directory.glob("*.log")).read_bytes(), "the write")
            finally:
                follower.kill()
            assert "lacks the keys of some groups" in follower.communicate()[1]
        assert not cluster.metrics(cluster.leader())["has_backup"]
        assert [file.suffix for file in sorted(directory.glob("state-*"))] == [".complete", ".log", ".partial"]
