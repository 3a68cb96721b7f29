"""Tests that every kind of restore keeps the expiry dates of keys, in the root cluster and in a Raft group."""

import itertools
import subprocess
import time
from pathlib import Path
from typing import NamedTuple

import pytest

from coordd.client import Client
from coordd.processes.children import program
from tests.e2e.expiring_keys import HOUR_MS, expiry_date, put_expiring, wait_for_expiry
from tests.support.agents import coordctl, run_coordctl
from tests.support.cluster import ServerCluster, put
from tests.support.group_cluster import GroupCluster
from tests.support.moments import time_between_writes
from tests.support.waiting import wait_for

pytestmark = pytest.mark.xdist_group("expiring keys")  # the tests share a backup, and the wait for its dates

PREFIXES = ("app/", "metrics/")
KINDS = ("full", "point in time")


class Saved(NamedTuple):
    arguments: dict[str, list[str]]
    """The source and its options, for each of `KINDS`."""
    dates: dict[str, int]


def both(name: str) -> list[str]:
    return [prefix + name for prefix in PREFIXES]


def bootstrap_with_group(cluster: GroupCluster) -> None:
    cluster.bootstrap()
    run_coordctl(cluster, "group", "add", "metrics", "--prefix", "metrics/")


def write_and_save(cluster: GroupCluster, client: Client, file: Path, directory: Path) -> Saved:
    """Try longer TTLs until the backup is complete before the first key expires."""
    for short_ms in (4_000, 16_000, 64_000):
        ttls = {"lasting": HOUR_MS, "pending": short_ms + 15_000, "overdue": short_ms}
        for prefix, (name, ttl_ms) in itertools.product(PREFIXES, ttls.items()):
            put_expiring(client, prefix + name, ttl_ms)
        at = time_between_writes()
        run_coordctl(cluster, "backup", "save", file)
        dates = {key: date for name in ttls for key in both(name) if (date := expiry_date(client, key))}
        if len(dates) == len(ttls) * len(PREFIXES):
            return Saved(dict(zip(KINDS, ([str(file)], [str(directory), "--at", at]), strict=True)), dates)
    raise AssertionError("the keys have expired before each backup was complete")


@pytest.fixture(scope="module")
def saved(tmp_path_factory: pytest.TempPathFactory) -> Saved:
    """Save a backup, and archive logs whose base backup lacks the keys with a TTL."""
    top = tmp_path_factory.mktemp("saved")
    (directory := top / "backups").mkdir()
    with GroupCluster(top / "lost") as lost, lost.client() as client:
        bootstrap_with_group(lost)
        for key in both("permanent"):
            put(client, key, b"x")
        follow = [*program("coordctl"), "backup", "follow", str(directory)]
        with subprocess.Popen(follow, env=lost.environment) as follower:
            try:
                wait_for(lambda: list(directory.glob("*@metrics.log")), "the group's log")
                saved = write_and_save(lost, client, top / "full.snap", directory)
                for key in both("lasting"):
                    put(client, key, b"later")
                show = ("backup", "show", str(directory), "metrics/lasting", "--at", "latest")
                wait_for(lambda: coordctl(lost, *show).stdout == "later", "both logs to have the later writes")
            finally:
                follower.kill()
    wait_for(lambda: all(time.time_ns() > saved.dates[key] for key in both("overdue")), "the first dates to pass")
    return saved


def assert_keys_expire_at_their_dates(cluster: ServerCluster, saved: Saved) -> None:
    with cluster.client() as client:
        wait_for_expiry(client, {key: saved.dates[key] for key in both("overdue") + both("pending")})
        left = {key: expiry_date(client, key) for key in client.kv_keys("", consistency="consistent")}
    assert left == {key: saved.dates[key] for key in both("lasting")} | dict.fromkeys(both("permanent"), 0)
    cluster.assert_equal_states()


@pytest.mark.parametrize("kind", KINDS)
def test_restore_into_a_running_cluster_replaces_the_dates(saved: Saved, tmp_path: Path, kind: str) -> None:
    with GroupCluster(tmp_path) as cluster, cluster.client() as client:
        bootstrap_with_group(cluster)
        run_coordctl(cluster, "backup", "restore", *saved.arguments[kind], "--prefix", "", "--yes")
        assert list(client.kv_keys("", consistency="consistent")) == both("permanent")
        for key in both("permanent") + both("pending") + both("unsaved"):
            put_expiring(client, key, HOUR_MS)
        for key in both("lasting") + both("overdue"):
            put(client, key, b"x")
        run_coordctl(cluster, "backup", "restore", *saved.arguments[kind], "--lower-indexes")
        assert_keys_expire_at_their_dates(cluster, saved)


@pytest.mark.parametrize("kind", KINDS)
def test_offline_restore_keeps_the_dates(saved: Saved, tmp_path: Path, kind: str) -> None:
    with ServerCluster(tmp_path, count=1) as cluster:
        config = cluster.servers[0].config
        run_coordctl(cluster, "operator", "recover", "--config", config, "--from", *saved.arguments[kind], "--write")
        cluster.start()
        for name in ("s2", "s3"):
            cluster.operate(cluster.join(name).add_request())
            wait_for(lambda: cluster.is_voter(cluster.servers[-1]), f"{name} to become a voter")
        cluster.make_leader(cluster.servers[-1])
        assert_keys_expire_at_their_dates(cluster, saved)
