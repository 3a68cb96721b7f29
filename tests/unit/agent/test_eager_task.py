"""An eager task behaves like an asyncio task, except that it does not wait for the event loop."""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from random import Random
from typing import Any

import pytest

from coordd_agent.runtime.eager_task import EagerTask
from coordd_agent.runtime.future import Future
from coordd_agent.runtime.internal_errors import INTERNAL_ERRORS


async def settle() -> None:
    for _ in range(30):
        await asyncio.sleep(0)


async def outside_a_task(action: Callable[[], object]) -> None:
    """Run the action as a callback, as protocols and the client do."""
    asyncio.get_running_loop().call_soon(action)
    await settle()


def start(coroutine: Coroutine[Any, None, None]) -> EagerTask:
    task = EagerTask(coroutine, asyncio.get_running_loop())
    task.resume()
    return task


async def test_starts_and_resumes_without_a_loop_iteration() -> None:
    steps: list[object] = []
    reply: Future[int] = Future()

    async def handle() -> None:
        steps.append("started")
        steps.append(await reply)

    def callback() -> None:
        task = start(handle())
        steps.append("returned")
        reply.set_result(7)
        steps.append(task.done())

    await outside_a_task(callback)
    assert steps == ["started", "returned", 7, True]


async def test_step_inside_another_task_is_deferred_and_times_out_only_itself() -> None:
    steps = []

    async def handle() -> None:
        try:
            async with asyncio.timeout(0):
                await Future()
        except TimeoutError:
            steps.append("timed out")

    start(handle())
    assert not steps
    await settle()
    assert steps == ["timed out"]


async def test_unexpected_error_is_reported_and_ends_the_task(monkeypatch: pytest.MonkeyPatch) -> None:
    errors: list[Exception] = []
    monkeypatch.setattr(INTERNAL_ERRORS, "answer", errors.append)

    async def handle() -> None:
        raise KeyError("x")

    task = start(handle())
    await settle()
    assert task.done()
    assert [type(error) for error in errors] == [KeyError]


async def run_script(seed: int, *, eager: bool) -> list[object]:
    """Run random waits while their futures complete or the task is cancelled, and return what happened."""
    random, loop = Random(seed), asyncio.get_running_loop()
    shared: list[Future[int]] = [Future() for _ in range(3)]
    native: list[asyncio.Future[int]] = [loop.create_future() for _ in range(3)]
    waits = [(random.randrange(6), random.randrange(3), random.random() < 0.7) for _ in range(6)]
    seen: list[object] = []

    async def wait(kind: int, number: int) -> object:
        if kind < 2:
            return await shared[number]
        if kind == 2:
            return await native[number]
        if kind == 3:
            return await asyncio.sleep(0, "slept")
        if kind == 4:
            async with asyncio.TaskGroup() as group:
                child = group.create_task(wait(0, number))
            return child.result()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0):
                await Future()
        return "timed out"

    async def script() -> None:
        for kind, number, survives in waits:
            try:
                seen.append(await wait(kind, number))
            except KeyError:
                seen.append("failed")
            except asyncio.CancelledError:
                seen.append("cancelled")
                if not survives:
                    raise
                task.uncancel()

    def act(action: int, number: int) -> None:
        if action == 0:
            task.cancel()
        elif action < 3 and not shared[number].here:
            shared[number].set_result(number)
        elif action == 3 and not native[number].done():
            native[number].set_result(10 + number) if number else native[number].set_exception(KeyError())

    task = start(script()) if eager else loop.create_task(script())
    await settle()
    for _ in range(12):
        action, number = random.randrange(4), random.randrange(3)
        await outside_a_task(lambda: act(action, number))  # noqa: B023
        seen.append((task.done(), [future.cancelled() for future in native]))
    while task.cancel():
        await settle()
    if native[0].done() and not native[0].cancelled():
        native[0].exception()
    return seen


async def test_random_scripts_have_the_same_outcome_as_in_an_asyncio_task() -> None:
    for seed in range(60):
        assert await run_script(seed, eager=True) == await run_script(seed, eager=False), seed
