"""A watch on the change stream misses no event when its feed starts, or its cluster is replaced."""

import pytest

from coordd.errors import CoorddError
from coordd.messages.client import ReplyBody
from coordd.messages.command import KvPut
from coordd.messages.entry import encode_configuration
from coordd.messages.keyspace import KeyDelta
from coordd.messages.stream import Delta
from coordd.types import Configuration
from coordd_agent.keys import feeds
from tests.unit.agent.etcd.streamed import Streamed
from tests.unit.agent.etcd.watch_client import Stream
from tests.unit.agent.fakes import eventually


async def test_write_between_the_first_sync_and_the_subscription_is_delivered(monkeypatch: pytest.MonkeyPatch) -> None:
    """The subscription's first delta is empty, and overtakes the reply to the older sync."""
    monkeypatch.setattr(feeds, "IDLE_SYNC_S", 3600.0)
    etcd, on_reply = Streamed(), feeds.Feed._on_reply
    start = etcd.state.world.index + 1

    def write_first(feed: feeds.Feed, position: int, reply: ReplyBody | CoorddError) -> None:
        if feed.state is None:
            etcd.is_pushing = False
            index = etcd.state.run(KvPut("a", b"1")).index
            feed._on_push(Delta(1, 1, index, 0, KeyDelta((), index, index, index, cluster="c1"), snapshot=True))
        on_reply(feed, position, reply)

    monkeypatch.setattr(feeds.Feed, "_on_reply", write_first)
    async with Stream(etcd) as stream:
        await stream.create(key=b"a", start_revision=start)
        await eventually(lambda: bool(etcd.cluster.events._order))
        assert await stream.values(1) == [b"1"]


async def test_watch_without_events_is_compacted_in_a_recovered_cluster() -> None:
    """A recovered cluster reuses the revisions that it has lost, so the watch would skip events."""
    etcd = Streamed()
    world = etcd.state.world
    async with Stream(etcd) as stream:
        await stream.create(key=b"a")
        before = world.machine.configuration
        assert before is not None
        recovered = Configuration("recovered", before.cluster_name, before.members)
        world.machine.apply(world.index + 1, [(world.term, encode_configuration(recovered))])
        etcd.state.run(KvPut("a", b"1"))
        response = await stream.next()
        assert (response.canceled, response.compact_revision > 0) == (True, True)
