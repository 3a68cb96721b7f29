"""Tests that etcd's clients and coordd's clients acquire one lock in FIFO order."""

import base64
import threading
from collections.abc import Iterator

import pytest

from coordd.client import Client
from coordd.messages.query import KvList, KvPairs, ListLocks, Locks
from tests.e2e.etcd_agent import EtcdAgent
from tests.support.cluster import ServerCluster
from tests.support.waiting import wait_for

NAME = "job"
TTL = 3600
"""Long enough that no waiter expires on a stalled machine."""


@pytest.fixture
def client(cluster: ServerCluster) -> Iterator[Client]:
    with cluster.client() as client:
        yield client


def count_contenders(client: Client) -> int:
    """Count holders and waiters. The holder and etcd's waiters have a key each."""
    locks, keys = client.read(ListLocks(NAME)).value, client.read(KvList(f"{NAME}/")).value
    assert isinstance(locks, Locks)
    assert isinstance(keys, KvPairs)
    return len(keys.pairs) + sum(len(lock.waiters) for lock in locks.locks)


def test_etcd_and_native_clients_acquire_in_fifo_order(cluster: ServerCluster, client: Client) -> None:
    api = EtcdAgent(cluster)
    api.wait_until_serving()
    turns: list[str] = []
    order = ["ours 1", "etcd 1", "ours 2", "ours 3", "etcd 2", "etcd 3", "ours 4"]
    may_end = threading.Event()

    def acquire(name: str) -> None:
        if name.startswith("etcd"):
            lease = api.ask("lease/grant", {"TTL": TTL})["ID"]
            key = api.ask("lock/lock", {"name": base64.b64encode(NAME.encode()).decode(), "lease": lease})["key"]
            turns.append(name)
            api.ask("lock/unlock", {"key": key})
        else:
            with client.lock(NAME, ttl=TTL):
                turns.append(name)
                may_end.wait()

    threads = [threading.Thread(target=acquire, args=(contender,)) for contender in order]
    try:
        for count, thread in enumerate(threads, start=1):
            thread.start()
            wait_for(lambda count=count: count_contenders(client) == count, f"{count} of them")
    finally:
        may_end.set()
        for thread in threads:
            thread.join()
        api.close()
    assert turns == order
