"""One disk of three says that it has synced and has not; then the power fails everywhere.

Nothing that was acknowledged is lost, since two honest disks have it; and the liar is noticed by its high-water mark, on which
the lie is not told: it does not count until the others have given back what it forgot.
"""

import random
import time
from pathlib import Path

import pytest

from tests.e2e.disks import shim
from tests.e2e.disks.disk import LoopDisk
from tests.e2e.disks.shim import Shim
from tests.e2e.disks.test_power_cut import SMALL_JOURNAL, cluster_on, cut, forgetful
from tests.e2e.processes.test_kills import Storm, read_all
from tests.e2e.writers import violations
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.needs("mounts", "mkfs.ext4", "gcc"),
    pytest.mark.timeout(900),
]


def test_a_disk_that_lies_loses_nothing_and_is_found_out(tmp_path: Path) -> None:
    seed = random.SystemRandom().getrandbits(32)
    print(f"seed {seed}")
    rng = random.Random(seed)
    with LoopDisk(tmp_path) as disk, cluster_on(disk, tmp_path, [SMALL_JOURNAL]) as cluster:
        liar = cluster.servers[1]
        liar.kill()
        lie = Shim(shim.build(tmp_path), tmp_path / "rule")
        lie.rule("sync", "raft.db*", "lie")
        liar.environment = lie.environment
        liar.start(preload=[SMALL_JOURNAL])
        storm = Storm(cluster, rng, [SMALL_JOURNAL])
        storm.begin()
        found: list[str] = []
        for _ in range(20):
            time.sleep(rng.uniform(0.2, 1.0))  # the moment is random: nothing is waited for
            cluster.whole()
            cut(disk, cluster)
            found = forgetful(cluster, tmp_path)
            assert all(text.startswith(f"{liar.name} ") for text in found), found
            cluster.start(preload=[SMALL_JOURNAL])
            storm.progress()
            if found:
                break
        assert found, "the lie was never told in vain"
        books = storm.end()
        wait_for(lambda: not any(each["refilling"] for each in cluster.converged()), "all promises to be kept")
        assert not violations(books, read_all(cluster))
