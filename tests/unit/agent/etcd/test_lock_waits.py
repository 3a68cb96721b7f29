"""Lock, Campaign and Observe outlast compaction and outages, and a failed wait deletes only its own key."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any

import msgspec
import pytest

from coordd.errors import CompactedError, CoorddError, InternalError, NoAnswerError
from coordd.messages.client import Read, ReplyBody, Write
from coordd.messages.command import CreateSession, DestroySession, KvPut, LockAcquire
from coordd.messages.keyspace import DeleteRange, KvChange, KvRead, ListKvEvents, SetHistory, parts
from coordd.messages.query import Keys, KvList
from coordd.state.locks.claims import LOCK_FLAGS
from coordd_agent.etcd import lock
from coordd_agent.etcd.caller import REQUEST_S, Caller
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.errors import EtcdError
from tests.support.waiting import eventually
from tests.unit.agent.etcd.served import EtcdApi
from tests.unit.agent.etcd.watch_client import WatchStream, before_reads
from tests.unit.agent.support.cluster import SETTLE_S
from tests.unit.agent.support.proxy import Forward

OUTAGES = [(ListKvEvents, CompactedError), (KvRead, NoAnswerError)]


def fail_once(etcd: EtcdApi, query: type, error: type[CoorddError]) -> list[CoorddError]:
    """Fail the next call with this kind of query. The returned list is empty after that."""
    errors = [error("injected")]

    async def fail(read: Read) -> None:
        if errors and isinstance(read.query, query):
            if error is NoAnswerError:  # no attempt is answered until the call's deadline
                await asyncio.sleep(2 * REQUEST_S)
                errors.clear()
            else:
                raise errors.pop()

    before_reads(etcd, fail)
    return errors


async def acquire(etcd: EtcdApi, method: str, lease: int) -> Any:
    return await etcd.call(method, name=b"job", lease=lease)


async def hold(etcd: EtcdApi, method: str) -> None:
    """Grant the leases 1 and 2, and acquire the lock with the first."""
    for lease in (1, 2):
        await etcd.call("LeaseGrant", ID=lease, TTL=600)
    await acquire(etcd, method, 1)


async def wait_until_blocked(etcd: EtcdApi) -> None:
    await eventually(lambda: isinstance(body := etcd.proxy.bodies[-1], Read) and body.waits)


def claims(etcd: EtcdApi) -> list[str]:
    keys = etcd.state.get(Keys, KvList("job/", keys_only=True)).keys
    return [key for key in keys if key != "job/.lock"]


@pytest.mark.slow
@pytest.mark.parametrize("method", ["Lock", "Campaign"])
@pytest.mark.parametrize(("query", "error"), OUTAGES)
async def test_waiter_keeps_its_place(etcd: EtcdApi, method: str, query: type, error: type[CoorddError]) -> None:
    await hold(etcd, method)
    errors = fail_once(etcd, query, error)
    waiter = asyncio.ensure_future(acquire(etcd, method, 2))
    await eventually(lambda: not errors)
    await wait_until_blocked(etcd)
    assert not waiter.done()
    await etcd.call("Unlock", key=b"job/1")
    await asyncio.wait_for(waiter, 60)
    assert claims(etcd) == ["job/2"]


@pytest.mark.parametrize(("query", "error"), OUTAGES)
async def test_observer_continues(etcd: EtcdApi, query: type, error: type[CoorddError]) -> None:
    async def request() -> AsyncIterator[Any]:
        yield wire.message_class("LeaderRequest")(name=b"job")

    await hold(etcd, "Campaign")
    errors = fail_once(etcd, query, error)
    (observe,) = (method for method in lock.METHODS if method.name.endswith("/Observe"))
    async with aclosing(observe.run(Caller(etcd.backend, ""), request())) as leaders:
        assert (await anext(leaders)).kv.key == b"job/1"
        following = asyncio.ensure_future(anext(leaders))
        await eventually(lambda: not errors)
        await etcd.call("Unlock", key=b"job/1")
        await acquire(etcd, "Campaign", 2)
        assert (await asyncio.wait_for(following, 60)).kv.key == b"job/2"


async def test_key_of_a_dead_consul_leader_is_not_reported(etcd: EtcdApi) -> None:
    async def request() -> AsyncIterator[Any]:
        yield wire.message_class("LeaderRequest")(name=b"job")

    etcd.state.done(CreateSession("native", "", ttl_ms=600_000, lock_delay_ms=0, node_checks=()))
    etcd.state.done(KvPut("job/.lock", b"host 1", flags=LOCK_FLAGS, acquire="native"))
    assert (await etcd.call("Leader", name=b"job")).kv.value == b"host 1"
    etcd.state.done(DestroySession("native"))
    with pytest.raises(EtcdError, match="no leader"):
        await etcd.call("Leader", name=b"job")
    (observe,) = (method for method in lock.METHODS if method.name.endswith("/Observe"))
    async with aclosing(observe.run(Caller(etcd.backend, ""), request())) as leaders:
        first = asyncio.ensure_future(anext(leaders))
        await wait_until_blocked(etcd)
        await hold(etcd, "Campaign")
        assert (await asyncio.wait_for(first, 60)).kv.key == b"job/1"


@pytest.mark.parametrize("lock_delay_ms", [0, 15_000])
async def test_observers_that_read_keys_do_not_see_a_dead_native_leader(etcd: EtcdApi, lock_delay_ms: int) -> None:
    """Go's `Observe` reads the oldest key under the name, and reports each put of that key until it is deleted."""
    etcd.state.done(CreateSession("native", "", ttl_ms=600_000, lock_delay_ms=lock_delay_ms, node_checks=()))
    etcd.state.run(LockAcquire("job", "native"))
    etcd.state.done(KvPut("job/.lock", b"host 1", flags=LOCK_FLAGS, acquire="native"))
    async with WatchStream(etcd) as running:
        await running.create(key=b"job/.lock")
        await etcd.apply(DestroySession("native"))
        (event,) = (await running.next()).events
        assert (bool(event.type), event.kv.value) == (not lock_delay_ms, b"")  # the type of a put is 0
        new = await etcd.call("Range", key=b"job/", range_end=b"job0")
        assert [pair.value for pair in new.kvs] == ([b""] if lock_delay_ms else [])
        await hold(etcd, "Campaign")
        assert [pair.key for pair in (await etcd.call("Range", key=b"job/", range_end=b"job0")).kvs] == [b"job/1"]


