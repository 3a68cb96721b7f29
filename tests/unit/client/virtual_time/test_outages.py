"""Tests the steps around a lock in an outage, and the reports of background work, on virtual time."""

import asyncio
import enum
import math
from collections.abc import Callable
from contextlib import aclosing
from types import SimpleNamespace
from typing import Any

import pytest

from coordd.client import AsyncBarrier, AsyncClient, AsyncRateLimit, AsyncShards, AsyncWorkQueue, run_once_async
from coordd.client._async.api import AsyncRequests
from coordd.client._async.renewer import AsyncRenewer
from coordd.client.recipes.renewals import watched
from coordd.client.request_types import ClientRequest
from coordd.errors import (
    AgentUnreachableError,
    ConflictError,
    CoorddError,
    DeniedError,
    InternalError,
    LockLostError,
    NoLeaderError,
    NotRecordedError,
    OutcomeUnknownError,
)
from coordd.messages.client import Read, RenewSession, Write
from coordd.messages.command import CreateSession, KvDelete, KvPut, Transaction, command_decoder
from coordd.messages.lock import ForceLockRelease, ReleaseLocks
from tests.support.waiting import eventually
from tests.unit.agent.support.cluster import UnitCluster

pytestmark = pytest.mark.slow


TTL = 30.0
RESTART_S = 3.0


class LikeHttp(AsyncRequests):
    """A client whose requests fail at once during an outage, also those that are under way."""

    timeout = 10.0

    def __init__(self, cluster: UnitCluster) -> None:
        self._client, self._loop = cluster.client(), cluster.loop
        self.renewer = AsyncRenewer(lambda ask: self._loop.create_task(self.ask(ask)))
        self._until, self._kind = 0.0, AgentUnreachableError
        self._broken = self._loop.create_future()
        self.loses_reply_to: type | None = None
        """The next command of this type takes effect, and then the agent restarts."""
        self.refuses: Callable[[Any], Exception | None] = lambda _: None

    def fail_for(self, seconds: float, kind: Any = AgentUnreachableError) -> None:
        self._until, self._kind = self._loop.time() + seconds, kind
        self._broken.set_result(None)
        self._broken = self._loop.create_future()

    async def ask(self, ask: ClientRequest[Any]) -> Any:
        body = command_decoder.decode(ask.body.command) if isinstance(ask.body, Write) else ask.body
        await asyncio.sleep(0.001)
        if self._loop.time() < self._until:
            raise self._kind("down")
        if error := self.refuses(body):
            raise error
        reply = self._client.start(watched(ask, self.renewer.refused))
        try:
            await asyncio.wait((reply, self._broken), return_when=asyncio.FIRST_COMPLETED)
        finally:
            is_broken = reply.cancel()
        if is_broken:
            raise NoLeaderError("the agent did not answer")
        if type(body) is self.loses_reply_to:
            self.loses_reply_to = None
            self.fail_for(RESTART_S)
            raise OutcomeUnknownError("the agent's answer was lost")
        return reply.result()


@pytest.fixture
async def client(cluster: UnitCluster) -> LikeHttp:
    return LikeHttp(cluster)


@pytest.fixture
async def other(cluster: UnitCluster) -> AsyncClient:
    return cluster.client()


async def is_free(other: AsyncClient, name: str) -> bool:
    try:
        async with other.lock(name, wait=0):
            return True
    except ConflictError:
        return False


async def never(_: object) -> None:
    pytest.fail("the job ran again")


# --- recording a success ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", [AgentUnreachableError, NoLeaderError, OutcomeUnknownError])
async def test_run_is_recorded_after_an_outage_longer_than_the_timeout(
    client: LikeHttp, other: AsyncClient, kind: type, caplog: pytest.LogCaptureFixture
) -> None:
    async def work(_: object) -> None:
        client.fail_for(TTL / 2, kind)

    assert await run_once_async(client, "job", "1", work, ttl=TTL)
    assert not await run_once_async(other, "job", "1", never, wait=0)
    assert "recording the success of run '1' of 'job' failed: down" in caplog.messages


