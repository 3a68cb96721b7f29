"""Tests that the watch history does not keep a small volume full."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from coordd.messages.command import KvPut
from coordd.messages.keyspace import SetHistory
from tests.support.agents import coordctl_output, run_coordctl
from tests.support.cluster import ServerCluster, retry
from tests.support.small_disk import small_disk

pytestmark = pytest.mark.needs("mounts")


@contextmanager
def small_cluster(directory: Path, mib: int) -> Iterator[ServerCluster]:
    with (
        small_disk(directory / "disk", mib) as disk,
        ServerCluster(disk / "cluster", 1, "[storage]\nreserve_mib = 64") as cluster,
    ):
        cluster.bootstrap()
        yield cluster


def test_expiring_keys_of_the_volumes_size_are_written(tmp_path: Path) -> None:
    """The writer has no pace, so it may have to wait for the leader to trim the history."""
    with small_cluster(tmp_path, 32) as cluster, cluster.client(timeout=120.0) as client:
        retry(lambda: client.write(SetHistory(first_use=True)))
        for number in range(335):
            client.write(KvPut(f"t/{number}", bytes(100_000), ttl_ms=1_000))


def test_explicit_size_that_does_not_fit_is_an_error(tmp_path: Path) -> None:
    with small_cluster(tmp_path, 96) as cluster:
        command = "operator", "history", "on", "--keep-mib"
        for mib in ("33", "64"):
            assert "at most 32 MiB" in coordctl_output(cluster, *command, mib, status=1)
        run_coordctl(cluster, *command, "32")
