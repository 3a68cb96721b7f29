"""Many keys with one deadline expire without an election, a failed write or a lost lock.

    pytest -s tests/e2e/large/test_key_expiry.py
    COORDD_EXPIRING_KEYS=1000000 pytest -s tests/e2e/large/test_key_expiry.py

`-s` shows the time from the deadline to the last deletion, and the longest write of another client. The servers have
the default settings, and the watch history is on.
"""

import hashlib
import os
import time
from pathlib import Path

import pytest

from coordd.messages.command import KvPut
from coordd.messages.keyspace import SetHistory
from coordd.state.machine import Machine
from tests.e2e.expiring_keys import HOUR_MS
from tests.support.large_state import PHASE_TIMEOUT_S, LargeCluster, prepare_state
from tests.support.state.harness import entry
from tests.support.waiting import wait_for

KEYS = int(os.environ.get("COORDD_EXPIRING_KEYS", "50000"))
PREFIX, VALUE = "data/expiring/", bytes(100)
LOCK_TTL_S = 5.0
EXPIRY_TIMEOUT_S = PHASE_TIMEOUT_S * max(1, KEYS / 250_000)
TTL_MS = 20_000
"""Replicated time only runs once the servers do, so this is the time for the test to take its lock."""
BATCH = 20_000


def prepare_keys(path: Path) -> None:
    """Write a state file whose keys are in random order, and have one deadline in replicated time."""
    prepare_state(path, keys=0)
    machine, now = Machine.open(str(path)), time.time_ns()
    for first in range(0, KEYS, BATCH):
        numbers = range(first, min(KEYS, first + BATCH))
        keys = (PREFIX + hashlib.sha256(b"%d" % number).hexdigest()[:32] for number in numbers)
        puts = (KvPut(key, VALUE, ttl_ms=TTL_MS, expires_at=now + HOUR_MS * 10**6) for key in keys)
        machine.apply(machine.applied + 1, [(machine.applied_term, entry(put, now)) for put in puts])
    machine.apply(machine.applied + 1, [(machine.applied_term, entry(SetHistory(), now))])
    machine.checkpoint()
    machine.close()


def count_expiring(cluster: LargeCluster) -> int:
    """Count the keys by the leader's metrics, which cost less than a list. The result may be a few keys too low."""
    return int(cluster.metrics(cluster.leader())["keys"]) - len(cluster.written) - 2  # the lock, and a pending write


@pytest.mark.extended
@pytest.mark.timeout(2 * EXPIRY_TIMEOUT_S)
def test_mass_expiry_fails_no_write_and_keeps_the_lock(tmp_path: Path) -> None:
    prepare_keys(state := tmp_path / "state.db")
    with LargeCluster(tmp_path / "cluster", state) as cluster, cluster.client() as loader:
        term = cluster.term()
        with cluster.application() as client, client.lock("data/lock", ttl=LOCK_TTL_S) as lock:
            with cluster.phase("await the deadline"):
                wait_for(lambda: count_expiring(cluster) < KEYS - 100, "the deadline", timeout_s=PHASE_TIMEOUT_S)
            with cluster.phase("expire the keys"):
                wait_for(lambda: count_expiring(cluster) <= 0, "the expiry", timeout_s=EXPIRY_TIMEOUT_S)
                wait_for(lambda: not loader.kv_keys(PREFIX), "the last keys to expire")
            lock.check()
            assert client.kv_put("data/fenced", b"", fence=lock.fence).ok
        cluster.stop_writing()
        assert cluster.failed_writes == []
        assert cluster.term() == term, f"see the logs in {cluster.directory}"
        cluster.assert_equal_states()
        assert {each["keys"] for each in cluster.converged()} == {len(cluster.written) + 1}
