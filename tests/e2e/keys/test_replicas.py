"""Keys on the change stream, with real servers and agents."""

import asyncio
import urllib.request
from collections.abc import Sequence

from coordd.client.cluster_connection import ClusterConnection
from coordd.messages.client import TransferRequest
from coordd.messages.command import KvPut
from coordd.messages.keyspace import KeyChange
from coordd_agent.etcd.connection import wire
from coordd_agent.views.feeds import Feeds, KeyRange
from tests.e2e.etcd_agent import EtcdAgent
from tests.support.cluster import ServerCluster
from tests.support.waiting import TIMEOUT_S, wait_for


def test_both_apis_read_writes_that_bypass_the_agent(cluster: ServerCluster, api: EtcdAgent) -> None:
    read_range = api.method("KV/Range", "RangeResponse")
    with cluster.client() as client:

        def replicas_have_answered() -> bool:
            before = api.agent.metrics()["key_replica_reads"]
            for _ in range(20):
                value = b"%d" % client.write(KvPut("other", b"")).index
                client.write(KvPut("app/key", value))
                assert read_range(wire.RangeRequest(key=b"app/key"), timeout=TIMEOUT_S).kvs[0].value == value
                with urllib.request.urlopen(f"{api.agent.http}/v1/kv/app/key?raw", timeout=TIMEOUT_S) as response:
                    assert response.read() == value
            return bool(api.agent.metrics()["key_replica_reads"] - before == 40)

        wait_for(replicas_have_answered, "reads from a replica")
        cluster.leader().kill()
        cluster.leader()
        wait_for(replicas_have_answered, "reads from a replica under the next leader")


class _LastWrite:
    index = 0

    def changed(self, changes: Sequence[KeyChange]) -> None:
        self.index = changes[-1].revision

    def feed_closed(self) -> None:
        self.index = 0


async def test_changes_precede_replies_under_each_leader(cluster: ServerCluster) -> None:
    """A follower's changes would arrive later than the leader's replies."""
    async with ClusterConnection([server.address for server in cluster.servers], timeout=TIMEOUT_S) as client:
        last, pushed = _LastWrite(), list[int]()
        feeds = Feeds(client)
        query = KeyRange("key", None)
        for _ in range(2):
            async with asyncio.timeout(TIMEOUT_S):
                in_order = 0
                while in_order < 20:
                    if not len(feeds) and (feed := feeds.open("", query)) is not None:
                        feed.add(last, query)
                    done = await client.write(KvPut("key", b"%d" % len(pushed)))
                    pushed.append(last.index)
                    in_order = in_order + 1 if last.index == done.index else 0
            await asyncio.to_thread(cluster.operate, TransferRequest())
