"""Watches that are fed from the change stream."""

import asyncio
import hashlib
import json
from typing import Any

import pytest

from coordd.messages.archive import ArchiveInfo, BeginRestore, FinishRestore
from coordd.messages.command import AclBootstrap, AclPutPolicy, AclPutToken, KvDelete, KvPut
from coordd_agent.etcd import event_buffers
from coordd_agent.keys import feeds
from tests.unit.agent.etcd.streamed import Streamed
from tests.unit.agent.etcd.watch_client import Stream
from tests.unit.agent.fakes import eventually


async def test_events_are_pushed_without_reading_the_history(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(feeds, "LINGER_S", 0)
    etcd = Streamed()
    async with Stream(etcd) as stream:
        await stream.create(key=b"a", prev_kv=True)
        for command in (KvPut("a", b"1"), KvPut("a", b"1"), KvPut("b", b""), KvDelete("a")):
            etcd.state.run(command)
        events = (await stream.next()).events
        assert [(event.type, event.kv.value, event.prev_kv.version) for event in events] == [(0, b"1", 0), (1, b"", 2)]
        assert etcd.history_reads() == 0
    await eventually(lambda: not etcd.subscriptions)


async def test_watch_from_the_past_continues_with_pushed_events() -> None:
    etcd = Streamed()
    start = etcd.state.run(KvPut("a", b"1")).index
    async with Stream(etcd) as stream:
        await stream.create(key=b"a", start_revision=start)
        assert await stream.values(1) == [b"1"]
        etcd.state.run(KvPut("a", b"2"))
        assert (await stream.values(1), etcd.history_reads()) == ([b"2"], 1)


async def test_lost_push_is_repaired() -> None:
    etcd = Streamed()
    async with Stream(etcd) as stream:
        await stream.create(key=b"a")
        for etcd.is_pushing, value in ((False, b"1"), (True, b"2")):
            etcd.state.run(KvPut("a", value))
        assert (await stream.values(2), etcd.history_reads()) == ([b"1", b"2"], 0)


async def test_gap_at_a_new_leader_is_read_from_the_history() -> None:
    etcd = Streamed()
    async with Stream(etcd) as stream:
        await stream.create(key=b"a")
        etcd.state.world.machine._rows.key_log.invalidate()
        etcd.state.run(KvPut("a", b"1"))
        assert await stream.values(1) == [b"1"]
        etcd.state.run(KvPut("a", b"2"))
        assert (await stream.values(1), etcd.history_reads()) == ([b"2"], 1)


async def test_slow_client_falls_back_to_the_history(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_buffers, "MAX_BYTES", 1000)
    etcd = Streamed()
    async with Stream(etcd) as stream:
        await stream.create(key=b"a")
        values = [b"%d" % number for number in range(50)]
        for value in values:
            etcd.state.run(KvPut("a", value))
            await asyncio.sleep(0)
        assert etcd.cluster.events._bytes <= 1000
        assert await stream.values(50) == values
        assert etcd.history_reads() > 0


async def test_many_watches_share_a_few_feeds_and_progress_needs_no_read_for_each() -> None:
    etcd = Streamed()
    async with Stream(etcd) as stream:
        for number in range(300):
            await stream.create(key=b"w/%d" % number)
        assert len(etcd.subscriptions) <= feeds.WIDEN_FROM + 2
        etcd.state.run(KvPut("w/299", b"1"))
        assert (await stream.next()).watch_id == 299
        etcd.is_pushing = False
        revision = etcd.state.run(KvPut("other", b"")).index
        etcd.state.bodies.clear()
        assert (await stream.progress()).header.revision == revision
        assert len(etcd.state.bodies) <= len(etcd.subscriptions) + 3
        assert etcd.history_reads() == 0


async def test_progress_notification_has_the_current_revision() -> None:
    etcd = Streamed()
    etcd.cluster.progress_s = 0.01
    async with Stream(etcd) as stream:
        await stream.create(key=b"a", progress_notify=True)
        etcd.is_pushing = False
        revision = etcd.state.run(KvPut("other", b"")).index
        while (response := await stream.next()).header.revision < revision:
            assert not response.events
        assert etcd.history_reads() == 0


async def test_token_with_single_keys_gets_exact_feeds_until_it_is_revoked() -> None:
    etcd = Streamed()
    await etcd.call("Range", key=b"a")
    keys = [f"w/{number}" for number in range(feeds.WIDEN_FROM + 3)]
    etcd.state.run(AclBootstrap("root", hashlib.sha256(b"root").digest()))
    etcd.state.run(AclPutPolicy("p", json.dumps({"key": dict.fromkeys(keys, "read")})))
    etcd.state.run(AclPutToken("t", hashlib.sha256(b"t").digest(), ("p",)))
    async with Stream(etcd, "t") as stream:
        for key in keys:
            assert not (await stream.create(key=key.encode())).canceled
        assert {query.key for query, _ in etcd.subscriptions.values()} == set(keys)
        etcd.state.run(AclPutPolicy("p", "{}"))
        etcd.state.run(KvPut(keys[0], b"secret"))
        for _ in keys:
            response = await stream.next()
            assert (response.canceled, list(response.events)) == (True, [])
            assert "permission denied" in response.cancel_reason


async def test_restore_cancels_the_watch_as_compacted() -> None:
    etcd = Streamed()
    async with Stream(etcd) as stream:
        await stream.create(key=b"a")
        etcd.state.run(BeginRestore("r", ArchiveInfo(1, 1, 0, 1, False)))
        restored = etcd.state.run(FinishRestore("r", 0)).index
        assert (await stream.next()).compact_revision == restored + 1


async def test_old_server_gets_blocking_reads() -> None:
    etcd = Streamed()
    etcd.is_old = True
    async with Stream(etcd) as stream:
        await stream.create(key=b"a")
        await etcd.state.apply(KvPut("a", b"1"))
        assert (await stream.values(1), etcd.subscriptions) == ([b"1"], {})


async def test_event_precedes_the_response_to_its_write() -> None:
    etcd, order = Streamed(), list[str]()
    async with Stream(etcd) as stream:
        await stream.create(key=b"a")

        async def read() -> None:
            await anext(stream._responses)
            order.append("event")

        reader = asyncio.ensure_future(read())
        await asyncio.sleep(0)
        body = etcd.state.answer

        async def write(request: Any, token: str, budget_s: float) -> Any:  # the reply arrives with the push
            return body(request, token)

        etcd.requests.write = write  # type: ignore[method-assign,assignment]
        await etcd.call("Put", key=b"a")
        order.append("response")
        await reader
    assert order == ["event", "response"]