async def test_run_that_outlasts_its_lock_is_reported_as_not_recorded(client: LikeHttp) -> None:
    async def work(_: object) -> None:
        client.fail_for(math.inf)

    with pytest.raises(LockLostError, match="run '1' of 'job' succeeded, but not recorded") as raised:
        await run_once_async(client, "job", "1", work, ttl=TTL)
    assert isinstance(raised.value, NotRecordedError)
    assert not raised.value.retryable


async def test_refused_record_keeps_the_class_of_its_error(client: LikeHttp, other: AsyncClient) -> None:
    async def lose(_: object) -> None:
        await other.write(ForceLockRelease("job", "repair"))

    with pytest.raises(ConflictError, match="succeeded, but not recorded"):
        await run_once_async(client, "job", "1", lose, ttl=TTL)
    client.refuses = lambda body: DeniedError("no") if isinstance(body, KvPut) else None
    with pytest.raises(DeniedError, match="succeeded, but not recorded"):
        await run_once_async(client, "job", "1", lambda _: asyncio.sleep(0), ttl=TTL)
    assert await is_free(other, "job")


async def test_enum_member_as_a_name_keeps_the_keys_of_released_versions(other: AsyncClient) -> None:
    """Otherwise a run would be repeated, and old and new processes would not exclude each other."""
    name: Any = enum.Enum("Names", {"JOB": "job"}, type=str).JOB
    await other.kv_put("Names.JOB/.done", "1")
    assert not await run_once_async(other, name, "1", never)
    async with other.lock(name, limit=2):
        assert await other.kv_get("Names.JOB/.lock")
    async with AsyncShards(other, name, 1) as shards, aclosing(shards.changes()) as changes:
        await anext(changes)
        assert shards.lock(0).name == "Names.JOB/0"


async def test_completed_runs_are_read_after_a_restart(client: LikeHttp, other: AsyncClient) -> None:
    await other.kv_put("job/.done", "1")
    errors = [AgentUnreachableError("down")] * 3
    client.refuses = lambda body: errors.pop() if errors and isinstance(body, Read) else None
    assert not await run_once_async(client, "job", "1", never, ttl=TTL)
    assert not errors


@pytest.mark.parametrize("loses_reply", [False, True])
async def test_job_is_completed_through_a_restart(client: LikeHttp, other: AsyncClient, loses_reply: bool) -> None:
    queue = AsyncWorkQueue(client, "mails", ttl=TTL)
    await queue.put("x")
    async with await queue.take():
        if loses_reply:
            client.loses_reply_to = KvDelete
        else:
            client.fail_for(TTL / 2)
    assert await other.kv_keys("mails/") == ()


async def test_job_that_outlasts_its_lock_is_reported_as_not_recorded(client: LikeHttp) -> None:
    queue = AsyncWorkQueue(client, "mails", ttl=TTL)
    await queue.put("x")
    with pytest.raises(NotRecordedError, match=r"job 'mails/.* succeeded, but not recorded"):
        async with await queue.take():
            client.fail_for(math.inf)


async def test_failed_job_is_postponed_once_although_the_reply_is_lost(client: LikeHttp, other: AsyncClient) -> None:
    await AsyncWorkQueue(other, "mails").put("x")
    job = await AsyncWorkQueue(client, "mails", ttl=TTL, backoff=0).take()
    client.loses_reply_to = Transaction
    failing = asyncio.create_task(job.__aexit__(ValueError, None, None))
    async with await AsyncWorkQueue(other, "mails").take(wait=RESTART_S / 2) as again:
        assert again.failures == 1
    await failing
    assert await other.kv_keys("mails/") == ()


# --- waiting ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("limit", [1, 2])
async def test_wait_that_starts_in_an_outage_gets_the_lock(client: LikeHttp, limit: int) -> None:
    client.fail_for(60)
    lock = client.lock("job", wait=100, limit=limit)
    acquiring = asyncio.create_task(lock.acquire())
    await asyncio.sleep(30)
    assert isinstance(lock.error, AgentUnreachableError)
    await acquiring
    assert (bool(lock.token), lock.error) == (True, None)
    await lock.release()


