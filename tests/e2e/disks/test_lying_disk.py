"""Tests a power failure of all servers, while one of the three disks ignores fsync.

No acknowledged write is lost, since the other two disks have it. The faulty server detects its loss by the
high-water mark, which is synced normally, and does not count towards a quorum until it has resynced.
"""

import time
from pathlib import Path

import pytest

from tests.e2e.disks import shim
from tests.e2e.disks.disk import LoopDisk
from tests.e2e.disks.power_cut import SMALL_JOURNAL, cluster_on, cut_power, find_losses
from tests.e2e.disks.shim import Shim
from tests.e2e.kill_workload import KillWorkload
from tests.support.seeds import seeded_rng
from tests.support.waiting import wait_for
from tests.support.writers import violations

pytestmark = [
    pytest.mark.needs("mounts", "mkfs.ext4", "gcc"),
    pytest.mark.timeout(900),
]


def test_disk_that_ignores_fsync_is_detected_and_loses_nothing(tmp_path: Path) -> None:
    rng = seeded_rng()
    with LoopDisk(tmp_path) as disk, cluster_on(disk, tmp_path, [SMALL_JOURNAL]) as cluster:
        faulty = cluster.servers[1]
        faulty.kill()
        lie = Shim(shim.build(tmp_path), tmp_path / "rule")
        lie.rule("sync", "raft.db*", "lie")
        faulty.environment = lie.environment
        faulty.start(preload=[SMALL_JOURNAL])
        workload = KillWorkload(cluster, rng, [SMALL_JOURNAL])
        workload.begin()
        losses: list[str] = []
        for _ in range(20):
            time.sleep(rng.uniform(0.2, 1.0))  # cut the power at a random moment
            cluster.wait_until_caught_up()
            cut_power(disk, cluster)
            losses = find_losses(cluster, tmp_path)
            assert all(text.startswith(f"{faulty.name} ") for text in losses), losses
            cluster.start(preload=[SMALL_JOURNAL])
            workload.writers.wait_for_progress()
            if losses:
                break
        assert losses, "no power cut lost unsynced data"
        records = workload.writers.finish()
        wait_for(lambda: not any(each["refilling"] for each in cluster.converged()), "the end of the resync")
        assert not violations(records, cluster.read_all())
