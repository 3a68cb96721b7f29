"""One suite of lock tests for all four clients, against a real agent."""

import asyncio
import inspect
import re
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack
from typing import Any

import pytest
import pytest_asyncio

from coordd.client import AsyncClient, AsyncHttpClient, Client
from coordd.client.http_client import HttpClient
from coordd.errors import ConflictError, LockLostError, LockTakenError
from coordd.messages.lock import ForceLockRelease
from coordd.messages.query import ListLocks
from coordd.testing import Cluster, LocalAgent
from tests.support.waiting import TIMEOUT_S, eventually

pytestmark = pytest.mark.processes

TTL = 3600.0
KINDS = ["Client", "AsyncClient", "HttpClient", "AsyncHttpClient"]


@pytest.fixture(scope="module")
def agent() -> Iterator[LocalAgent]:
    with Cluster() as cluster, cluster.agent() as running:
        yield running


@pytest.fixture
def name(request: pytest.FixtureRequest) -> str:
    return re.sub(r"\W", "-", request.node.name)


@pytest.fixture
def rival(agent: LocalAgent) -> Iterator[Client]:
    with Client(agent=str(agent.socket), timeout=TIMEOUT_S) as client:
        yield client


@pytest_asyncio.fixture(params=KINDS)
async def tested(request: pytest.FixtureRequest, agent: LocalAgent) -> AsyncIterator[Any]:
    async with AsyncExitStack() as stack:
        if request.param == "AsyncClient":
            yield await stack.enter_async_context(AsyncClient(agent=str(agent.socket), timeout=TIMEOUT_S))
        elif request.param == "AsyncHttpClient":
            yield await stack.enter_async_context(AsyncHttpClient(agent.http, timeout=TIMEOUT_S))
        elif request.param == "Client":
            yield stack.enter_context(Client(agent=str(agent.socket), timeout=TIMEOUT_S))
        else:
            yield stack.enter_context(HttpClient(agent.http, timeout=TIMEOUT_S))


