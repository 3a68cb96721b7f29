"""The worker thread for slow filters: one job at a time, in turns, from a bounded queue."""

import asyncio
import threading
from functools import partial

import pytest

from coordd.errors import BusyError
from coordd.quotas import OverShareError
from coordd_agent.access import worker
from coordd_agent.access.budget import LoopBudget

pytestmark = pytest.mark.usefixtures("real_io")


class Jobs:
    """Jobs that record their names, and end only after `release` is set."""

    def __init__(self) -> None:
        self.budget = LoopBudget({"valid"})
        self.release = threading.Event()
        self.ended: list[str] = []

    async def submit(self, name: str, token: str = "") -> asyncio.Task[None]:
        task = asyncio.create_task(self.budget.in_thread(partial(self._work, name), token))
        await asyncio.sleep(0)
        return task

    def _work(self, name: str) -> None:
        assert name != "first" or self.release.wait(60)
        self.ended.append(name)


async def test_valid_token_waits_for_one_anonymous_job_only() -> None:
    jobs = Jobs()
    tasks = [await jobs.submit(name, f"invented-{name}") for name in ("first", "a", "b")]
    tasks += [await jobs.submit(name, "valid") for name in ("x", "y")]
    jobs.release.set()
    await asyncio.gather(*tasks)
    assert jobs.ended == ["first", "x", "a", "y", "b"]


async def test_full_queue_refuses_only_its_caller(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker, "MAX_JOBS", 4)
    jobs = Jobs()
    tasks = [await jobs.submit(name) for name in ("first", "a", "b")]
    with pytest.raises(OverShareError):
        await (await jobs.submit("c"))
    tasks.append(await jobs.submit("x", "valid"))
    jobs.release.set()
    await asyncio.gather(*tasks)
    assert jobs.ended == ["first", "x", "a", "b"]


async def test_cancelled_requests_neither_start_another_thread_nor_block_the_queue(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    jobs = Jobs()
    gone = [await jobs.submit(name) for name in ("first", "a")]
    for task in gone:
        task.cancel()
    await asyncio.wait(gone)
    with monkeypatch.context() as patch:
        patch.setattr(worker, "MAX_WAIT_S", 0.01)
        with pytest.raises(BusyError, match="timed out behind"):
            await (await jobs.submit("late"))
    last = await jobs.submit("b")
    jobs.release.set()
    await last
    assert jobs.ended == ["first", "b"]


@pytest.mark.parametrize("cancelled", [0, 1], ids=["just woken", "waiting"])
async def test_cancelled_waiter_passes_its_turn_on(cancelled: int) -> None:
    semaphore = worker.SerialWorker()
    held = await semaphore.acquire(("a",), None)
    waiters = [asyncio.create_task(semaphore.acquire(("a",), 60)) for _ in range(3)]
    await asyncio.sleep(0)
    semaphore.release(held)
    waiters.pop(cancelled).cancel()
    for waiter in waiters:
        semaphore.release(await waiter)
    assert not semaphore.waiting