@pytest.mark.parametrize(("wait", "seconds"), [(0, 0), (None, 0), (20, 20)])
async def test_wait_in_a_lasting_outage_ends_with_its_error(
    cluster: UnitCluster, client: LikeHttp, wait: float | None, seconds: float
) -> None:
    client.fail_for(math.inf)
    began = cluster.loop.time()
    with pytest.raises(AgentUnreachableError):
        await client.lock("job", wait=wait).acquire()
    assert cluster.loop.time() - began == pytest.approx(seconds, abs=1.1)


async def test_cancelled_wait_ends_at_once_while_the_agent_is_down(
    cluster: UnitCluster, client: LikeHttp, other: AsyncClient
) -> None:
    async with other.lock("job"):
        waiter = asyncio.create_task(client.lock("job", ttl=TTL).acquire())
        await asyncio.sleep(1.0)
        client.fail_for(math.inf)
        waiter.cancel()
        began = cluster.loop.time()
        await asyncio.wait([waiter])
        assert cluster.loop.time() - began < 0.1


async def test_wait_survives_a_lost_reply_to_its_session(client: LikeHttp) -> None:
    client.loses_reply_to = CreateSession
    async with client.lock("job", wait=60) as lock:
        lock.check()


async def test_upgrade_and_downgrade_survive_a_restart(client: LikeHttp, other: AsyncClient) -> None:
    async with client.lock("data", ttl=TTL, shared=True) as lock:
        async with other.lock("data", shared=True):
            upgrading = asyncio.create_task(lock.upgrade())
            await asyncio.sleep(1)
            client.fail_for(RESTART_S)
        await upgrading
        client.fail_for(RESTART_S)
        await lock.downgrade()
        async with other.lock("data", shared=True, wait=0):
            lock.check()


async def test_waiting_worker_reports_a_lost_quorum_before_it_gives_up(other: AsyncClient) -> None:
    async def read(query: Any, *, index: int, wait: float) -> Any:
        if not index and queue.error is None:
            return await other.read(query)
        await asyncio.sleep(wait + 10)
        raise NoLeaderError("no quorum")

    queue = AsyncWorkQueue(SimpleNamespace(read=read, lock=other.lock, timeout=10), "mails")
    taking = asyncio.create_task(queue.take())
    await asyncio.sleep(16)
    assert isinstance(queue.error, NoLeaderError)
    await asyncio.sleep(14)
    assert not taking.done()
    with pytest.raises(NoLeaderError):
        await taking


@pytest.mark.parametrize("wait", [None, 100])
async def test_worker_waits_for_a_job_through_a_restart(client: LikeHttp, other: AsyncClient, wait: Any) -> None:
    queue = AsyncWorkQueue(client, "mails", ttl=TTL)
    taking = asyncio.create_task(queue.take(wait))
    await asyncio.sleep(25)
    client.fail_for(RESTART_S)
    await asyncio.sleep(1)
    assert isinstance(queue.error, AgentUnreachableError)
    await asyncio.sleep(RESTART_S + 1)
    assert queue.error is None
    await AsyncWorkQueue(other, "mails").put("x")
    async with await taking as job:
        assert job.value == b"x"


@pytest.mark.parametrize("wait", [None, 100])
@pytest.mark.parametrize("is_last", [False, True])
async def test_party_whose_reply_is_lost_arrives_once(
    client: LikeHttp, other: AsyncClient, is_last: bool, wait: float | None
) -> None:
    client.loses_reply_to = KvPut
    first, last = (other, client) if is_last else (client, other)
    arriving = asyncio.create_task(AsyncBarrier(first, "import", 2).arrive(wait))
    await asyncio.sleep(1)
    await asyncio.gather(arriving, AsyncBarrier(last, "import", 2).arrive(wait))
    pair = await other.kv_get("import")
    assert pair is not None
    assert pair.value.startswith(b'{"round":2,"arrived":[],')


