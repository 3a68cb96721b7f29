"""The situations of a periodic job, on virtual time. `tests/e2e/clients/test_periodic_jobs.py` has real processes."""

import asyncio
import json
import time
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from itertools import pairwise
from typing import Any

import pytest

from coordd.client import AsyncClient, AsyncJobRun, AsyncPeriodicJob, run_every
from coordd.client.recipes import runs
from coordd.client.recipes.periods import Period
from coordd.errors import DeniedError, InvalidError, NoLeaderError
from coordd.messages import jobs
from coordd.messages.command import KvPut
from coordd.messages.lock import ForceLockRelease
from coordd.messages.query import KvGet, KvPairs, ListLocks, Locks
from tests.support.waiting import eventually
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.proxy import command_of

pytestmark = pytest.mark.slow

TTL, DAY_S = 5.0, 86_400
NIGHTLY = "0 3 * * *"
NEEDED = {"lock": "report", "key_prefix": "report/.done", "key": ".jobs/report"}
RULES = {"session_prefix": {"": "write"}} | {kind: {name: "write"} for kind, name in NEEDED.items()}


class Site:
    """The processes of the job `report`. The leader's clock begins at noon on 2030-01-01."""

    def __init__(self, cluster: UnitCluster) -> None:
        self.cluster = cluster
        self.runs: list[tuple[str, str | None]] = []
        """The scheduled time and the last success of each attempt, such as "02 03:00:00" for January 2."""
        self.times: list[float] = []
        self.processes: list[AsyncPeriodicJob] = []
        self.then: Callable[[AsyncJobRun], Awaitable[object]] = lambda _: asyncio.sleep(0)

    async def set_clock(self, day_and_time: str) -> None:
        clock = self.cluster.server.clock
        clock.set_wall(datetime.fromisoformat(f"2030-01-{day_and_time}Z").timestamp() - 6 - clock.wall())
        await asyncio.sleep(6)  # until the log has the new time

    async def start(self, schedule: float | str, client: AsyncClient | None = None, **options: Any) -> AsyncPeriodicJob:
        async def work(run: AsyncJobRun) -> None:
            self.runs.append((f"{run.scheduled_at:%d %T}", run.last_success and f"{run.last_success:%d %T}"))
            self.times.append(time.monotonic())
            self.processes.append(job)
            await self.then(run)

        job = AsyncPeriodicJob(client or self.cluster.client(), "report", schedule, work, ttl=TTL, **options)
        await job.start()
        self.cluster.spawn(_cancel_at_the_end(job))
        await asyncio.sleep(0.1)
        return job

    async def deploy_briefly(self, schedule: float | str, **options: Any) -> None:
        await (await self.start(schedule, **options)).close()

    def read(self, key: str) -> Any:
        return next(iter(self.cluster.state.get(KvPairs, KvGet(key)).pairs), None)

    @property
    def status(self) -> Any:
        return jobs.decode(self.read(".jobs/report"))

    @property
    def state(self) -> str:
        return jobs.state_of(self.read(".jobs/report"), self.cluster.server.clock.wall())

    @property
    def is_locked(self) -> bool:
        return any(lock.holders or lock.waiters for lock in self.cluster.state.get(Locks, ListLocks()).locks)


async def _cancel_at_the_end(job: AsyncPeriodicJob) -> None:
    await job._worker


async def fail(_: AsyncJobRun) -> None:
    raise OSError("disk full")


@pytest.fixture
async def site(cluster: UnitCluster) -> Site:
    site = Site(cluster)
    await site.set_clock("01T12:00:00")
    return site


# --- deployments and missed periods ----------------------------------------------------------------------------------


async def test_new_cron_job_waits_for_its_time_in_its_zone(site: Site) -> None:
    for _ in range(3):
        await site.start("1 13 * * *", timezone="Europe/Berlin")
    assert (site.runs, site.state, site.status.schedule) == ([], "ok", "1 13 * * * Europe/Berlin")
    await asyncio.sleep(70)
    assert (site.runs, site.state) == ([("01 13:01:00", None)], "ok")
    assert datetime.fromtimestamp(site.status.due, UTC).isoformat() == "2030-01-02T12:01:00+00:00"


async def test_new_job_in_seconds_runs_at_once_and_is_not_overdue_for_the_time_before(site: Site) -> None:
    site.then = fail
    await site.start(DAY_S)
    assert (site.runs, site.state) == ([("01 00:00:00", None)], "retrying")


