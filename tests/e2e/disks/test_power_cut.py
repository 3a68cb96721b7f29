"""Tests that acknowledged writes survive a power failure of all servers.

Unlike a SIGKILL, this discards the page cache, and so reveals a missing fsync. COORDD_CUTS=20 makes a longer run.
"""

import os
import random
import subprocess
import time
from pathlib import Path

import pytest

from coordd.messages.keyspace import SetHistory
from tests.e2e.disks.disk import LoopDisk
from tests.e2e.disks.power_cut import SMALL_JOURNAL, cluster_on, cut_power, find_losses
from tests.e2e.kill_workload import KillWorkload
from tests.e2e.logs import differences
from tests.support.cluster import retry
from tests.support.seeds import seeded_rng
from tests.support.writers import violations

CUTS = int(os.environ.get("COORDD_CUTS", "5"))
NOT_SYNCED = (
    f"{SMALL_JOURNAL}; "
    "import coordd.storage.log_store as store; opened = store.open_database; "
    "store.open_database = lambda *a: (lambda c: (c.execute('PRAGMA synchronous=NORMAL'), c)[1])(opened(*a))"
)

pytestmark = pytest.mark.needs("mounts", "mkfs.ext4")


@pytest.mark.gate
@pytest.mark.timeout(300 + 30 * CUTS)
def test_power_failure_loses_no_acknowledged_write(tmp_path: Path) -> None:
    rng = seeded_rng()
    with LoopDisk(tmp_path) as disk, cluster_on(disk, tmp_path) as cluster:
        with cluster.client() as client:
            retry(lambda: client.write(SetHistory()))  # so that events are buffered too
        workload = KillWorkload(cluster, rng)
        workload.begin()
        for _ in range(CUTS):
            time.sleep(rng.uniform(0.2, 1.0))  # cut the power at a random moment
            cut_power(disk, cluster)
            assert find_losses(cluster, tmp_path) == []
            cluster.start()
            workload.writers.wait_for_progress()
        records = workload.writers.finish()
        cluster.converged()
        assert not violations(records, cluster.read_all())
        cluster.assert_equal_states()
        print(f"{sum(len(record.acknowledged) for record in records.values())} writes acknowledged, {CUTS} cuts")
        committed = min(int(each["commit_index"]) for each in cluster.converged())
        for server in cluster.servers:
            assert server.stop() == 0
        assert not differences([server.data for server in cluster.servers], committed)


def test_checker_detects_a_log_that_is_not_synced(tmp_path: Path) -> None:
    """With synchronous=NORMAL, commits stay in the page cache, and a majority loses acknowledged writes."""
    rng = random.Random(1)
    with LoopDisk(tmp_path) as disk, cluster_on(disk, tmp_path, [NOT_SYNCED]) as cluster:
        workload = KillWorkload(cluster, rng, [NOT_SYNCED])
        workload.begin()
        losses: list[str] = []
        for _ in range(5):
            time.sleep(rng.uniform(0.2, 1.0))  # cut the power at a random moment
            cut_power(disk, cluster)
            losses = find_losses(cluster, tmp_path)
            if len(losses) >= 2:
                break
            cluster.start(preload=[NOT_SYNCED])
            workload.writers.wait_for_progress()
        workload.writers.stop()
    print("\n".join(losses))
    assert len(losses) >= 2


def test_disk_recovers_while_another_mount_namespace_keeps_it_mounted(tmp_path: Path) -> None:
    """A container that another test starts gets a copy of all mounts."""
    command = ["unshare", "--mount", "--propagation=private", "sh", "-c", "echo started && exec cat"]
    with LoopDisk(tmp_path) as disk:
        with (disk.path / "synced").open("wb", buffering=0) as file:
            file.write(b"content")
            os.fsync(file)
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as container:
            assert container.stdout is not None
            assert container.stdout.readline() == b"started\n"
            disk.cut()
            disk.restore_power()
            assert (disk.path / "synced").read_bytes() == b"content"
