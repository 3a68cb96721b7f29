"""Tests holding, rolling back and finalizing an upgrade from the last release, under load.

Only an upgrade to a higher feature level can be held, so the upgraded servers run this code with one more level.
"""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordd.backups.log_file import log_of
from coordd.messages import levels
from coordd.messages.client import InfoRequest
from tests.support.agents import coordctl, run_coordctl
from tests.support.cluster import ServerProcess
from tests.support.group_cluster import GroupCluster
from tests.support.moments import time_between_writes
from tests.support.released import unpack
from tests.support.waiting import wait_for
from tests.support.writers import Writers, violations

OLD, NEW = levels.OLDEST_SERVED, levels.SUPPORTED + 1
NEXT_VERSION = f"from coordd.messages import levels; levels.SUPPORTED = {NEW}"
"""The content of a `sitecustomize.py`, which also reaches the processes of Raft groups."""

pytestmark = pytest.mark.needs("history")


def newest_in(directory: Path) -> Path:
    return max(directory.glob("*.snap"), key=lambda file: file.stat().st_mtime_ns)


class Upgrade:
    """A cluster of the last release with a Raft group, and writers in both."""

    def __init__(self, cluster: GroupCluster, old_path: str, new_path: str) -> None:
        self.cluster = cluster
        self._old, self._new = {"PYTHONPATH": old_path}, {"PYTHONPATH": new_path}
        for server in cluster.servers:
            server.environment = self._old
        cluster.bootstrap()
        wait_for(lambda: self.levels() == {OLD}, "the old version's level")
        cluster.add_group("metrics")
        cluster.wait_for_group("metrics")
        self.run("group", "move", "metrics/", "--to", "metrics")
        self.writers = {prefix: Writers(cluster.seeds, each=1, prefix=prefix) for prefix in ("root/", "metrics/")}
        for writers in self.writers.values():
            writers.start()

    def run(self, *arguments: str) -> str:
        return run_coordctl(self.cluster, *arguments)

    def old_coordctl(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-P", "-m", "coordd_cli.main", *arguments]
        return subprocess.run(command, env=self.cluster.environment | self._old, capture_output=True, text=True)

    def archive(self, directory: Path) -> str:
        """Archive a backup and its logs with this version. Return a time at which `metrics/v` had the
        value `logged`, while the backup has `saved`."""

        def put(value: str) -> None:
            with self.cluster.client() as client:
                client.kv_put("v", value)
                client.kv_put("metrics/v", value)

        put("saved")
        command = [sys.executable, "-m", "coordd_cli.main", "backup", "follow", str(directory)]
        with subprocess.Popen(command, env=self.cluster.environment) as follower:
            try:
                wait_for(lambda: list(directory.glob("*@metrics.log")), "the group's log")
                put("logged")
                at = time_between_writes()
                put("overwritten")
                backup = newest_in(directory)
                for log in (log_of(backup), log_of(backup, "metrics")):
                    wait_for(lambda: b"overwritten" in log.read_bytes(), "the last write")  # noqa: B023
            finally:
                follower.kill()
        with self.cluster.client() as client:
            client.kv_delete("metrics/v")  # the writers expect only their own keys
        return at

    def levels(self) -> set[object]:
        return {(self.cluster.info(server) or {}).get("feature_level") for server in self.cluster.servers}

    def group_level(self) -> object:
        leader = wait_for(lambda: self.cluster.group_leader("metrics"), "the group's leader")
        with self.cluster.group_client("metrics", leader) as client:
            return client.request(InfoRequest()).figures["feature_level"]

    def restart(self, server: ServerProcess, *, old: bool, **environment: str) -> None:
        assert server.stop() == 0
        server.environment = self._old if old else self._new | environment
        server.start()
        supported = OLD if old else NEW
        wait_for(lambda: (self.cluster.info(server) or {}).get("feature_level_supported") == supported, "the restart")
        self.wait_for_writes()

    def wait_for_writes(self, count: int = 20) -> None:
        for writers in self.writers.values():
            writers.wait_for_progress(count)

    def assert_nothing_lost(self) -> None:
        records = {prefix: writers.finish() for prefix, writers in self.writers.items()}
        with self.cluster.client() as client:
            for prefix in records:
                assert violations(records[prefix], client.kv_list(prefix)) == []
        self.cluster.converged()


@pytest.fixture
def upgrade(tmp_path: Path) -> Iterator[Upgrade]:
    (old := tmp_path / "old").mkdir()
    (new := tmp_path / "new").mkdir()
    (new / "sitecustomize.py").write_text(NEXT_VERSION)
    with GroupCluster(tmp_path / "cluster") as cluster:
        upgrade = Upgrade(cluster, unpack(old), str(new))
        try:
            yield upgrade
        finally:
            for writers in upgrade.writers.values():
                writers.stop()


@pytest.mark.gate
def test_upgrade_held_by_default_is_rolled_back_without_loss(upgrade: Upgrade, tmp_path: Path) -> None:
    for server in upgrade.cluster.servers:
        upgrade.restart(server, old=False)
    upgrade.wait_for_writes(200)
    assert (upgrade.levels(), upgrade.group_level()) == ({OLD}, OLD)
    assert "can be rolled back. It is held" in upgrade.run("operator", "upgrade", "status")
    (backups := tmp_path / "backups").mkdir()
    at = upgrade.archive(backups)
    for server in upgrade.cluster.servers:
        upgrade.restart(server, old=True)
    upgrade.assert_nothing_lost()
    saved = upgrade.old_coordctl("backup", "show", str(newest_in(backups)), "metrics/v")
    logged = upgrade.old_coordctl("backup", "show", str(backups), "metrics/v", "--at", at)
    assert (saved.stdout, logged.stdout) == ("saved", "logged"), saved.stderr + logged.stderr


def test_upgrade_held_by_command_survives_restarts_until_it_is_finalized(upgrade: Upgrade) -> None:
    first, *others = upgrade.cluster.servers
    upgrade.restart(first, old=False, COORDD_UPGRADE_HOLD="false")
    upgrade.run("operator", "upgrade", "hold")
    assert "upgrade s2, s3" in coordctl(upgrade.cluster, "operator", "upgrade", "finalize").stderr
    for server in (*others, first):  # the first holder restarts last, so another server leads
        upgrade.restart(server, old=False, COORDD_UPGRADE_HOLD="false")

    def holds() -> list[tuple[int, bool]]:
        rows = json.loads(upgrade.run("--output", "json", "operator", "upgrade", "status"))
        return [(row["level"], row["holds"]) for row in rows]

    wait_for(lambda: holds() == [(OLD, True)] * 3, "all servers to adopt the hold")
    upgrade.run("operator", "upgrade", "finalize")
    assert holds() == [(NEW, False)] * 3
    assert "is final, and can't be rolled back" in upgrade.run("operator", "upgrade", "hold")
    wait_for(lambda: upgrade.group_level() == NEW, "the group's level")
    upgrade.wait_for_writes()
    upgrade.assert_nothing_lost()