async def test_party_waits_through_an_outage_and_withdraws_through_a_restart(
    client: LikeHttp, other: AsyncClient
) -> None:
    barrier = AsyncBarrier(client, "import", 2, party="mine")
    arriving = asyncio.create_task(barrier.arrive())
    await asyncio.sleep(1)
    client.fail_for(60)
    await asyncio.sleep(60 - RESTART_S)
    assert isinstance(barrier.error, AgentUnreachableError)
    arriving.cancel()
    with pytest.raises(asyncio.CancelledError):
        await arriving
    pair = await other.kv_get("import")
    assert pair is not None
    assert (b"mine" in pair.value, barrier.error) == (False, None)


async def test_shards_follow_their_members_through_a_restart(client: LikeHttp, other: AsyncClient) -> None:
    async with AsyncShards(client, "index", 4, ttl=TTL) as shards, aclosing(shards.changes()) as changes:
        assert len((await anext(changes)).gained) == 4
        client.fail_for(RESTART_S)
        following = asyncio.ensure_future(anext(changes))
        await asyncio.sleep(1)
        assert isinstance(shards.error, AgentUnreachableError)
        async with AsyncShards(other, "index", 4):
            assert len((await following).leaving) == 2
        assert shards.error is None
        client.fail_for(RESTART_S)
    assert all([await is_free(other, name) for name in ("index", *(f"index/{shard}" for shard in range(4)))])


async def test_shards_end_with_their_membership_in_a_lasting_outage(client: LikeHttp) -> None:
    async with AsyncShards(client, "index", 4, ttl=TTL) as shards, aclosing(shards.changes()) as changes:
        await anext(changes)
        client.fail_for(math.inf, NoLeaderError)
        assert sorted((await anext(changes)).leaving) == [0, 1, 2, 3]
        with pytest.raises(LockLostError):
            await anext(changes)


# --- releasing -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("limit", [1, 2])
async def test_lock_is_released_through_a_restart(
    client: LikeHttp, other: AsyncClient, limit: int, caplog: pytest.LogCaptureFixture
) -> None:
    async with client.lock("job", ttl=TTL, limit=limit) as lock:
        client.fail_for(RESTART_S)
    assert await is_free(other, "job")
    assert lock.error is None
    assert "releasing lock 'job' failed: down" in caplog.messages


async def test_retried_release_spares_the_lock_that_its_session_took_again(
    client: LikeHttp, other: AsyncClient
) -> None:
    async with client.lock("outer", ttl=TTL) as outer:
        first = client.lock("job", ttl=TTL, same_session_as=outer)
        await first.acquire()
        client.refuses = lambda body: AgentUnreachableError("down") if isinstance(body, ReleaseLocks) else None
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(first.release(), 1.0)  # the retries continue in the background
        asyncio.get_running_loop().call_later(RESTART_S, setattr, client, "refuses", lambda _: None)
        async with client.lock("job", ttl=TTL, same_session_as=outer):
            await asyncio.sleep(client.timeout)
            assert not await is_free(other, "job")
        assert await is_free(other, "job")


async def test_release_gives_up_after_the_timeout(cluster: UnitCluster, client: LikeHttp) -> None:
    async with client.lock("job", ttl=3600) as lock:
        client.fail_for(math.inf)
        began = cluster.loop.time()
    assert cluster.loop.time() - began == pytest.approx(client.timeout, abs=0.1)
    assert (lock.token, type(lock.error)) == (0, AgentUnreachableError)


async def test_leader_proclaims_and_resigns_through_an_outage(client: LikeHttp, other: AsyncClient) -> None:
    client.loses_reply_to = KvPut
    async with client.election("lead", "a", ttl=TTL) as election:
        client.fail_for(TTL / 2)
        await election.proclaim("b")
        assert await other.leader("lead") == (b"b", election.session)
        client.fail_for(RESTART_S)
    assert await is_free(other, "lead")
    pair = await other.kv_get("lead/.lock")
    assert pair is None or not pair.value