async def test_only_the_latest_missed_period_runs(site: Site) -> None:
    await site.deploy_briefly(NIGHTLY)
    for day in "02", "05":
        await site.set_clock(f"{day}T12:00:00")
        assert site.state == "overdue"
        await site.deploy_briefly(NIGHTLY)
        assert site.state == "ok"
    assert site.runs == [("02 03:00:00", None), ("05 03:00:00", "02 03:00:00")]


async def test_changed_schedule_waits_for_its_next_time(site: Site) -> None:
    await site.deploy_briefly(NIGHTLY)
    await site.set_clock("02T12:00:00")
    await site.deploy_briefly("0 4 * * *")
    assert (site.runs, site.state) == ([], "ok")


@pytest.mark.parametrize("schedule", [NIGHTLY, DAY_S])
async def test_last_success_survives_a_change_to_a_longer_period(site: Site, schedule: str | int) -> None:
    await site.deploy_briefly(10)
    last = site.status.last_success
    await site.deploy_briefly(schedule)
    assert site.status.last_success == last
    await site.set_clock("02T12:00:00")
    await site.deploy_briefly(schedule)
    assert {last_success for _, last_success in site.runs[1:]} == {"01 12:00:00"}


async def test_changed_schedule_does_not_drop_a_failed_period(site: Site) -> None:
    site.then = fail
    await site.deploy_briefly(NIGHTLY)
    await site.set_clock("02T12:00:00")
    await site.deploy_briefly(NIGHTLY)
    await asyncio.sleep(2)
    await site.deploy_briefly("0 4 * * *")
    assert (site.runs, site.state) == ([("02 03:00:00", None), ("02 04:00:00", None)], "overdue")


