"""Many keys with one deadline expire without an election, a failed write or a lost lock.

    pytest -s tests/e2e/large/test_key_expiry.py
    COORDD_EXPIRING_KEYS=1000000 pytest -s tests/e2e/large/test_key_expiry.py

`-s` shows the time from the deadline to the last deletion, and the longest write of another client. The servers have
the default settings, and the watch history is on.
"""

import hashlib
import os
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from coordd.client import Client
from coordd.limits import TRANSACTION_STEPS
from coordd.messages.command import KvPut, Step, Transaction
from coordd.messages.key_ttl import MIN_TTL_MS
from coordd.messages.keyspace import SetHistory
from tests.e2e.expiring_keys import HOUR_MS
from tests.support.large_state import PHASE_TIMEOUT_S, LargeCluster, prepare_state
from tests.support.waiting import wait_for

KEYS = int(os.environ.get("COORDD_EXPIRING_KEYS", "50000"))
PREFIX, VALUE = "data/expiring/", bytes(100)
LOCK_TTL_S = 5.0
EXPIRY_TIMEOUT_S = PHASE_TIMEOUT_S * max(1, KEYS / 250_000)
SAMPLE = 20
"""One key in this many is written twice, first to estimate the time that all keys take."""
MARGIN = 2.0
"""Writes become slower as the state grows."""


def load(client: Client, count: int, ttl_ms: Callable[[], int]) -> None:
    """Write the first `count` keys, which are in random order."""
    for first in range(0, count, TRANSACTION_STEPS.size):
        numbers, ttl = range(first, min(count, first + TRANSACTION_STEPS.size)), ttl_ms()
        keys = (PREFIX + hashlib.sha256(b"%d" % number).hexdigest()[:32] for number in numbers)
        client.write(Transaction(tuple(Step(change=KvPut(key, VALUE, ttl_ms=ttl)) for key in keys)))


def load_with_one_deadline(client: Client) -> float:
    """Write all keys, and return their deadline in Unix time."""
    began = time.time()
    load(client, KEYS // SAMPLE, lambda: HOUR_MS)
    deadline = time.time() + (time.time() - began) * SAMPLE * MARGIN + 5
    load(client, KEYS, lambda: max(MIN_TTL_MS, round((deadline - time.time()) * 1000)))
    return deadline


def count_expiring(cluster: LargeCluster) -> int:
    """Count the keys by the leader's metrics, which cost less than a list. The result may be a few keys too low."""
    return int(cluster.metrics(cluster.leader())["keys"]) - len(cluster.written) - 2  # the lock, and a pending write


@pytest.mark.extended
@pytest.mark.timeout(2 * EXPIRY_TIMEOUT_S)
def test_mass_expiry_fails_no_write_and_keeps_the_lock(tmp_path: Path) -> None:
    prepare_state(state := tmp_path / "state.db", keys=0)
    with LargeCluster(tmp_path / "cluster", state) as cluster, cluster.client() as loader:
        loader.write(SetHistory())
        with cluster.phase("load the keys"):
            deadline = load_with_one_deadline(loader)
        term, loaded = cluster.term(), count_expiring(cluster)
        assert loaded > KEYS // 2, "most keys have expired during the load; raise MARGIN"
        print(f"about {loaded} of {KEYS} keys exist {deadline - time.time():.0f} s before the deadline", flush=True)
        with cluster.application() as client, client.lock("data/lock", ttl=LOCK_TTL_S) as lock:
            with cluster.phase("await the deadline"):
                time.sleep(max(0.0, deadline - time.time()))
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
