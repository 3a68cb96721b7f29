"""One lock for clients of every kind: etcd's and coordd's have it in the order in which they came."""

import base64
import threading
from collections.abc import Iterator

import pytest

from coordd.client import Client
from coordd.messages.query import KvList, KvPairs, ListLocks, Locks
from tests.e2e.cluster import ServerCluster
from tests.e2e.keys.test_etcd import Api, _works
from tests.support.waiting import wait_for

NAME = "job"
TTL = 3600
"""Nobody loses his place while the machine stands still."""


@pytest.fixture
def client(cluster: ServerCluster) -> Iterator[Client]:
    with cluster.client() as client:
        yield client


def asked(client: Client) -> int:
    """How many hold the lock or wait for it: claims and the holder have a key."""
    locks, keys = client.read(ListLocks(NAME)).value, client.read(KvList(f"{NAME}/")).value
    assert isinstance(locks, Locks)
    assert isinstance(keys, KvPairs)
    return len(keys.pairs) + sum(len(lock.waiters) for lock in locks.locks)


def test_each_has_its_turn_in_the_order_in_which_they_came(cluster: ServerCluster, client: Client) -> None:
    api = Api(cluster)
    wait_for(lambda: _works(api), "the history of keys")
    turns: list[str] = []
    order = ["ours 1", "etcd 1", "ours 2", "ours 3", "etcd 2", "etcd 3", "ours 4"]
    may_end = threading.Event()

    def take(who: str) -> None:
        if who.startswith("etcd"):
            lease = api.ask("lease/grant", {"TTL": TTL})["ID"]
            key = api.ask("lock/lock", {"name": base64.b64encode(NAME.encode()).decode(), "lease": lease})["key"]
            turns.append(who)
            api.ask("lock/unlock", {"key": key})
        else:
            with client.lock(NAME, ttl=TTL):
                turns.append(who)
                may_end.wait()

    threads = [threading.Thread(target=take, args=(who,)) for who in order]
    try:
        for count, thread in enumerate(threads, start=1):
            thread.start()
            wait_for(lambda count=count: asked(client) == count, f"{count} of them")  # type: ignore[misc]
    finally:
        may_end.set()
        for thread in threads:
            thread.join()
        api.channel.close()
        api.agent.kill()
    assert turns == order