async def call(method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    """Call a method of any client without blocking the event loop."""
    result = await asyncio.to_thread(method, *arguments, **options)
    return await result if inspect.isawaitable(result) else result


def is_free(rival: Client, name: str, **options: Any) -> bool:
    try:
        with rival.lock(name, ttl=TTL, wait=0, **options):
            return True
    except ConflictError:
        return False


async def test_lock_excludes_others_until_it_is_released(tested: Any, rival: Client, name: str) -> None:
    lock = tested.lock(name, ttl=TTL)
    await call(lock.acquire)
    lock.check()
    assert not is_free(rival, name)
    await call(lock.release)
    assert is_free(rival, name)
    with pytest.raises(LockLostError):
        lock.check()


async def test_waiter_times_out_or_gets_a_higher_token(tested: Any, rival: Client, name: str) -> None:
    with rival.lock(name, ttl=TTL) as first:
        token = first.token
        with pytest.raises(ConflictError):
            await call(tested.lock(name, ttl=TTL, wait=0).acquire)
        with pytest.raises(LockTakenError):
            await call(tested.lock(name, ttl=TTL, wait=0.2).acquire)
        second = tested.lock(name, ttl=TTL, wait=60)
        waiting = asyncio.create_task(call(second.acquire))
        await eventually(lambda: any(waiter.session == second.session for waiter in waiters(rival, name)))
    await waiting
    assert second.token > token
    await call(second.release)


def waiters(rival: Client, name: str) -> Any:
    result: Any = rival.read(ListLocks(name)).value
    return result.locks[0].waiters


async def test_shared_lock_is_upgraded_and_downgraded(tested: Any, rival: Client, name: str) -> None:
    lock = tested.lock(name, ttl=TTL, shared=True)
    await call(lock.acquire)
    assert (is_free(rival, name, shared=True), is_free(rival, name)) == (True, False)
    await call(lock.upgrade)
    assert not is_free(rival, name, shared=True)
    await call(lock.downgrade)
    assert is_free(rival, name, shared=True)
    await call(lock.release)


async def test_refused_fence_reports_the_loss(tested: Any, rival: Client, name: str) -> None:
    lost = threading.Event()
    lock = tested.lock(name, ttl=TTL, on_lost=lost.set)
    await call(lock.acquire)
    fence = lock.fence
    assert (await call(tested.kv_put, name, "1", fence=fence)).ok
    rival.write(ForceLockRelease(name, "a test"))
    with pytest.raises(ConflictError):
        await call(tested.kv_put, name, "2", fence=fence)
    await eventually(lost.is_set)
    with pytest.raises(LockLostError, match="refused"):
        lock.check()


async def test_lock_is_renewed_until_its_session_is_destroyed(tested: Any, rival: Client, name: str) -> None:
    lock = tested.lock(name, ttl=15)
    await call(lock.acquire)
    lowest = [lock.left]
    await eventually(lambda: lowest.append(min(lowest[-1], left := lock.left)) or left > lowest[-1] + 1)
    rival.destroy_session(lock.session)
    await eventually(lock.lost.is_set)
    assert lock.why_lost == "its session has ended"


@pytest.mark.parametrize("tested", ["AsyncClient", "AsyncHttpClient"], indirect=True)
async def test_leader_that_is_cancelled_while_it_resigns_releases_the_lock(
    tested: Any, rival: Client, name: str
) -> None:
    election = tested.election(name, "host 1", ttl=TTL)
    await election.campaign()
    resigning = asyncio.create_task(election.resign())
    await asyncio.sleep(0)  # the task runs until it waits for its first request
    resigning.cancel()
    with pytest.raises(asyncio.CancelledError):
        await resigning
    assert tested.renewer.is_idle
    assert is_free(rival, name)


PRELUDE = """
import asyncio, multiprocessing, os, sys
from coordd.client import *
from coordd.client.http_client import HttpClient
from coordd.errors import CoorddError

kind, address, name = sys.argv[1:]
client = globals()[kind](address, timeout=60) if "Http" in kind else globals()[kind](agent=address, timeout=60)

def in_child(work):
    def report():
        try:
            asyncio.run(work())
        except CoorddError as error:
            print(type(error).__name__, flush=True)
    child = multiprocessing.get_context("fork").Process(target=report)
    child.start()
    child.join()

def fork_and_exit():
    if not os.fork():
        sys.exit(7)
    print(os.waitstatus_to_exitcode(os.wait()[1]), flush=True)

async def report_holder(lock):
    lock.check()
    print((await client.kv_get(f"{name}/.lock")).session == lock.session, flush=True)
"""
RUN_ASYNC = """
async def run():
    try:
        await main()
    except SystemExit as ended:
        if sys.version_info >= (3, 15):
            os._exit(ended.code)
        raise

asyncio.run(run())
"""
"""Python 3.15 can't finish a task in a forked child: it loses the SystemExit and hangs, even without coordd. So the
child exits there as soon as `main` has left its `with` blocks."""


def run_program(kind: str, agent: LocalAgent, name: str, main: str) -> list[str]:
    """Run a program that is written for `AsyncClient` with any client, and return its output."""
    source = f"{PRELUDE}\n{inspect.cleandoc(main)}\n"
    if "Async" in kind:
        source += RUN_ASYNC
    else:
        source = re.sub(r"asyncio\.run|async |await |Async", "", source) + "main()"
    address = agent.http if "Http" in kind else str(agent.socket)
    command = [sys.executable, "-W", "ignore", "-c", source, kind, address, name]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("lock", ["lock(name, ttl=3600)", "election(name, 'value', ttl=3600)"])
def test_exit_of_a_forked_child_keeps_the_lock(agent: LocalAgent, name: str, kind: str, lock: str) -> None:
    main = f"""
    async def main():
        async with client, client.{lock} as lock:
            before = await client.kv_get(name + "/.lock")
            fork_and_exit()
            await report_holder(lock)
            print(await client.kv_get(name + "/.lock") == before)
    """
    assert run_program(kind, agent, name, main) == ["7", "True", "True"]


@pytest.mark.parametrize("kind", KINDS)
def test_exit_of_a_forked_child_keeps_an_ephemeral_key(agent: LocalAgent, name: str, kind: str) -> None:
    main = """
    async def main():
        async with client, AsyncEphemeralKey(client, name, "value", ttl=3600):
            fork_and_exit()
            print(await client.kv_get(name) is not None)
    """
    assert run_program(kind, agent, name, main) == ["7", "True"]


@pytest.mark.parametrize("kind", KINDS)
def test_child_of_a_holder_cannot_use_the_inherited_client(agent: LocalAgent, name: str, kind: str) -> None:
    main = """
    async def main():
        async with client, client.lock(name, ttl=3600) as lock:
            in_child(client.lock(name + "2", ttl=3600).acquire)
            in_child(lock.release)
            await report_holder(lock)
    """
    assert run_program(kind, agent, name, main) == ["TransportError", "TransportError", "True"]


def test_child_exits_if_another_thread_was_using_the_client_at_the_fork(agent: LocalAgent, name: str) -> None:
    main = """
    import signal

    def main():
        with client:
            client._lock.acquire()
            if not os.fork():
                signal.alarm(60)
                sys.exit(7)
            client._lock.release()
            print(os.waitstatus_to_exitcode(os.wait()[1]))
    """
    assert run_program("Client", agent, name, main) == ["7"]


def test_http_client_without_locks_works_in_a_child(agent: LocalAgent, name: str) -> None:
    """Servers such as gunicorn load the application, and with it the client, before they fork."""
    main = """
    import time
    from coordd.client import request_types

    def work():
        client.start(request_types.read(KvGet(name))).result(60)
        with client.lock(name, ttl=15) as lock:
            lowest = lock.left
            while (left := lock.left) and left < lowest + 1:
                lowest = min(lowest, left)
                time.sleep(0.02)
            report_holder(lock)

    def main():
        client.start(request_types.read(KvGet(name))).result(60)
        with client.lock(name, ttl=3600):
            pass
        in_child(work)
    """
    assert run_program("HttpClient", agent, name, main) == ["True"]
