"""Locks across forks and cancellation, for all four clients. `tests/e2e/clients` tests the rest."""

import asyncio
import inspect
import re
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest
import pytest_asyncio

from coordd.client import Client, connect_async
from coordd.errors import ConflictError
from coordd.testing import Cluster, LocalAgent
from tests.support.waiting import TIMEOUT_S, eventually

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


@pytest_asyncio.fixture(params=["AsyncClient", "AsyncHttpClient"])
async def tested(request: pytest.FixtureRequest, agent: LocalAgent) -> AsyncIterator[Any]:
    address = {"COORD_AGENT": str(agent.socket)} if request.param == "AsyncClient" else {"COORD_HTTP": agent.http}
    async with connect_async(address, timeout=TIMEOUT_S) as client:
        yield client


def is_free(rival: Client, name: str, **options: Any) -> bool:
    try:
        with rival.lock(name, ttl=TTL, wait=0, **options):
            return True
    except ConflictError:
        return False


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
    await eventually(lambda: is_free(rival, name))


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
        os._exit(ended.code)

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


@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind != "HttpClient"])
def test_child_of_a_holder_cannot_use_the_inherited_client(agent: LocalAgent, name: str, kind: str) -> None:
    main = """
    async def main():
        async with client, client.lock(name, ttl=3600) as lock:
            in_child(client.lock(name + "2", ttl=3600).acquire)
            in_child(lock.release)
            await report_holder(lock)
    """
    assert run_program(kind, agent, name, main) == ["TransportError", "TransportError", "True"]


def test_child_of_an_http_client_takes_its_own_locks_and_cannot_change_the_parents(
    agent: LocalAgent, name: str
) -> None:
    main = """
    def take_own():
        with client.lock(name + "-own", ttl=3600):
            print("own", flush=True)
        print(client.renewer.is_idle, flush=True)

    def main():
        queue = WorkQueue(client, name + "-queue", ttl=3600)
        queue.put("x")
        shared = client.lock(name + "-shared", ttl=3600, shared=True)
        with client.election(name, "parent", ttl=3600) as lock, shared, queue.take() as job:
            before = client.kv_list(name)
            in_child(take_own)
            in_child(lock.release)
            in_child(lock.downgrade)
            in_child(shared.upgrade)
            in_child(lambda: lock.proclaim("child"))
            in_child(lambda: client.lock(name + "-joined", same_session_as=lock).acquire())
            in_child(lambda: queue.put_back(job))
            in_child(lambda: job.__exit__(None, None, None))
            in_child(lambda: job.__exit__(ValueError, None, None))
            print([pair for pair in client.kv_list(name) if "-own" not in pair.key] == list(before))
            report_holder(lock)
    """
    assert run_program("HttpClient", agent, name, main) == ["own", "True", *["TransportError"] * 7, "True", "True"]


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


@pytest.mark.parametrize("kind", KINDS)
def test_taken_lock_raises_both_errors_and_a_stale_fence_does_not(agent: LocalAgent, name: str, kind: str) -> None:
    main = """
    import pickle

    async def report(attempt):
        try:
            await attempt()
        except CoorddError as error:
            error = pickle.loads(pickle.dumps(error))
            print(isinstance(error, LockTakenError), isinstance(error, ConflictError), error.retryable, sep=",")

    async def main():
        once = (run_once, run_once_async)["Asy" in kind]
        async with client, client.lock(name, ttl=3600) as lock, client.lock(name + "s", limit=2, ttl=3600):
            await report(client.lock(name, wait=0).acquire)
            await report(client.election(name, "value", wait=0).campaign)
            await report(lambda: once(client, name, "today", print, wait=0))
            async with client.lock(name + "s", limit=2, ttl=3600):
                await report(client.lock(name + "s", limit=2, wait=0).acquire)
            async with client.lock(name + "r", shared=True) as reader, client.lock(name + "r", shared=True):
                await report(lambda: reader.upgrade(wait=0))
            await report(lambda: client.kv_put(name, "", fence=Fence(name, lock.token - 1)))
    """
    assert run_program(kind, agent, name, main) == [*["True,True,False"] * 5, "False,True,False"]
