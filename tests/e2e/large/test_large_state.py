"""Maintenance of a large state costs clients nothing.

    pytest -s tests/e2e/large                               # 2 GB of values; needs 15 GB of disk space
    COORDD_LARGE_KEYS=20000 pytest -s tests/e2e/large       # a tenth

`-s` shows the duration of each phase, its longest write, and the disk space that it took.

The servers have the default election timeout, so run this on a disk that nothing else uses. One fsync that takes
longer than the timeout can cause an election, which fails the test.
"""

import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.large_state import HALVES, MEMORY_CAP, MIB, PHASE_TIMEOUT_S, LargeCluster, prepare_state
from tests.support.waiting import wait_for

KEYS = int(os.environ.get("COORDD_LARGE_KEYS", "200000"))
TTL_S = 15.0


@pytest.fixture
def large(tmp_path: Path) -> Iterator[LargeCluster]:
    prepare_state(state := tmp_path / "state.db", KEYS)
    print(f"\nthe state file has {state.stat().st_size // MIB} MiB")
    # By default an hour may pass between two scrubs of this state. Here they also overlap the other phases.
    with LargeCluster(tmp_path / "cluster", state, scrub_interval_s=1) as cluster:
        state.unlink()
        yield cluster


def save_backup(cluster: LargeCluster) -> None:
    file, written = cluster.directory / "backup.snap", len(cluster.written)
    with cluster.phase("save a backup"):
        cluster.coordctl("backup", "backup", "save", file)
    with cluster.phase("check the backup"):
        facts = json.loads(cluster.coordctl("backup", "--output", "json", "backup", "check", file))
    assert KEYS + written <= facts["rows"]["kv"] <= KEYS + len(cluster.written) + 1


def wait_for_scrubs(cluster: LargeCluster) -> None:
    """Wait until each server has completed another scrub."""
    before = [cluster.metrics(server)["scrubs"] for server in cluster.servers]

    def have_scrubbed() -> bool:
        return all(cluster.metrics(each)["scrubs"] > count for each, count in zip(cluster.servers, before, strict=True))

    wait_for(have_scrubbed, "a scrub on each server", timeout_s=PHASE_TIMEOUT_S)


@pytest.mark.extended
@pytest.mark.timeout(2400)
def test_maintenance_fails_no_write_and_keeps_the_lock(large: LargeCluster) -> None:
    term = large.term()
    with large.application() as client, client.lock("data/lock", ttl=TTL_S) as lock:
        with large.phase("replace a server"):
            new = large.add_server(replaces=large.followers()[0])
        assert large.metrics(new)["snapshots_installed"] == 1
        save_backup(large)
        with large.phase("delete half the keys"):
            large.coordctl("application", "kv", "delete", "--recurse", HALVES[1])
        with large.phase("return the space"):
            large.wait_for_free_space()
        with large.phase("complete a scrub"):
            wait_for_scrubs(large)
        lock.check()
    large.stop_writing()
    print("peak memory in MiB:", {name: size // MIB for name, size in large.peak_memory.items()})
    assert large.failed_writes == []
    assert large.term() == term, f"see the logs in {large.directory}"
    assert max(large.peak_memory.values()) < MEMORY_CAP
    metrics = large.converged()
    assert len({each["state_digest"] for each in metrics}) == 1
    assert {each["keys"] for each in metrics} == {(KEYS + 1) // 2 + len(large.written)}
    assert {(each["states_lost"], each["digests_differed"]) for each in metrics} == {(0, 0)}
