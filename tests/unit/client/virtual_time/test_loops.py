"""`run_as_leader`, `run_every` and the work that they and `run_once` accept, on virtual time."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import Future
from contextlib import suppress
from datetime import datetime
from functools import partial
from itertools import pairwise
from typing import Any

import msgspec
import pytest

from coordd.client import AsyncClient, AsyncElection, AsyncLock, run_as_leader, run_every, run_once_async
from coordd.client.recipes import periods, runs
from coordd.errors import ConflictError, DeniedError, InvalidError, LockLostError, NoLeaderError
from coordd.messages.command import KvPut
from coordd.messages.lock import ForceLockRelease
from tests.support.waiting import eventually
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.proxy import command_of

pytestmark = pytest.mark.slow

TTL, PERIOD_S = 5.0, 10


@pytest.fixture
async def client(cluster: UnitCluster) -> AsyncClient:
    """The client behind `cluster.proxy`."""
    return cluster.agent_client


@pytest.fixture
async def other(cluster: UnitCluster) -> AsyncClient:
    return cluster.client()


# --- run_as_leader ---------------------------------------------------------------------------------------------------


async def test_leader_that_is_cut_off_is_cancelled_before_the_next_begins_and_leads_again(
    cluster: UnitCluster, client: AsyncClient, other: AsyncClient
) -> None:
    events: list[str] = []

    async def lead(name: str) -> None:
        events.append(f"{name} begins")
        try:
            await asyncio.Event().wait()
        finally:
            events.append(f"{name} ends")

    cluster.spawn(run_as_leader(client, "scheduler", lambda _: lead("first"), value="a", ttl=TTL))
    await eventually(lambda: events)
    assert (await other.leader("scheduler")).value == b"a"
    second = cluster.spawn(run_as_leader(other, "scheduler", lambda _: lead("second"), ttl=TTL))
    cluster.proxy.pause()
    await asyncio.sleep(3 * TTL)
    cluster.proxy.resume()
    second.cancel()
    await eventually(lambda: len(events) == 5)
    assert events == ["first begins", "first ends", "second begins", "second ends", "first begins"]


@pytest.mark.parametrize(
    "error",
    [
        NoLeaderError(),
        LockLostError(),
        ConflictError(reason="STALE_FENCE"),
        DeniedError(),
        ExceptionGroup("tasks", [NoLeaderError(), DeniedError()]),
    ],
    ids=repr,
)
async def test_leader_campaigns_again_after_a_transient_error(other: AsyncClient, error: Exception) -> None:
    tokens: list[int] = []

    async def work(election: AsyncElection) -> str:
        tokens.append(election.token)
        if len(tokens) == 1:
            raise error
        return "done"

    assert await run_as_leader(other, "scheduler", work) == "done"
    assert tokens[0] < tokens[1]
    assert await other.leader("scheduler") is None


@pytest.mark.parametrize(
    "error",
    [ValueError(), TimeoutError(), ConflictError(), ExceptionGroup("", [NoLeaderError(), KeyError()])],
    ids=repr,
)
async def test_other_error_resigns_is_logged_and_raised(
    other: AsyncClient, error: Exception, caplog: pytest.LogCaptureFixture
) -> None:
    async def work(_: AsyncElection) -> None:
        raise error

    with pytest.raises(type(error)):
        await run_as_leader(other, "scheduler", work)
    assert await other.leader("scheduler") is None
    assert "running as the leader of 'scheduler' failed" in caplog.text


@pytest.mark.parametrize("ending", ["returns", "raises"])
async def test_work_that_ends_after_a_loss_is_run_again(cluster: UnitCluster, other: AsyncClient, ending: str) -> None:
    terms: list[int] = []

    async def work(election: AsyncElection) -> int:
        terms.append(election.token)
        if len(terms) == 1:
            try:
                await cluster.apply(ForceLockRelease("scheduler", "a test"))
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                if ending == "raises":
                    raise OSError("the database has refused the fence") from None
        return len(terms)

    assert await run_as_leader(other, "scheduler", work, ttl=TTL) == 2


async def test_loops_begin_after_an_outage_at_their_start(cluster: UnitCluster, client: AsyncClient) -> None:
    begun: list[str] = []
    cluster.proxy.error = NoLeaderError("no quorum")
    cluster.spawn(run_as_leader(client, "scheduler", lambda lock: begun.append(lock.name)))
    cluster.spawn(run_every(client, "report", 3600, lambda lock: begun.append(lock.name)))
    await asyncio.sleep(40)
    cluster.proxy.error = None
    await eventually(lambda: sorted(begun) == ["report", "scheduler"])


# --- run_every -------------------------------------------------------------------------------------------------------


async def recorded(client: AsyncClient) -> list[int]:
    """Return the start of each recorded period, in Unix seconds."""
    done = runs.are_done(await client.kv_get("report/.done"), await client.kv_get("report/.done/turns"))
    return [int(datetime.fromisoformat(run_id).timestamp()) for run_id in done]


async def start_of_period(cluster: UnitCluster) -> int:
    await asyncio.sleep(PERIOD_S - cluster.server.clock.wall() % PERIOD_S + 1)
    return int(cluster.server.clock.wall() // PERIOD_S * PERIOD_S)


async def test_each_period_runs_once_by_the_leaders_clock(cluster: UnitCluster, other: AsyncClient) -> None:
    cluster.server.clock.set_wall(86_400 + 3)
    await asyncio.sleep(PERIOD_S)
    first, began = await start_of_period(cluster), []

    async def report(lock: AsyncLock) -> None:
        began.append(cluster.server.clock.wall())
        await other.kv_put("report/last", "done", fence=lock.fence)

    for _ in range(3):
        cluster.spawn(run_every(cluster.client(), "report", PERIOD_S, report, ttl=TTL))
    await asyncio.sleep(5 * PERIOD_S)
    assert await recorded(other) == [first + number * PERIOD_S for number in range(6)]
    assert [round(wall - first) for wall in began] == [1, 10, 20, 30, 40, 50]
    assert abs(time.time() - first) > 3600


async def test_overrun_skips_missed_periods_and_never_overlaps(cluster: UnitCluster, other: AsyncClient) -> None:
    first, spans = await start_of_period(cluster), []

    async def report(_: AsyncLock) -> None:
        began = time.monotonic()
        await asyncio.sleep(0 if spans else 3.2 * PERIOD_S)
        spans.append((began, time.monotonic()))

    for _ in range(2):
        cluster.spawn(run_every(cluster.client(), "report", PERIOD_S, report, ttl=TTL))
    await asyncio.sleep(4.5 * PERIOD_S)
    assert await recorded(other) == [first, first + 3 * PERIOD_S, first + 4 * PERIOD_S]
    assert len(spans) == 3
    assert all(earlier[1] <= later[0] for earlier, later in pairwise(spans))


@pytest.mark.parametrize("error", [ValueError("no data"), NoLeaderError("no data"), LockLostError("no data")], ids=repr)
async def test_failed_period_is_retried_until_it_ends(
    cluster: UnitCluster, other: AsyncClient, error: Exception, caplog: pytest.LogCaptureFixture
) -> None:
    first, attempts = await start_of_period(cluster), []

    async def report(lock: AsyncLock) -> None:
        attempts.append(cluster.server.clock.wall() // PERIOD_S * PERIOD_S)
        if attempts[-1] == first:
            raise error

    cluster.spawn(run_every(cluster.client(), "report", PERIOD_S, report, ttl=TTL))
    await asyncio.sleep(1.5 * PERIOD_S)
    assert attempts == [first] * 4 + [first + PERIOD_S]
    assert await other.kv_keys(".jobs/") == ()
    assert await recorded(other) == [first + PERIOD_S]
    assert [record.exc_info[1] for record in caplog.records if record.exc_info] == [error] * 4


async def test_lost_lock_cancels_the_run_and_its_period_starts_over(cluster: UnitCluster, other: AsyncClient) -> None:
    tokens: list[int] = []

    async def report(lock: AsyncLock) -> None:
        tokens.append(lock.token)
        if len(tokens) == 1:
            await cluster.apply(ForceLockRelease("report", "a test"))
            await asyncio.Event().wait()

    cluster.spawn(run_every(other, "report", 10**8, report, ttl=TTL))
    await asyncio.sleep(3 * TTL)
    assert (len(tokens), len(await recorded(other))) == (2, 1)


async def test_unrecorded_success_is_logged_and_repeated_only_by_another_process(
    cluster: UnitCluster, client: AsyncClient, other: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    done: list[str] = []
    cluster.proxy.on_request = lambda request: InvalidError("full") if isinstance(command_of(request), KvPut) else None
    cluster.spawn(run_every(client, "report", 10**8, lambda _: done.append("first"), ttl=TTL))
    await eventually(lambda: "succeeded, but not recorded" in caplog.text)
    cluster.spawn(run_every(other, "report", 10**8, lambda _: done.append("second"), ttl=TTL))
    await eventually(lambda: done == ["first", "second"])


async def test_no_period_repeats_after_the_clock_is_set_back(cluster: UnitCluster, other: AsyncClient) -> None:
    await start_of_period(cluster)
    done: list[int] = []
    cluster.spawn(run_every(other, "report", PERIOD_S, lambda lock: done.append(lock.token), ttl=TTL))
    await asyncio.sleep(3.5 * PERIOD_S)
    cluster.server.clock.set_wall(-3 * PERIOD_S)
    await asyncio.sleep(5 * PERIOD_S)
    starts = await recorded(other)
    assert len(done) == len(starts) == 6
    assert [later - earlier for earlier, later in pairwise(starts)] == [PERIOD_S] * 5


@pytest.mark.parametrize(("first", "runs_now"), [(2**32, False), (0, True)], ids=["later", "earlier"])
async def test_period_before_a_full_record_is_skipped_with_a_warning(
    cluster: UnitCluster, other: AsyncClient, first: int, runs_now: bool, caplog: pytest.LogCaptureFixture
) -> None:
    ids = [periods.Period(first + number, 0).run_id for number in range(runs.MAX_RUNS)]
    await other.kv_put("report/.done/turns", msgspec.json.encode(ids))
    await other.kv_put("report/.done", ids[-1])
    done: list[int] = []
    cluster.spawn(run_every(other, "report", 10**8, lambda lock: done.append(lock.token)))
    await asyncio.sleep(1)
    assert (bool(done), "delete the key 'report/.done'" in caplog.text) == (runs_now, not runs_now)


def test_run_ids_of_run_once_never_hold_a_period_back() -> None:
    assert not periods.is_before_record("2027-01-01T00:00:00Z", tuple(map(str, range(29_000_000, 29_001_000))))


@pytest.mark.parametrize("seconds", [0, 0.5, -1, float("nan"), float("inf"), "60", None])
async def test_invalid_period_is_refused_at_the_call(other: AsyncClient, seconds: Any) -> None:
    with pytest.raises(InvalidError, match=r"seconds|period"):
        run_every(other, "report", seconds, print)


# --- permissions -----------------------------------------------------------------------------------------------------

RULES = {"lock": {"report": "write"}, "key_prefix": {"report/": "write"}, "session_prefix": {"": "write"}}
each_loop = pytest.mark.parametrize(
    "run", [partial(run_as_leader, value="a"), partial(run_every, seconds=PERIOD_S)], ids=["leader", "every"]
)


@each_loop
@pytest.mark.parametrize("missing", RULES)
async def test_denial_at_the_start_is_raised(cluster: UnitCluster, run: Any, missing: str) -> None:
    await cluster.enable_acls()
    await cluster.put_token("app", {**RULES, missing: {}})
    with pytest.raises(DeniedError, match=f"add (the rule )?{missing[:3]}"):
        await run(cluster.client("app"), "report", work=pytest.fail)


@each_loop
@pytest.mark.parametrize("missing", RULES)
async def test_loop_resumes_after_a_later_denial(cluster: UnitCluster, run: Any, missing: str) -> None:
    await cluster.enable_acls()
    await cluster.put_token("app", RULES)
    client, writes = cluster.client("app"), []

    async def work(lock: AsyncLock) -> None:
        while True:
            writes.append(await client.kv_put("report/last", "", fence=lock.fence))
            if not isinstance(lock, AsyncElection):
                return
            await asyncio.sleep(1)

    cluster.spawn(run(client, "report", work=work, ttl=TTL))
    await eventually(lambda: writes)
    await cluster.put_token("app", {**RULES, missing: {}})
    await asyncio.sleep(3 * PERIOD_S)
    await cluster.put_token("app", RULES)
    writes.clear()
    await asyncio.sleep(5.1)
    assert writes


# --- cancellation ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("error", [None, OSError("no rollback"), NoLeaderError("no rollback")], ids=repr)
@pytest.mark.parametrize("run", [run_as_leader, partial(run_every, seconds=PERIOD_S)], ids=["leader", "every"])
async def test_cancelled_loop_ends_whatever_its_work_makes_of_that(
    cluster: UnitCluster, other: AsyncClient, run: Any, error: Exception | None, caplog: pytest.LogCaptureFixture
) -> None:
    begun: list[int] = []

    async def work(lock: AsyncLock) -> None:
        begun.append(lock.token)
        if len(begun) == 1:
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
            if error:
                raise error

    loop = cluster.spawn(run(other, "report", work=work))
    await eventually(lambda: begun)
    loop.cancel()
    await asyncio.sleep(2 * PERIOD_S)
    assert (loop.cancelled(), len(begun), await recorded(other)) == (True, 1, [])
    assert ("no rollback" in caplog.text) == bool(error)


@pytest.mark.parametrize("cancelled", ["its own task", "another task"])
async def test_cancellation_from_within_the_work_fails_only_that_run(
    cluster: UnitCluster, other: AsyncClient, cancelled: str, caplog: pytest.LogCaptureFixture
) -> None:
    first, begun = await start_of_period(cluster), []

    async def report(lock: AsyncLock) -> None:
        begun.append(lock.token)
        if len(begun) == 1:
            helper = asyncio.create_task(asyncio.Event().wait())
            (helper if cancelled == "another task" else asyncio.current_task()).cancel()
            await helper

    cluster.spawn(run_every(other, "report", PERIOD_S, report))
    await asyncio.sleep(1.5 * PERIOD_S)
    assert (len(begun), await recorded(other)) == (3, [first, first + PERIOD_S])
    assert "of 'report' failed" in caplog.text


# --- work that is returned instead of done ---------------------------------------------------------------------------


def generator(_: object) -> Iterator[None]:
    yield


async def async_generator(_: object) -> AsyncIterator[None]:
    yield


async def forgets_await(_: object) -> object:
    return asyncio.sleep(0)


@pytest.mark.parametrize("work", [generator, async_generator, forgets_await])
@pytest.mark.parametrize(
    "run",
    [
        lambda client, work: run_once_async(client, "report", "monday", work),
        lambda client, work: run_every(client, "report", 60, work),
        lambda client, work: run_as_leader(client, "report", work),
    ],
    ids=["run_once", "run_every", "run_as_leader"],
)
async def test_work_that_has_not_run_raises_and_is_not_recorded(other: AsyncClient, run: Any, work: Any) -> None:
    with pytest.raises(InvalidError, match="has not run"):
        await run(other, work)
    assert await other.kv_keys("report/") == ()


async def test_plain_function_runs_once_with_asyncio(other: AsyncClient) -> None:
    done: list[object] = []
    assert [await run_once_async(other, "report", "monday", done.append) for _ in range(3)] == [True, False, False]
    assert len(done) == 1


@pytest.mark.parametrize("kind", [Future, asyncio.Future])
async def test_future_counts_as_done_only_after_its_success(other: AsyncClient, kind: Any) -> None:
    pending, cancelled, failed, finished = (kind() for _ in range(4))
    cancelled.cancel()
    failed.set_exception(OSError("no disk"))
    finished.set_result(None)

    async def work(_: object, future: object) -> object:
        return future

    for future, error in (pending, InvalidError), (cancelled, InvalidError), (failed, OSError):
        with pytest.raises(error):
            await run_once_async(other, "report", "monday", partial(work, future=future))
    assert await run_once_async(other, "report", "monday", partial(work, future=finished))


async def test_coroutine_from_on_lost_is_run(cluster: UnitCluster, other: AsyncClient) -> None:
    stopped = asyncio.Event()

    async def stop() -> None:
        stopped.set()

    await other.lock("nightly", ttl=TTL, on_lost=lambda: stop()).acquire()
    await cluster.apply(ForceLockRelease("nightly", "a test"))
    await eventually(stopped.is_set)