async def test_proclaim_without_a_lease_keeps_the_lease(etcd: EtcdApi) -> None:
    await hold(etcd, "Campaign")
    key = (await etcd.call("Leader", name=b"job")).kv
    await etcd.call("Proclaim", leader={"name": b"job", "key": key.key, "rev": key.create_revision}, value=b"new")
    key = (await etcd.call("Leader", name=b"job")).kv
    assert (key.value, key.lease) == (b"new", 1)


@pytest.mark.parametrize("is_repeated", [False, True])
async def test_failed_wait_deletes_its_key(etcd: EtcdApi, is_repeated: bool) -> None:
    """With `is_repeated`, the key exists already, as it does when a client repeats its call after its agent has
    died."""
    await hold(etcd, "Lock")
    if is_repeated:
        await etcd.call("Put", key=b"job/2", lease=2)
    fail_once(etcd, ListKvEvents, InternalError)
    with pytest.raises(EtcdError, match="injected"):
        await asyncio.wait_for(acquire(etcd, "Lock", 2), 60)
    assert claims(etcd) == ["job/1"]


async def test_failed_call_of_the_holder_keeps_the_lock(etcd: EtcdApi) -> None:
    await hold(etcd, "Lock")
    fail_once(etcd, KvRead, InternalError)
    with pytest.raises(EtcdError, match="injected"):
        await acquire(etcd, "Lock", 1)
    assert claims(etcd) == ["job/1"]