async def test_longer_period_is_not_overdue_because_short_ones_fill_the_record(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    await site.deploy_briefly(10)
    last = site.status.last_success
    ids = [Period(last - 10 * number, 0).run_id for number in reversed(range(runs.MAX_RUNS))]
    await site.cluster.apply(KvPut("report/.done/turns", json.dumps(ids).encode()))
    await site.start(NIGHTLY)
    await asyncio.sleep(100)
    assert (len(site.runs), site.state, site.status.last_success) == (1, "ok", last)
    assert (site.status.schedule, "clocks" in caplog.text) == (f"{NIGHTLY} UTC", False)


async def test_failed_first_run_is_resumed_by_the_next_deployment(site: Site) -> None:
    site.then = fail
    job = await site.start("1 12 * * *")
    await asyncio.sleep(65)
    await job.close()
    site.runs.clear()
    await site.start("1 12 * * *")
    await asyncio.sleep(10)
    assert site.runs == [("01 12:01:00", None)]


async def test_each_process_follows_its_own_schedule(site: Site) -> None:
    site.then = lambda _: asyncio.sleep(2)
    await site.start("1,3 * * * *")
    await site.start("2,3 * * * *")
    await asyncio.sleep(200)
    assert [scheduled for scheduled, _ in site.runs] == ["01 12:01:00", "01 12:02:00", "01 12:03:00"]


@pytest.mark.parametrize("schedule", ["0 0 * * *", DAY_S])
async def test_no_attempt_begins_after_the_starting_deadline(site: Site, schedule: str | int) -> None:
    site.then = fail
    await site.deploy_briefly(schedule, starting_deadline=10)
    await site.set_clock("01T23:59:55")
    assert (site.runs, site.state) == ([], "ok")
    await site.start(schedule, starting_deadline=10)
    await asyncio.sleep(100)
    await site.deploy_briefly(schedule, starting_deadline=10)
    assert (site.runs, site.state) == ([("02 00:00:00", None)] * 4, "overdue")


async def test_overrun_is_followed_by_the_latest_period(site: Site) -> None:
    site.then = lambda run: asyncio.sleep(0 if run.last_success else 35)
    for _ in range(2):
        await site.start(10)
    assert site.state == "running"
    await asyncio.sleep(37)
    assert site.runs == [("01 12:00:00", None), ("01 12:00:30", "01 12:00:00")]


async def test_success_of_run_every_shows_in_the_status(site: Site) -> None:
    site.cluster.spawn(run_every(site.cluster.client(), "report", DAY_S, lambda _: None))
    await eventually(lambda: site.read("report/.done"))
    await site.start(DAY_S)
    assert (site.runs, site.state, site.status.last_success + DAY_S) == ([], "ok", site.status.due)


# --- failures --------------------------------------------------------------------------------------------------------


async def test_processes_share_the_backoff_and_take_turns(site: Site) -> None:
    site.then = fail
    for _ in range(3):
        await site.start(DAY_S)
    await asyncio.sleep(70)
    assert [round(later - earlier) for earlier, later in pairwise(site.times)] == [1, 2, 4, 8, 16, 32]
    assert all(earlier is not later for earlier, later in pairwise(site.processes))
    assert (site.state, site.status.error, site.processes[0].error) == ("overdue", "OSError: disk full", None)
    site.then = lambda _: asyncio.sleep(0)
    await asyncio.sleep(60)
    assert (len(site.runs), site.state, site.status.attempts) == (8, "ok", 0)


async def test_new_period_begins_despite_the_backoff_and_does_not_reset_it(site: Site) -> None:
    site.then = fail
    await site.start(20)
    await asyncio.sleep(50)
    assert [scheduled[-2:] for scheduled, _ in site.runs] == ["00"] * 5 + ["20", "40"]


class UnprintableError(Exception):
    def __str__(self) -> str:
        raise ValueError


@pytest.mark.parametrize(
    ("work", "text"),
    [
        (lambda _: (each for each in ()), "returned a generator"),
        (lambda _: int("\udc80" * 10**5), "invalid literal"),
        (lambda _: (each for each in ()).throw(UnprintableError()), "UnprintableError"),
        (lambda _: (each for each in ()).throw(OSError("\udc80" * 10**5)), "OSError: ???"),
    ],
)
async def test_any_failure_is_stored_and_retried(site: Site, work: Any, text: str) -> None:
    async with AsyncPeriodicJob(site.cluster.client(), "report", DAY_S, work):
        await asyncio.sleep(2)
    assert (site.status.attempts, text in site.status.error) == (2, True)
    assert len(site.status.error) <= 400


async def test_dead_process_does_not_count_as_running_and_backs_off(site: Site) -> None:
    site.then = lambda _: asyncio.Event().wait()
    job = await site.start(DAY_S, site.cluster.agent_client)
    site.cluster.proxy.pause()
    job._worker.cancel()
    await asyncio.sleep(3 * TTL)
    assert site.state == "retrying"
    await site.start(DAY_S)
    assert (site.state, site.status.attempts, site.status.error[:16]) == ("running", 2, "the process died")


@pytest.mark.parametrize("returns", [False, True])
async def test_period_starts_over_after_a_lost_lock_even_if_the_work_returns(site: Site, returns: bool) -> None:
    async def lose(run: AsyncJobRun) -> None:
        site.then = lambda _: asyncio.sleep(0)
        try:
            await site.cluster.apply(ForceLockRelease("report", "a test"))
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            if not returns:
                raise

    site.then = lose
    await site.start(DAY_S)
    await asyncio.sleep(4 * TTL)
    assert (len(site.runs), site.state) == (2, "ok")


async def test_unrecorded_success_is_recorded_later_without_another_run(site: Site) -> None:
    proxy = site.cluster.proxy
    proxy.on_request = lambda request: InvalidError("full") if isinstance(command_of(request), KvPut) else None
    job = await site.start(DAY_S, site.cluster.agent_client)
    await asyncio.sleep(20)
    assert "succeeded, but not recorded" in str(job.error)
    proxy.on_request = lambda _: None
    await asyncio.sleep(6)
    assert (len(site.runs), site.state, job.error) == (1, "ok", None)


@pytest.mark.parametrize("error", [InvalidError("full"), NoLeaderError("its Raft group is down")], ids=repr)
async def test_job_runs_and_backs_off_without_its_status_key(
    site: Site, error: Any, caplog: pytest.LogCaptureFixture
) -> None:
    site.then, proxy = fail, site.cluster.proxy
    proxy.on_request = lambda request: error if getattr(command_of(request), "key", "") == ".jobs/report" else None
    job = await site.start(DAY_S, site.cluster.agent_client)
    await asyncio.sleep(100)
    assert 3 <= len(site.runs) <= 7
    assert (type(job.error), caplog.text.count("storing the status")) == (type(error), 1)
    proxy.on_request = lambda _: None
    await asyncio.sleep(30)
    assert (job.error, site.status.attempts) == (None, len(site.runs))


@pytest.mark.parametrize("value", [b"", b"[]", b"\xff", b'{"attempts": -9999}', b'{"retry_at": 1e11, "due": 1e11}'])
async def test_foreign_status_is_replaced(site: Site, value: bytes) -> None:
    await site.cluster.apply(KvPut(".jobs/report", value))
    await site.start(DAY_S)
    assert (len(site.runs), site.state) == (1, "ok")


# --- permissions and outages -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("missing", NEEDED)
async def test_denial_fails_the_start_but_is_retried_later(site: Site, missing: str) -> None:
    cluster = site.cluster
    await cluster.enable_acls()
    await cluster.put_token("app", {**RULES, missing: {}})
    with pytest.raises(DeniedError, match=f'add the rule {missing} "{NEEDED[missing]}"'):
        await site.start(10, cluster.client("app"))
    await cluster.put_token("app", RULES)
    job = await site.start(10, cluster.client("app"))
    await cluster.put_token("app", {**RULES, missing: {}})
    await asyncio.sleep(34)
    assert isinstance(job.error, DeniedError)
    await cluster.put_token("app", RULES)
    await asyncio.sleep(7)
    assert (site.runs[-1][0], job.error, site.state) == ("01 12:00:40", None, "ok")


async def test_missed_period_survives_a_start_without_access_to_the_status(site: Site) -> None:
    cluster = site.cluster
    await site.deploy_briefly(NIGHTLY)
    await cluster.enable_acls()
    await cluster.put_token("app", {**RULES, "key": {}})
    await site.set_clock("02T12:00:00")
    cluster.agent_client.token, cluster.proxy.error = "app", NoLeaderError("no quorum")
    await site.start(NIGHTLY, cluster.agent_client)
    cluster.proxy.error = None
    await asyncio.sleep(5)
    await cluster.put_token("app", RULES)
    await asyncio.sleep(30)
    assert site.runs == [("02 03:00:00", None)]


async def test_start_does_not_wait_for_an_outage(site: Site) -> None:
    site.cluster.proxy.pause()
    async with asyncio.timeout(1.2):
        job = await site.start(DAY_S, site.cluster.agent_client)
    await asyncio.sleep(30)
    assert job.error.retryable
    site.cluster.proxy.resume()
    await eventually(lambda: site.runs and not job.error)


# --- stopping --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("ending", ["normal", "exception", "cancellation"])
async def test_end_of_the_block_waits_for_the_run(site: Site, ending: str) -> None:
    async def serve() -> None:
        async with await site.start(DAY_S):
            if ending == "exception":
                raise OSError
            await asyncio.sleep(2)

    site.then = lambda _: asyncio.sleep(3 * TTL)
    task = asyncio.create_task(serve())
    await asyncio.sleep(1)
    if ending == "cancellation":
        task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    assert (site.state, site.is_locked, bool(site.read("report/.done"))) == ("ok", False, True)


async def test_cancelled_close_cancels_the_run_and_records_nothing(site: Site) -> None:
    site.then = lambda _: asyncio.Event().wait()
    job = await site.start(DAY_S)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(job.close(), 3)
    assert (site.is_locked, site.read("report/.done")) == (False, None)
    await job.close()


@pytest.mark.parametrize("outage", [False, True])
async def test_waiting_process_leaves_soon_and_never_runs(site: Site, outage: bool) -> None:
    async with site.cluster.client().lock("report"):
        job = await site.start(DAY_S, site.cluster.agent_client)
        if outage:
            site.cluster.proxy.pause()
        async with asyncio.timeout(2.1 if outage else 0.1):
            await job.close()
    site.cluster.proxy.resume()
    await asyncio.sleep(4 * TTL)
    assert (site.runs, site.is_locked) == ([], False)


async def test_error_of_an_outage_ends_while_the_process_waits_for_the_lock(site: Site) -> None:
    async with site.cluster.client().lock("report"):
        site.cluster.proxy.error = NoLeaderError("no quorum")
        job = await site.start(DAY_S, site.cluster.agent_client)
        assert isinstance(job.error, NoLeaderError)
        site.cluster.proxy.error = None
        await eventually(lambda: job.error is None)


async def test_work_can_close_its_own_job_which_cannot_restart(site: Site) -> None:
    site.then = lambda _: site.processes[0].close()
    job = await site.start(10)
    await asyncio.sleep(25)
    assert (len(site.runs), bool(site.read("report/.done"))) == (1, True)
    with pytest.raises(InvalidError, match="was closed"):
        await job.start()


async def test_second_start_starts_no_second_loop(site: Site) -> None:
    site.then = fail
    job = await site.start(DAY_S)
    await job.start()
    await job.close()
    await asyncio.sleep(10)
    assert len(site.runs) == 1
