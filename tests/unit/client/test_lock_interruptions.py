"""A lock that is interrupted or cancelled leaves no session that is renewed without an owner."""

import asyncio
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import FrameType
from typing import Any

import pytest

from coordd.client import AsyncHttpClient, HttpClient
from coordd.client._async import cleanup, shell
from coordd.client.recipes import locks
from coordd.client.request_types import ClientRequest
from coordd.errors import ConflictError, DeniedError, InvalidError
from coordd.messages.client import RenewSession, Write, Written
from coordd.messages.command import CreateSession, DestroySession, Done, KvPut, command_decoder
from coordd.messages.lock import AcquiredLocks, AcquireLocks, ReleaseLocks
from tests.support.seeds import seeded_rng
from tests.support.waiting import TIMEOUT_S

TTL = 3600.0


def kind_of(ask: ClientRequest[Any]) -> type:
    return type(command_decoder.decode(ask.body.command) if isinstance(ask.body, Write) else ask.body)


def answer(ask: ClientRequest[Any], is_free: bool = True) -> Any:
    if not isinstance(ask.body, Write):
        raise DeniedError("no reads")
    grant = AcquiredLocks(1, tokens=(1,) if is_free else (), holder="other")
    return ask.result(Written(grant if kind_of(ask) is AcquireLocks else Done(1)))


def interrupt(work: Callable[[], object], point: int) -> int:
    """Raise KeyboardInterrupt at the client's nth point where a signal handler can run. Return the points passed."""
    passed = 0

    def profile(frame: FrameType, event: str, function: Any) -> None:
        nonlocal passed
        if event not in ("call", "c_return") or not frame.f_globals["__name__"].startswith("coordd.client"):
            return
        if event == "call" and (frame.f_lasti > 8 or (frame.f_back and frame.f_back.f_globals is globals())):
            return  # a generator is resumed or closed, or the library has not run its first instruction
        if event == "c_return" and function.__name__ == "__enter__":
            return  # no handler runs as a `with` block begins
        if frame.f_code.co_name != "<genexpr>" and (passed := passed + 1) == point:
            raise KeyboardInterrupt

    with suppress(KeyboardInterrupt, ConflictError):
        sys.setprofile(profile)
        try:
            work()
        finally:
            sys.setprofile(None)
    return passed


def with_block(lock: Any) -> None:
    with lock:
        pass


def with_calls(lock: Any) -> None:
    assert lock.acquire() is True
    lock.release()


