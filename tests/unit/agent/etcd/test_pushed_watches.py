"""Watches that are fed from the change stream."""

import asyncio
import json

import pytest

from coordd.messages.archive import ArchiveInfo, BeginRestore, FinishRestore
from coordd.messages.command import AclBootstrap, AclPutPolicy, AclPutToken, KvDelete, KvPut
from coordd_agent.etcd import event_buffers
from coordd_agent.keys import feeds
from tests.support.waiting import eventually
from tests.unit.agent.etcd.watch_client import WatchStream
from tests.unit.agent.etcd.with_feeds import EtcdWithFeeds, ignore_after_index
from tests.unit.agent.support.cluster import SETTLE_S, UnitCluster, secret_hash


@pytest.fixture
async def etcd(cluster: UnitCluster) -> EtcdWithFeeds:
    return EtcdWithFeeds(cluster)


async def test_events_are_pushed_without_reading_the_history(
    etcd: EtcdWithFeeds, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feeds, "LINGER_S", 0)
    async with WatchStream(etcd) as stream:
        await stream.create(key=b"a", prev_kv=True)
        for command in (KvPut("a", b"1"), KvPut("a", b"1"), KvPut("b", b""), KvDelete("a")):
            etcd.state.run(command)
        await asyncio.sleep(SETTLE_S)
        events = (await stream.next()).events
        assert [(event.type, event.kv.value, event.prev_kv.version) for event in events] == [(0, b"1", 0), (1, b"", 2)]
        assert etcd.history_reads() == 0
    await eventually(lambda: not etcd.subscriptions)


async def test_watch_from_the_past_continues_with_pushed_events(etcd: EtcdWithFeeds) -> None:
    start = (await etcd.apply(KvPut("a", b"1"))).index
    async with WatchStream(etcd) as stream:
        await stream.create(key=b"a", start_revision=start)
        assert await stream.values(1) == [b"1"]
        await etcd.apply(KvPut("a", b"2"))
        assert (await stream.values(1), etcd.history_reads()) == ([b"2"], 1)


async def test_lost_push_is_repaired(etcd: EtcdWithFeeds) -> None:
    async with WatchStream(etcd) as stream:
        await stream.create(key=b"a")
        for etcd.is_pushing, value in ((False, b"1"), (True, b"2")):
            await etcd.apply(KvPut("a", value))
        assert (await stream.values(2), etcd.history_reads()) == ([b"1", b"2"], 0)


async def test_gap_at_a_new_leader_is_read_from_the_history(etcd: EtcdWithFeeds) -> None:
    async with WatchStream(etcd) as stream:
        await stream.create(key=b"a")
        etcd.state.machine._rows.key_log.invalidate()
        await etcd.apply(KvPut("a", b"1"))
        assert await stream.values(1) == [b"1"]
        await etcd.apply(KvPut("a", b"2"))
        assert (await stream.values(1), etcd.history_reads()) == ([b"2"], 1)


async def test_slow_client_falls_back_to_the_history(etcd: EtcdWithFeeds, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_buffers, "MAX_BYTES", 1000)
    async with WatchStream(etcd) as stream:
        await stream.create(key=b"a")
        values = [b"%d" % number for number in range(50)]
        for value in values:
            await etcd.apply(KvPut("a", value))
            await asyncio.sleep(0)
        assert etcd.backend.events._bytes <= 1000
        assert await stream.values(50) == values
        assert etcd.history_reads() > 0


async def test_many_watches_share_a_few_feeds_and_progress_needs_no_read_for_each(etcd: EtcdWithFeeds) -> None:
    async with WatchStream(etcd) as stream:
        for number in range(300):
            await stream.create(key=b"w/%d" % number)
        assert len(etcd.subscriptions) <= feeds.WIDEN_FROM + 2
        await etcd.apply(KvPut("w/299", b"1"))
        assert (await stream.next()).watch_id == 299
        etcd.is_pushing = False
        revision = (await etcd.apply(KvPut("other", b""))).index
        etcd.proxy.requests.clear()
        assert (await stream.progress()).header.revision == revision
        assert len(etcd.proxy.bodies) <= len(etcd.subscriptions) + 3
        assert etcd.history_reads() == 0


async def test_progress_notification_has_the_current_revision(etcd: EtcdWithFeeds) -> None:
    etcd.backend.progress_s = 0.01
    async with WatchStream(etcd) as stream:
        await stream.create(key=b"a", progress_notify=True)
        etcd.is_pushing = False
        revision = (await etcd.apply(KvPut("other", b""))).index
        while (response := await stream.next()).header.revision < revision:
            assert not response.events
        assert etcd.history_reads() == 0


async def test_token_with_single_keys_gets_exact_feeds_until_it_is_revoked(etcd: EtcdWithFeeds) -> None:
    await etcd.call("Range", key=b"a")
    keys = [f"w/{number}" for number in range(feeds.WIDEN_FROM + 3)]
    await etcd.apply(AclBootstrap("root", secret_hash("root")))
    await etcd.apply(AclPutPolicy("p", json.dumps({"key": dict.fromkeys(keys, "read")})))
    await etcd.apply(AclPutToken("t", secret_hash("t"), ("p",)))
    async with WatchStream(etcd, "t") as stream:
        for key in keys:
            assert not (await stream.create(key=key.encode())).canceled
        assert {query.key for query in etcd.subscriptions} == set(keys)
        await etcd.apply(AclPutPolicy("p", "{}"))
        await etcd.apply(KvPut(keys[0], b"secret"))
        for _ in keys:
            response = await stream.next()
            assert (response.canceled, list(response.events)) == (True, [])
            assert "permission denied" in response.cancel_reason


async def test_restore_cancels_the_watch_as_compacted(etcd: EtcdWithFeeds) -> None:
    async with WatchStream(etcd) as stream:
        await stream.create(key=b"a")
        await etcd.apply(BeginRestore("r", ArchiveInfo(1, 1, 0, 1, False)))
        restored = (await etcd.apply(FinishRestore("r", 0))).index
        assert (await stream.next()).compact_revision == restored + 1


async def test_old_server_gets_blocking_reads(etcd: EtcdWithFeeds) -> None:
    etcd.proxy.on_request = ignore_after_index
    async with WatchStream(etcd) as stream:
        await stream.create(key=b"a")
        await etcd.apply(KvPut("a", b"1"))
        assert (await stream.values(1), etcd.subscriptions) == ([b"1"], [])


async def test_event_precedes_the_response_to_its_write(etcd: EtcdWithFeeds) -> None:
    order = list[str]()
    async with WatchStream(etcd) as stream:
        await stream.create(key=b"a")

        async def read() -> None:
            await anext(stream._responses)
            order.append("event")

        reader = asyncio.ensure_future(read())
        await asyncio.sleep(0)
        await etcd.call("Put", key=b"a")
        order.append("response")
        await reader
    assert order == ["event", "response"]
