"""A lock's request that fails or arrives late affects only its own grant, on virtual time."""

import asyncio
import math
from collections.abc import Callable
from typing import Any

import pytest

from coordd.client import AsyncClient
from coordd.client._async.api import AsyncRequests
from coordd.client._async.renewer import AsyncRenewer
from coordd.client.request_types import ClientRequest
from coordd.errors import (
    AgentUnreachableError,
    ConflictError,
    InvalidError,
    LockLostError,
    LockTakenError,
    NotFoundError,
    OutcomeUnknownError,
)
from coordd.messages.client import Write
from coordd.messages.command import DestroySession, command_decoder
from coordd.messages.lock import AcquireLocks, ForceLockRelease, ReleaseLocks
from coordd.messages.query import ListSessions
from tests.unit.agent.support.cluster import UnitCluster

pytestmark = pytest.mark.slow

TTL = 30.0


class Delaying(AsyncRequests):
    """A client whose chosen write times out, and arrives when the test delivers it."""

    def __init__(self, cluster: UnitCluster) -> None:
        self._client, self._loop = cluster.client(), cluster.loop
        self.renewer = AsyncRenewer(lambda ask: self._loop.create_task(self.ask(ask)))
        self.delays: Callable[[Any], bool] = lambda _: False
        self.refuses: Callable[[Any], Exception | None] = lambda _: None
        self._late: list[ClientRequest[Any]] = []
        self._down_until = 0.0

    def fail_for(self, seconds: float) -> None:
        self._down_until = self._loop.time() + seconds

    async def ask(self, ask: ClientRequest[Any]) -> Any:
        body = command_decoder.decode(ask.body.command) if isinstance(ask.body, Write) else ask.body
        await asyncio.sleep(0.001)
        if self._loop.time() < self._down_until:
            raise AgentUnreachableError("down")
        if error := self.refuses(body):
            raise error
        if self.delays(body):
            self.delays = lambda _: False
            self._late.append(ask)
            raise OutcomeUnknownError("timed out")
        return await self._client.ask(ask)

    async def deliver(self) -> None:
        await asyncio.gather(self._client.ask(self._late.pop()), return_exceptions=True)


@pytest.fixture
async def client(cluster: UnitCluster) -> Delaying:
    return Delaying(cluster)


@pytest.fixture
async def other(cluster: UnitCluster) -> AsyncClient:
    return cluster.client()


def is_release(command: Any) -> bool:
    return isinstance(command, ReleaseLocks)


def is_shared(command: Any) -> bool:
    return isinstance(command, AcquireLocks) and command.locks[0].shared


def is_exclusive(command: Any) -> bool:
    return isinstance(command, AcquireLocks) and not command.locks[0].shared


async def is_free(other: AsyncClient, name: str, shared: bool = False) -> bool:
    try:
        async with other.lock(name, shared=shared, wait=0):
            return True
    except ConflictError:
        return False


@pytest.mark.parametrize("waits", [False, True])
async def test_failed_release_in_a_shared_session_is_retried(client: Delaying, other: AsyncClient, waits: bool) -> None:
    async with client.lock("a", ttl=TTL) as a:
        b = client.lock("b", ttl=TTL, same_session_as=a)
        if waits:
            async with other.lock("b"):
                waiter = asyncio.create_task(b.acquire())
                await asyncio.sleep(1)
                client.fail_for(client.timeout + 1)
                waiter.cancel()
                await asyncio.wait([waiter])
        else:
            async with b:
                client.fail_for(client.timeout + 1)
        async with other.lock("b", wait=TTL):
            a.check()
            await asyncio.sleep(1)
            assert b.error is None


async def test_name_is_not_acquired_while_its_release_is_pending(client: Delaying) -> None:
    async with client.lock("a", ttl=TTL) as a:
        async with client.lock("b", ttl=TTL, same_session_as=a) as first:
            token = first.token
            client.refuses = lambda body: AgentUnreachableError("down") if is_release(body) else None
        with pytest.raises(AgentUnreachableError):
            await client.lock("b", ttl=TTL, wait=0, same_session_as=a).acquire()
        client.refuses = lambda body: None
        async with client.lock("b", ttl=TTL, wait=0, same_session_as=a) as second:
            assert second.token > token


