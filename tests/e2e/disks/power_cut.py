"""A cluster on a disk whose power can be cut."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from coordd.storage.log_store import LogStore
from tests.e2e.disks.disk import LoopDisk
from tests.support.cluster import ServerCluster

SMALL_JOURNAL = "import coordd.storage.journaled_log as log; log.JournaledLog.__init__.__defaults__ = (1,)"
"""Moves each group commit from the journal into raft.db immediately."""


@contextmanager
def cluster_on(disk: LoopDisk, directory: Path, preload: list[str] | None = None) -> Iterator[ServerCluster]:
    """Yield a cluster whose data directories are on the disk. Keys and log output are not."""
    with ServerCluster(directory / "cluster") as cluster:
        for server in cluster.servers:
            (disk.path / server.name).mkdir(mode=0o700)
            server.data.symlink_to(disk.path / server.name)
        os.sync()
        cluster.bootstrap(preload=preload)
        yield cluster
        for server in cluster.servers:
            server.kill()


def cut_power(disk: LoopDisk, cluster: ServerCluster) -> None:
    """Cut the power and remount the disk, without restarting the servers."""
    disk.cut()
    for server in cluster.servers:
        server.kill()
    disk.restore_power()


def find_losses(cluster: ServerCluster, directory: Path) -> list[str]:
    """Describe each server whose log lacks entries that it acknowledged according to its high-water mark."""
    losses = []
    for server in cluster.servers:
        copy = directory / f"copy-{server.name}"
        shutil.copytree(server.data, copy)
        store = LogStore.open(copy, server.name)
        recovered = store.recover()
        if recovered.promised > recovered.tail.last:
            losses.append(f"{server.name} promised {recovered.promised}, has {recovered.tail.last}")
        store.close()
        shutil.rmtree(copy)
    return losses