@pytest.mark.slow
@pytest.mark.parametrize("is_free", [True, False])
@pytest.mark.parametrize("use", [with_block, with_calls])
@pytest.mark.parametrize("kind", ["lock", "election"])
def test_interrupted_lock_is_not_renewed(kind: str, use: Any, is_free: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(HttpClient, "ask", lambda _, ask: answer(ask, is_free))

    def run(point: int) -> int:
        with HttpClient("unused") as client:
            create = client.lock if kind == "lock" else partial(client.election, value="me")
            passed = interrupt(partial(use, create("job", ttl=TTL, wait=0)), point)
            assert client.renewer.is_idle, point
            return passed

    points = range(1, run(0) + 1)
    for point in seeded_rng().sample(points, min(len(points), 1500)):
        run(point)


@pytest.mark.slow
@pytest.mark.parametrize("stalls_at", [CreateSession, AcquireLocks, KvPut])
@pytest.mark.parametrize("kind", ["lock", "election"])
async def test_cancellation_does_not_wait_for_an_outage(
    kind: str, stalls_at: type, monkeypatch: pytest.MonkeyPatch
) -> None:
    down, up, answered = asyncio.Event(), asyncio.Event(), list[type]()

    async def ask(client: AsyncHttpClient, request: ClientRequest[Any]) -> Any:
        if down.is_set() or kind_of(request) is stalls_at:
            down.set()
            await up.wait()
        answered.append(kind_of(request))
        return answer(request)

    async def work() -> None:
        async with client.lock("job", ttl=TTL) if kind == "lock" else client.election("job", "me", ttl=TTL):
            await client.kv_put("a", "1")

    monkeypatch.setattr(AsyncHttpClient, "ask", ask)
    async with AsyncHttpClient("unused", cleanup_timeout=TIMEOUT_S) as client:
        task = asyncio.create_task(work())
        await asyncio.wait_for(down.wait(), TIMEOUT_S)
        task.cancel()
        await asyncio.wait([task], timeout=TIMEOUT_S)
        up.set()
        assert task.cancelled()
    assert answered[-1] is DestroySession
    assert client.renewer.is_idle


async def test_client_waits_for_a_release_whose_task_was_cancelled(monkeypatch: pytest.MonkeyPatch) -> None:
    up, answered = asyncio.Event(), list[type]()

    async def ask(client: AsyncHttpClient, request: ClientRequest[Any]) -> Any:
        if kind_of(request) is ReleaseLocks:
            task.cancel()
            await up.wait()
        answered.append(kind_of(request))
        return answer(request)

    async def work() -> None:
        async with client.lock("job", ttl=TTL):
            pass

    monkeypatch.setattr(AsyncHttpClient, "ask", ask)
    async with AsyncHttpClient("unused", cleanup_timeout=TIMEOUT_S) as client:
        task = asyncio.create_task(work())
        await asyncio.wait([task], timeout=TIMEOUT_S)
        asyncio.get_running_loop().call_later(0.01, up.set)
    assert answered[-1] is DestroySession


async def test_wait_times_out_in_a_cancelled_task() -> None:
    async def work() -> bool:
        shell_task.cancel()
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        await shell.wait(asyncio.Event(), 0.001)
        return True

    shell_task = asyncio.create_task(work())
    await asyncio.wait([shell_task], timeout=TIMEOUT_S)
    assert not shell_task.cancelled()


def test_lock_that_two_threads_enter_is_acquired_once(monkeypatch: pytest.MonkeyPatch) -> None:
    begin = locks.Attempts.begin

    def begin_after_another_thread(attempts: locks.Attempts) -> locks.Hold:
        monkeypatch.setattr(locks.Attempts, "begin", begin)
        with pytest.raises(InvalidError, match="only once"):
            lock.acquire()
        return begin(attempts)

    monkeypatch.setattr(HttpClient, "ask", lambda _, ask: answer(ask))
    monkeypatch.setattr(locks.Attempts, "begin", begin_after_another_thread)
    with HttpClient("unused") as client:
        lock = client.lock("job", ttl=TTL)
        with_block(lock)
        assert client.renewer.is_idle


@pytest.mark.parametrize("cancelled_at", [AcquireLocks, KvPut])
async def test_background_release_is_not_overtaken_in_a_shared_session(
    cancelled_at: type, monkeypatch: pytest.MonkeyPatch
) -> None:
    up, applied = asyncio.Event(), list[type]()

    async def ask(client: AsyncHttpClient, request: ClientRequest[Any]) -> Any:
        kind, task = kind_of(request), asyncio.current_task()
        if kind is cancelled_at and task.get_name() == "first":
            task.cancel()
            await up.wait()
        if kind is ReleaseLocks:
            await up.wait()
        applied.append(kind)
        return TTL if kind is RenewSession else answer(request)

    async def work() -> None:
        async with client.lock("job", ttl=TTL, same_session_as=outer):
            await client.kv_put("a", "1")

    monkeypatch.setattr(AsyncHttpClient, "ask", ask)
    monkeypatch.setattr(cleanup, "_CANCELLED_WAIT_S", 0.01)
    async with AsyncHttpClient("unused") as client, client.lock("outer", ttl=TTL) as outer:
        await asyncio.wait([asyncio.create_task(work(), name="first")], timeout=TIMEOUT_S)
        applied.clear()
        asyncio.get_running_loop().call_later(0.01, up.set)
        await work()
        assert [kind for kind in applied if kind is not RenewSession] == [
            ReleaseLocks,
            AcquireLocks,
            KvPut,
            ReleaseLocks,
        ]
