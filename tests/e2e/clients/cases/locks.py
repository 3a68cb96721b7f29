"""Cases for locks, semaphores and elections."""

import threading
from typing import Any

import pytest

from coordd.client import Fence, Leader
from coordd.errors import ConflictError, LockLostError, LockTakenError
from coordd.messages.lock import ForceLockRelease
from coordd.messages.query import ListLocks
from tests.e2e.clients.trial import LONG_TTL_S, Trial


async def _is_free(t: Trial, suffix: str = "", **options: Any) -> bool:
    try:
        async with t.admin.lock(t.name + suffix, ttl=LONG_TTL_S, wait=0, **options):
            return True
    except ConflictError:
        return False


async def _waiters(t: Trial) -> list[str]:
    result: Any = await t.admin.read(ListLocks(t.name))
    return [waiter.session for lock in result.value.locks for waiter in lock.waiters]


async def lock_is_acquired(t: Trial) -> None:
    async def acquire() -> Any:
        lock = t.client.lock(t.name, ttl=LONG_TTL_S)
        await lock.acquire()
        return lock

    lock: Any = await t.write(acquire)
    lock.check()
    assert (lock.name, lock.is_fenced, lock.fence) == (t.name, True, Fence(t.name, lock.token))
    assert not await _is_free(t)
    assert await _waiters(t) == []
    await lock.release()
    assert await _is_free(t)
    with pytest.raises(LockLostError):
        lock.check()


async def lock_is_released(t: Trial) -> None:
    lock = t.client.lock(t.name, ttl=LONG_TTL_S)
    await lock.acquire()
    await t.write(lock.release)
    assert await _is_free(t)
    assert not lock.lost.is_set()


async def lock_is_renewed_or_reports_its_loss(t: Trial) -> None:
    on_lost = threading.Event()
    lock = t.client.lock(t.name, ttl=t.ttl, on_lost=on_lost.set)
    await lock.acquire()
    t.stack.push_async_callback(lock.release)
    await t.fault_begins()
    if t.fault.is_outage:
        await t.until(on_lost.is_set, "`on_lost`")
        await t.until_reported(lock)
        assert lock.lost.is_set()
        assert lock.why_lost == lock.why_at_risk != ""
        with pytest.raises(LockLostError):
            lock.check()
    await t.fault_ends()
    if not t.fault.is_outage:
        lowest = [lock.left]
        await t.until(lambda: lowest.append(left := lock.left) or left > min(lowest) or lock.why_lost, "a renewal")
        assert (lock.why_lost, lock.error, on_lost.is_set(), lock.lost.is_set()) == ("", None, False, False)
        assert lock.why_at_risk
        assert not await _is_free(t)


async def waiter_keeps_its_position(t: Trial) -> None:
    waiter = t.client.lock(t.name, ttl=LONG_TTL_S)
    async with t.admin.lock(t.name, ttl=LONG_TTL_S) as holder:
        with pytest.raises(ConflictError):
            await t.client.lock(t.name, ttl=LONG_TTL_S, wait=0).acquire()
        with pytest.raises(LockTakenError):
            await t.client.lock(t.name, ttl=LONG_TTL_S, wait=0.2).acquire()
        token, waiting = holder.token, t.start(waiter.acquire())
        queue = await t.until(lambda: _waiters(t), "the waiter to join the queue")
        await t.fault_ends()
        assert await _waiters(t) == queue
        assert not waiting.done(), waiting
    await waiting
    assert [waiter.session] == queue
    assert waiter.token > token
    await waiter.release()


async def refused_fence_reports_the_loss(t: Trial) -> None:
    on_lost = threading.Event()
    lock = t.client.lock(t.name, ttl=LONG_TTL_S, on_lost=on_lost.set)
    await lock.acquire()
    fence = lock.fence
    await t.write(lambda: t.client.kv_put(t.name, "1", fence=fence), t.stored)
    await t.admin.write(ForceLockRelease(t.name, "a test"))
    with pytest.raises(ConflictError):
        await t.client.kv_put(t.name, "2", fence=fence)
    await t.until(on_lost.is_set, "`on_lost`")
    with pytest.raises(LockLostError, match="refused"):
        lock.check()
    assert (await t.client.kv_get(t.name)).version == 1


async def shared_lock_is_upgraded_and_downgraded(t: Trial) -> None:
    async with t.client.lock(t.name, ttl=LONG_TTL_S, shared=True) as lock:
        assert (await _is_free(t, shared=True), await _is_free(t)) == (True, False)
        await t.write(lock.upgrade)
        assert not await _is_free(t, shared=True)
        await lock.downgrade()
        assert (await _is_free(t, shared=True), await _is_free(t)) == (True, False)


async def several_locks_are_kept(t: Trial) -> None:
    names = (f"{t.name}/a", f"{t.name}/b")
    async with (
        t.client.locks(names, ttl=LONG_TTL_S) as both,
        t.client.lock(f"{t.name}/c", ttl=LONG_TTL_S, same_session_as=both) as third,
    ):
        await t.fault_ends()
        assert both.names == tuple(both.tokens) == names
        assert third.session == both.session_for(t.client)
        assert [await _is_free(t, f"/{name}") for name in "abc"] == [False] * 3
    assert [await _is_free(t, f"/{name}") for name in "abc"] == [True] * 3


async def semaphore_slot_is_kept_and_watched(t: Trial) -> None:
    slot = t.client.lock(t.name, ttl=LONG_TTL_S, limit=2)
    await slot.acquire()
    await t.fault_ends()
    async with t.admin.lock(t.name, ttl=LONG_TTL_S, limit=2):
        assert not await _is_free(t, limit=2)
    slot.check()
    await t.admin.kv_delete_prefix(f"{t.name}/")
    await t.until(slot.lost.is_set, "the loss of the slot")
    assert "deleted" in slot.why_lost


async def leader_proclaims_and_resigns(t: Trial) -> None:
    election = t.client.election(t.name, "first", ttl=LONG_TTL_S)
    await election.campaign()
    assert await t.client.leader(t.name) == Leader(b"first", election.session)
    await t.write(lambda: election.proclaim("second"))
    assert election.value == "second"
    assert await t.admin.leader(t.name) == Leader(b"second", election.session)
    await t.admin.kv_delete(f"{t.name}/.lock")
    assert await t.until(lambda: t.admin.leader(t.name), "the key to return") == Leader(b"second", election.session)
    await election.resign()
    assert await t.client.leader(t.name) is None
    assert await _is_free(t)
