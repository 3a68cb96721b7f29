"""A watch on the change stream misses no event when its feed starts, or its cluster is replaced."""

import pytest

from coordd.errors import CoorddError
from coordd.messages.client import ReplyBody
from coordd.messages.command import KvPut
from coordd.messages.keyspace import KeyDelta, SetHistory
from coordd.messages.stream import Delta
from coordd_agent.keys import feeds
from tests.support.waiting import eventually
from tests.unit.agent.etcd.watch_client import WatchStream
from tests.unit.agent.etcd.with_feeds import EtcdWithFeeds
from tests.unit.agent.support.cluster import UnitCluster


@pytest.fixture
async def etcd(cluster: UnitCluster) -> EtcdWithFeeds:
    return EtcdWithFeeds(cluster)


async def test_write_between_the_first_sync_and_the_subscription_is_delivered(
    etcd: EtcdWithFeeds, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The subscription's first delta is empty, and overtakes the reply to the older sync."""
    monkeypatch.setattr(feeds, "IDLE_SYNC_S", 3600.0)
    on_reply = feeds.Feed._on_reply
    start = etcd.state.index + 1

    def write_first(feed: feeds.Feed, position: int, reply: ReplyBody | CoorddError) -> None:
        if feed.state is None:
            etcd.is_pushing = False
            index = etcd.state.run(KvPut("a", b"1")).index
            feed._on_push(
                Delta(
                    1,
                    1,
                    index,
                    0,
                    KeyDelta((), index, index, index, cluster=etcd.cluster.server.cluster_id),
                    snapshot=True,
                )
            )
        on_reply(feed, position, reply)

    monkeypatch.setattr(feeds.Feed, "_on_reply", write_first)
    async with WatchStream(etcd) as stream:
        await stream.create(key=b"a", start_revision=start)
        await eventually(lambda: bool(etcd.backend.events._order))
        assert await stream.values(1) == [b"1"]


async def test_watch_without_events_is_compacted_in_a_recovered_cluster(etcd: EtcdWithFeeds) -> None:
    """A recovered cluster reuses the revisions that it has lost, so the watch would skip events."""
    async with WatchStream(etcd) as stream:
        await stream.create(key=b"a")
        index = etcd.state.index
        etcd.proxy.pause()
        await etcd.cluster.bootstrap()
        etcd.state.done(SetHistory(first_use=True))
        while etcd.state.index <= index:
            etcd.state.done(KvPut("a", b"1"))
        etcd.proxy.resume()
        response = await stream.next()
        assert (response.canceled, response.compact_revision > 0) == (True, True)