async def test_recipes_accept_a_wrapper_with_only_the_methods_that_they_call(other: AsyncClient) -> None:
    def wrapper(*methods: str) -> Any:
        return SimpleNamespace(**{method: getattr(other, method) for method in methods})

    await AsyncBarrier(wrapper("kv_get", "kv_put", "read"), "start", 1).arrive()
    queue = AsyncWorkQueue(wrapper("kv_get", "kv_put", "kv_delete", "lock", "read"), "mail")
    await queue.put("a")
    async with await queue.take() as job, AsyncShards(wrapper("lock", "read"), "parts", 1):
        assert job.value == b"a"


async def test_recipes_log_nothing_without_a_failure(client: LikeHttp, caplog: pytest.LogCaptureFixture) -> None:
    async with (
        client.election("lead", "a") as election,
        client.lock("pool", limit=2) as slot,
        AsyncRateLimit(client, "api", 5) as limit,
    ):
        await asyncio.sleep(20)
    await asyncio.sleep(60)
    assert [election.error, slot.error, limit.error] == [None] * 3
    assert not [record for record in caplog.records if record.name == "coordd.client"]


# --- reports of background work --------------------------------------------------------------------------------------


async def test_failed_renewal_is_reported_once_until_it_succeeds(
    client: LikeHttp, caplog: pytest.LogCaptureFixture
) -> None:
    async with client.lock("a", ttl=TTL) as first, client.lock("b", ttl=TTL) as second:
        client.refuses = lambda _: DeniedError("token not found")
        await asyncio.sleep(TTL / 2)
        assert [type(owner.error) for owner in (first, second, client.renewer)] == [DeniedError] * 3
        client.refuses = lambda _: None
        await asyncio.sleep(1)
        assert [first.error, second.error, client.renewer.error] == [None] * 3
    assert caplog.messages.count("renewing the sessions of locks failed: token not found") == 1


async def test_lost_lock_is_reported(client: LikeHttp, other: AsyncClient, caplog: pytest.LogCaptureFixture) -> None:
    lock = client.lock("job", ttl=TTL)
    await lock.acquire()
    await other.destroy_session(lock.session)
    await lock.lost.wait()
    await eventually(lambda: "lock 'job' was lost: its session has ended" in caplog.messages)
    assert isinstance(lock.error, LockLostError)


@pytest.mark.parametrize("error", [DeniedError("no"), ZeroDivisionError()])
async def test_failed_member_watch_is_reported(
    client: LikeHttp, error: Exception, caplog: pytest.LogCaptureFixture
) -> None:
    async with AsyncRateLimit(client, "api", 5, ttl=TTL) as limit:
        client.refuses = lambda body: error if isinstance(body, Read) else None
        await asyncio.sleep(15)
        assert type(limit.error) is (type(error) if isinstance(error, CoorddError) else InternalError)
    assert "following the members of 'api' failed" in caplog.text
    assert limit._worker is not None
    await asyncio.gather(limit._worker, return_exceptions=True)


async def test_leader_that_cannot_proclaim_again_reports_it(
    client: LikeHttp, other: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    async with client.election("lead", ttl=TTL) as election:
        client.refuses = lambda body: DeniedError("no") if isinstance(body, KvPut) else None
        await other.kv_delete("lead/.lock")
        await eventually(lambda: isinstance(election.error, DeniedError))
    assert "watching the keys of lock 'lead' failed: no" in caplog.messages


async def test_renewals_continue_after_an_unexpected_exception(
    client: LikeHttp, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async with client.lock("job", ttl=TTL) as lock:
        client.refuses = lambda body: ZeroDivisionError() if isinstance(body, RenewSession) else None
        await asyncio.sleep(TTL / 2)
        assert isinstance(lock.error, InternalError)
        client.refuses = lambda _: None
        with monkeypatch.context() as patch:
            patch.setattr(client.renewer._renewals, "due", lambda: 1 / 0)
            await asyncio.sleep(2)
        await asyncio.sleep(2 * TTL)
        assert lock.error is None
    assert "ZeroDivisionError" in caplog.text