@pytest.mark.parametrize("ending", ["released", "forced", "cancelled"])
async def test_late_release_spares_the_next_grant(client: Delaying, other: AsyncClient, ending: str) -> None:
    async with client.lock("a", ttl=TTL) as a:
        client.delays = is_release
        if ending == "cancelled":
            async with other.lock("b"):
                task = asyncio.create_task(client.lock("b", ttl=TTL, same_session_as=a).acquire())
                await asyncio.sleep(1)
                task.cancel()
                await asyncio.wait([task])
        else:
            async with client.lock("b", ttl=TTL, same_session_as=a):
                if ending == "forced":
                    await other.write(ForceLockRelease("b", "repair"))
        async with client.lock("b", ttl=TTL, same_session_as=a):
            await client.deliver()
            assert not await is_free(other, "b")
        assert await is_free(other, "b")


async def test_request_that_arrives_after_its_waiter_gave_up_is_undone(client: Delaying, other: AsyncClient) -> None:
    async with client.lock("a", ttl=TTL) as a:
        client.delays = is_exclusive
        with pytest.raises(OutcomeUnknownError):
            await client.lock("b", ttl=TTL, wait=0, same_session_as=a).acquire()
        await asyncio.sleep(TTL)
        await client.deliver()
        async with other.lock("b", wait=TTL):
            a.check()


async def test_late_shared_request_does_not_downgrade_the_next_grant(client: Delaying, other: AsyncClient) -> None:
    async with client.lock("a", ttl=TTL) as a:
        client.delays = is_shared
        async with client.lock("b", ttl=TTL, shared=True, same_session_as=a):
            pass
        async with client.lock("b", ttl=TTL, same_session_as=a):
            await client.deliver()
            await asyncio.sleep(TTL)
            assert not await is_free(other, "b", shared=True)


async def test_late_shared_request_does_not_undo_an_upgrade(client: Delaying, other: AsyncClient) -> None:
    client.delays = is_shared
    async with client.lock("b", ttl=TTL, shared=True) as lock:
        await lock.upgrade()
        await client.deliver()
        assert not await is_free(other, "b", shared=True)


async def test_late_downgrade_spares_the_next_upgrade(client: Delaying, other: AsyncClient) -> None:
    async with client.lock("b", ttl=TTL) as lock:
        client.delays = is_shared
        await lock.downgrade()
        await lock.upgrade()
        await client.deliver()
        assert not await is_free(other, "b", shared=True)


async def test_failed_cancellation_of_an_upgrade_is_retried(client: Delaying, other: AsyncClient) -> None:
    async with client.lock("b", ttl=TTL, shared=True) as lock:
        async with other.lock("b", shared=True):
            upgrading = asyncio.create_task(lock.upgrade())
            await asyncio.sleep(1)
            client.fail_for(client.timeout + 1)
            upgrading.cancel()
            await asyncio.wait([upgrading])
        async with other.lock("b", shared=True, wait=TTL):
            await asyncio.sleep(1)
            await client.kv_put("data", "1", fence=lock.fence)


@pytest.mark.parametrize("downgrades", [False, True])
async def test_late_upgrade_is_undone(client: Delaying, other: AsyncClient, downgrades: bool) -> None:
    async with client.lock("b", ttl=TTL, shared=True) as lock:
        client.delays = is_exclusive
        with pytest.raises(OutcomeUnknownError):
            await lock.upgrade(wait=0)
        if downgrades:
            await lock.downgrade()
        await client.deliver()
        async with other.lock("b", shared=True, wait=TTL):
            lock.check()


async def test_late_request_does_not_undo_a_downgrade(client: Delaying, other: AsyncClient) -> None:
    client.delays = is_exclusive
    async with client.lock("b", ttl=TTL) as lock:
        await lock.downgrade()
        await client.deliver()
        async with other.lock("b", shared=True, wait=TTL):
            lock.check()


async def test_check_for_a_late_request_spares_the_next_lock_after_a_forced_release(
    client: Delaying, other: AsyncClient
) -> None:
    async with client.lock("a", ttl=TTL) as a:
        client.delays = is_exclusive
        async with client.lock("b", ttl=TTL, same_session_as=a):
            pass
        b = client.lock("b", ttl=TTL, same_session_as=a)
        await b.acquire()
        await other.write(ForceLockRelease("b", "repair"))
        await asyncio.sleep(TTL * 0.8)
        assert b.lost.is_set()
        assert not await is_free(other, "b"), "the holder has not released it, and its TTL has not passed"
        await b.release()
        await client.deliver()
        async with other.lock("b", wait=TTL):
            a.check()


