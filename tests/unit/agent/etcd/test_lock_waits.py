"""Lock, Campaign and Observe outlast compaction and outages, and a failed wait leaves no key."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any

import pytest

from coordd.errors import CompactedError, CoorddError, InternalError, NoAnswerError
from coordd.messages.client import Read
from coordd.messages.keyspace import KvRead, ListKvEvents, SetHistory
from coordd.messages.query import Keys, KvList
from coordd_agent.etcd import lock
from coordd_agent.etcd.caller import REQUEST_S, Caller
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.errors import EtcdError
from tests.support.waiting import eventually
from tests.unit.agent.etcd.served import EtcdApi
from tests.unit.agent.etcd.watch_client import before_reads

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
