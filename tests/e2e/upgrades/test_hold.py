"""Tests holding, rolling back and finalizing an upgrade from an earlier release, under load."""

import json
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from coordd.backups.log_file import log_of
from coordd.errors import ConflictError
from coordd.messages import levels
from coordd.messages.client import InfoRequest
from coordd.messages.command import KvPut, Step, Transaction
from package_version import HISTORY
from tests.e2e.expiring_keys import HOUR_MS, expiry_date, put_expiring, wait_for_expiry
from tests.support.agents import coordctl, run_coordctl
from tests.support.cluster import ServerProcess, retry
from tests.support.group_cluster import GroupCluster
from tests.support.moments import time_between_writes
from tests.support.released import LAST_RELEASE_OF_A_LOWER_LEVEL, unpack
from tests.support.waiting import wait_for
from tests.support.writers import Writers, violations

BEFORE_HOLDS = "d2d2f475"
"""The last release whose servers don't support `coordctl operator upgrade hold`."""
LEVELS = {milestone.commit: milestone.level for milestone in HISTORY}

pytestmark = pytest.mark.needs("history")


def newest_in(directory: Path) -> Path:
    return max(directory.glob("*.snap"), key=lambda file: file.stat().st_mtime_ns)


class Upgrade:
    """A cluster of an earlier release with a Raft group, and writers in both."""

    def __init__(self, cluster: GroupCluster, old_path: str, old_level: int) -> None:
        self.cluster, self.old_level = cluster, old_level
        self._old = {"PYTHONPATH": old_path}
        for server in cluster.servers:
            server.environment = self._old
        cluster.bootstrap()
        wait_for(lambda: self.levels() == {self.old_level}, "the old version's level")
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

    def assert_ttl_is_refused(self) -> None:
        """Check puts and transactions, in one Raft group and across both. Without the TTL, each must work."""
        keys = ["ttl", "metrics/ttl"]

        def writes(ttl_ms: int) -> list[KvPut | Transaction]:
            puts = [KvPut(key, b"x", ttl_ms=ttl_ms) for key in keys]
            steps = tuple(Step(change=put) for put in puts)
            return [*puts, *(Transaction(part) for part in (steps[:1], steps[1:], steps))]

        with self.cluster.client() as client:
            for write in writes(HOUR_MS):
                with pytest.raises(ConflictError, match="coordctl operator upgrade finalize"):
                    retry(partial(client.write, write))
            assert [client.kv_get(key) for key in keys] == [None, None]
            for write in writes(0):
                retry(partial(client.write, write))
            assert [expiry_date(client, key) for key in keys] == [0, 0]
            client.kv_delete("metrics/ttl")  # the writers expect only their own keys

    def levels(self) -> set[object]:
        return {(self.cluster.info(server) or {}).get("feature_level") for server in self.cluster.servers}

    def group_level(self) -> object:
        leader = wait_for(lambda: self.cluster.group_leader("metrics"), "the group's leader")
        with self.cluster.group_client("metrics", leader) as client:
            return client.request(InfoRequest()).figures["feature_level"]

    def restart(self, server: ServerProcess, *, old: bool, **environment: str) -> None:
        assert server.stop() == 0
        server.environment = self._old if old else environment
        server.start()
        supported = self.old_level if old else levels.SUPPORTED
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
def upgrade(tmp_path: Path, release: str) -> Iterator[Upgrade]:
    (tmp_path / "old").mkdir()
    with GroupCluster(tmp_path / "cluster", fails_nodes=True) as cluster:  # older versions lack the timeout's setting
        upgrade = Upgrade(cluster, unpack(tmp_path / "old", release), LEVELS[release])
        try:
            yield upgrade
        finally:
            for writers in upgrade.writers.values():
                writers.stop()


@pytest.mark.gate
@pytest.mark.parametrize("release", [LAST_RELEASE_OF_A_LOWER_LEVEL])
def test_upgrade_held_by_default_is_rolled_back_without_loss(upgrade: Upgrade, tmp_path: Path) -> None:
    for server in upgrade.cluster.servers:
        upgrade.restart(server, old=False)
    upgrade.wait_for_writes(200)
    assert (upgrade.levels(), upgrade.group_level()) == ({upgrade.old_level}, upgrade.old_level)
    assert "can be rolled back. It is held" in upgrade.run("operator", "upgrade", "status")
    if upgrade.old_level < levels.KEY_EXPIRY:
        upgrade.assert_ttl_is_refused()
    (backups := tmp_path / "backups").mkdir()
    at = upgrade.archive(backups)
    for server in upgrade.cluster.servers:
        upgrade.restart(server, old=True)
    upgrade.assert_nothing_lost()
    saved = upgrade.old_coordctl("backup", "show", str(newest_in(backups)), "metrics/v")
    logged = upgrade.old_coordctl("backup", "show", str(backups), "metrics/v", "--at", at)
    assert (saved.stdout, logged.stdout) == ("saved", "logged"), saved.stderr + logged.stderr


@pytest.mark.parametrize("release", [BEFORE_HOLDS])
def test_upgrade_held_by_command_survives_restarts_until_it_is_finalized(upgrade: Upgrade) -> None:
    first, *others = upgrade.cluster.servers
    refused = coordctl(upgrade.cluster, "operator", "upgrade", "hold")
    assert refused.returncode != 0
    assert "upgraded servers hold it" in refused.stderr
    upgrade.restart(first, old=False, COORDD_UPGRADE_HOLD="false")
    assert "held by s1." in upgrade.run("operator", "upgrade", "hold")
    assert "upgrade s2, s3" in coordctl(upgrade.cluster, "operator", "upgrade", "finalize").stderr
    for server in (*others, first):  # the first holder restarts last, so another server leads
        upgrade.restart(server, old=False, COORDD_UPGRADE_HOLD="false")

    def holds() -> list[tuple[int, bool]]:
        rows = json.loads(upgrade.run("--output", "json", "operator", "upgrade", "status"))
        return [(row["level"], row["holds"]) for row in rows]

    wait_for(lambda: holds() == [(upgrade.old_level, True)] * 3, "all servers to adopt the hold")
    upgrade.run("operator", "upgrade", "finalize")
    assert holds() == [(levels.SUPPORTED, False)] * 3
    assert "is final, and can't be rolled back" in upgrade.run("operator", "upgrade", "hold")
    wait_for(lambda: upgrade.group_level() == levels.SUPPORTED, "the group's level")
    with upgrade.cluster.client() as client:
        wait_for_expiry(client, {key: put_expiring(client, key, 1_000) for key in ("ttl", "metrics/ttl")})
    upgrade.wait_for_writes()
    upgrade.assert_nothing_lost()