async def test_waiter_fails_and_deletes_its_key_when_the_history_is_disabled(etcd: EtcdApi) -> None:
    await hold(etcd, "Lock")
    waiter = asyncio.ensure_future(acquire(etcd, "Lock", 2))
    await wait_until_blocked(etcd)
    await etcd.apply(SetHistory(enabled=False))
    with pytest.raises(EtcdError, match="keeps no history"):
        await asyncio.wait_for(waiter, 60)
    assert claims(etcd) == ["job/1"]


async def cancel_with_late_cleanup(etcd: EtcdApi, call: asyncio.Future[Any]) -> asyncio.Event:
    """Cancel a call, and hold back the deletion of its key until the returned event is set."""
    is_sent, may_pass = asyncio.Event(), asyncio.Event()

    async def delay(write: Write, forward: Forward) -> ReplyBody:
        operations = parts(msgspec.msgpack.decode(write.command, type=KvChange).operation)
        if not is_sent.is_set() and DeleteRange("job/2") in operations:
            is_sent.set()
            await may_pass.wait()
        return await forward(write)

    etcd.proxy.intercept(Write, delay)
    call.cancel()
    await asyncio.wait_for(is_sent.wait(), 60)
    return may_pass


async def start_waiting(etcd: EtcdApi, method: str) -> asyncio.Future[Any]:
    call = asyncio.ensure_future(acquire(etcd, method, 2))
    await asyncio.sleep(SETTLE_S)
    assert not call.done()
    return call


@pytest.mark.parametrize("method", ["Lock", "Campaign"])
@pytest.mark.parametrize("is_granted_first", [False, True])
async def test_late_cleanup_spares_the_repeated_call(etcd: EtcdApi, method: str, is_granted_first: bool) -> None:
    await hold(etcd, method)
    cancelled = await start_waiting(etcd, method)
    may_pass = await cancel_with_late_cleanup(etcd, cancelled)
    repeated = await start_waiting(etcd, method)
    if is_granted_first:
        await etcd.call("Unlock", key=b"job/1")
        await asyncio.wait_for(repeated, 60)
    may_pass.set()
    await asyncio.wait([cancelled])
    assert "job/2" in claims(etcd)
    await etcd.call("Unlock", key=b"job/1")
    await asyncio.wait_for(repeated, 60)
    assert claims(etcd) == ["job/2"]


async def test_waiter_queues_again_after_an_overtaken_call_deleted_its_key(etcd: EtcdApi) -> None:
    """The cancelled call arrives after its repeat, as it may at a stalled agent."""
    await hold(etcd, "Lock")
    repeated, cancelled = await start_waiting(etcd, "Lock"), await start_waiting(etcd, "Lock")
    cancelled.cancel()
    await asyncio.wait([cancelled])
    await etcd.call("Unlock", key=b"job/1")
    await asyncio.wait_for(repeated, 60)
    assert claims(etcd) == ["job/2"]


@pytest.mark.parametrize(("method", "fields"), [("LeaseRevoke", {"ID": 2}), ("Unlock", {"key": b"job/2"})])
async def test_waiter_fails_if_a_client_removes_its_key(etcd: EtcdApi, method: str, fields: dict[str, Any]) -> None:
    await hold(etcd, "Lock")
    waiter = await start_waiting(etcd, "Lock")
    await etcd.call(method, **fields)
    await etcd.call("Unlock", key=b"job/1")
    with pytest.raises(EtcdError, match="lease not found"):
        await asyncio.wait_for(waiter, 60)
    assert claims(etcd) == []


async def test_uncontended_lock_takes_one_write(etcd: EtcdApi) -> None:
    await etcd.call("LeaseGrant", ID=1, TTL=600)
    before = len(etcd.proxy.commands)
    await acquire(etcd, "Lock", 1)
    assert len(etcd.proxy.commands) == before + 1