async def test_refused_upgrade_leaves_no_error(client: Delaying, other: AsyncClient) -> None:
    async with client.lock("b", shared=True) as lock, other.lock("b", shared=True) as rival:
        upgrading = asyncio.create_task(rival.upgrade(wait=3))
        await asyncio.sleep(1)
        with pytest.raises(ConflictError):
            await lock.upgrade()
        assert lock.error is None
        with pytest.raises(LockTakenError):
            await upgrading


@pytest.mark.parametrize("upgrades", [False, True])
async def test_forced_release_does_not_end_the_wait_for_another_lock_of_its_session(
    client: Delaying, other: AsyncClient, upgrades: bool
) -> None:
    a = client.lock("a", ttl=TTL)
    await a.acquire()
    b = client.lock("b", ttl=TTL, shared=upgrades, same_session_as=a)
    async with other.lock("b", shared=True):
        if upgrades:
            await b.acquire()
        waiter = asyncio.create_task(b.upgrade() if upgrades else b.acquire())
        await asyncio.sleep(1)
        await other.write(ForceLockRelease("a", "repair"))
        await asyncio.sleep(TTL)
    await waiter
    assert not await is_free(other, "b", shared=True)
    await a.release()
    await b.release()


async def test_session_is_not_joined_after_its_last_lock(client: Delaying) -> None:
    async with client.lock("a", ttl=TTL) as a:
        b = client.lock("b", ttl=TTL, same_session_as=a)
        client.refuses = lambda body: AgentUnreachableError("late") if isinstance(body, DestroySession) else None
    with pytest.raises(NotFoundError):
        await b.acquire()


@pytest.mark.parametrize("shares_session", [False, True])
@pytest.mark.parametrize("after", [0.0005, 0.0015, 0.003, 0.005, 1.0])
async def test_release_ends_a_pending_acquire(
    client: Delaying, other: AsyncClient, after: float, shares_session: bool
) -> None:
    async with client.lock("a", ttl=TTL) as a:
        async with other.lock("b"):
            b = client.lock("b", ttl=TTL, same_session_as=a if shares_session else None)
            waiter = asyncio.create_task(b.acquire())
            await asyncio.sleep(after)
            await b.release()
            with pytest.raises(LockLostError, match="released before"):
                await asyncio.wait_for(waiter, 5)
        assert await is_free(other, "b")


async def test_lock_is_not_held_once_its_release_has_begun(client: Delaying) -> None:
    async with client.lock("b", ttl=TTL) as lock:
        releasing = asyncio.create_task(lock.release())
        await asyncio.sleep(0)
        with pytest.raises(LockLostError, match="not held"):
            lock.check()
        assert lock.left == 0
        await releasing


async def test_early_release_is_not_reported_as_a_loss(client: Delaying) -> None:
    async with client.lock("b", ttl=TTL) as lock:
        await lock.release()
        await asyncio.sleep(2 * TTL)
    assert not lock.why_lost


async def test_loss_before_an_early_release_is_reported(client: Delaying) -> None:
    with pytest.raises(LockLostError, match="before the work was done"):  # noqa: PT012
        async with client.lock("b", ttl=TTL) as lock:
            client.fail_for(math.inf)
            await lock.lost.wait()
            client.fail_for(0)
            await lock.release()


async def test_contender_with_another_limit_leaves_no_session(client: Delaying, other: AsyncClient) -> None:
    async with other.lock("pool", limit=2):
        lock = client.lock("pool", limit=3)
        with pytest.raises(ConflictError):
            await lock.acquire()
        with pytest.raises(NotFoundError):
            await other.renew_session(lock.session)


@pytest.mark.parametrize("change", ["upgrade", "downgrade"])
@pytest.mark.parametrize("fenced", [False, True])
async def test_refused_change_of_a_semaphore_is_not_retried(client: Delaying, fenced: bool, change: str) -> None:
    async with client.lock("pool", ttl=TTL, limit=2, fenced=fenced) as lock:
        with pytest.raises(ConflictError):
            await getattr(lock, change)()
        sent: list[Any] = []
        client.refuses = sent.append
        await asyncio.sleep(TTL)
        assert not any(map(is_shared, sent))
        assert lock.error is None


async def test_refused_request_for_too_many_locks_leaves_no_warning_and_no_session(
    cluster: UnitCluster, caplog: pytest.LogCaptureFixture
) -> None:
    client = cluster.client()
    with pytest.raises(InvalidError):
        await client.locks([f"lock{number}" for number in range(33)]).acquire()
    assert "leaving the queue" not in caplog.text
    assert (await client.read(ListSessions())).value.sessions == ()
