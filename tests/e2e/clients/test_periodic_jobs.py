"""Periodic jobs in real processes on three servers: stops, threads, forks and failures."""

import asyncio
import json
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from coordd.client import (
    AsyncPeriodicJob,
    Client,
    PeriodicJob,
    connect,
    connect_async,
    run_as_leader,
    run_every,
    run_once_async,
)
from coordd.client.recipes import elections
from coordd.errors import LockLostError
from coordd.messages import jobs
from coordd.messages.lock import ForceLockRelease
from coordd.messages.query import ListLocks
from coordd.testing import Cluster, LocalAgent
from tests.support.waiting import TIMEOUT_S, eventually, wait_for

FOREVER_S = 10**10
"""A schedule with one period."""
PROGRAM = f"""
import asyncio, atexit, os, signal, sys, threading
from coordd.client import AsyncPeriodicJob, PeriodicJob, connect, connect_async

style, address, ttl = sys.argv[1:]

def say(*words):
    os.write(1, " ".join(map(str, words)).encode() + b"\\n")

def work(run):
    say("working")
    if sys.stdin.readline() == "fail\\n":
        raise OSError("disk full")
    say("finished")

async def serve():
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    async with (
        connect_async(address, timeout={TIMEOUT_S}) as client,
        AsyncPeriodicJob(client, "report", {FOREVER_S}, work, ttl=float(ttl)),
    ):
        say("started")
        await stop.wait()
        say("stopping")

def stop(*_):
    say("stopping")
    sys.exit(0)

if style == "asyncio":
    sys.exit(asyncio.run(serve()))
signal.signal(signal.SIGTERM, stop)
client = connect(address, timeout={TIMEOUT_S})
job = PeriodicJob(client, "report", {FOREVER_S}, work, ttl=float(ttl))
if style == "atexit":
    atexit.register(job.start().close)
    say("started")
    threading.Event().wait()
with client, job:
    say("started")
    threading.Event().wait()
"""
FORKING = f"""
import os, queue, threading, warnings
from coordd.client import PeriodicJob, connect

warnings.simplefilter("ignore", DeprecationWarning)
runs, may_end = queue.SimpleQueue(), threading.Event()

def work(run):
    runs.put(os.getpid())
    if os.getpid() == parent:
        may_end.wait()
        raise OSError("left for the child")

parent, client = os.getpid(), connect(timeout={TIMEOUT_S})
with PeriodicJob(client, "report", {FOREVER_S}, work, ttl=3600) as job:
    runs.get()
    reader, writer = os.pipe()
    if not (child := os.fork()):
        assert "parent process" in str(job.error)
        job.close()
        assert client.leader("report"), "the parent has lost its lock"
        with job:
            os.write(writer, b"started")
            assert (runs.get(), job.error) == (os.getpid(), None)
        os._exit(0)
    os.close(writer)
    os.read(reader, 10)
    may_end.set()
assert os.wait() == (child, 0)
"""
EXIT_IN_LOOP = f"""
import asyncio, os, signal, sys, time
from coordd.client import AsyncPeriodicJob, connect_async

def work(run):
    time.sleep(1)  # until the loop is idle
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(9)
    print("held" if run.left else "lost")

async def serve():
    async with connect_async(sys.argv[1]) as client, AsyncPeriodicJob(client, "report", {FOREVER_S}, work, ttl=8):
        await asyncio.Event().wait()

signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
asyncio.run(serve())
"""


class Worker:
    def __init__(self, output: Path, environment: dict[str, str], *arguments: str) -> None:
        self._output = output
        with output.open("wb") as file:
            command = [sys.executable, "-c", PROGRAM, *arguments]
            self.process = subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=file, bufsize=0)
        self.wait_for("started")

    def count(self, word: str) -> int:
        return self._output.read_text().split().count(word)

    def wait_for(self, word: str, times: int = 1) -> None:
        wait_for(lambda: self.count(word) >= times, word)

    def end_work(self, outcome: bytes = b"") -> None:
        self.process.stdin.write(outcome + b"\n")


@pytest.fixture
def agent(coordd_cluster: Cluster) -> Iterator[LocalAgent]:
    with coordd_cluster.agent() as running:
        yield running


@pytest.fixture
def admin(coordd_cluster: Cluster) -> Iterator[Client]:
    with coordd_cluster.client(timeout=TIMEOUT_S) as client:
        yield client


@pytest.fixture
def start(coordd_cluster: Cluster, tmp_path: Path) -> Iterator[Callable[..., Worker]]:
    with ExitStack() as stack:

        def begin(style: str, address: str, ttl: int = 3600) -> Worker:
            output = tmp_path / f"output-{len(list(tmp_path.iterdir()))}"
            worker = Worker(output, coordd_cluster.environment, style, address, str(ttl))
            stack.enter_context(worker.process)
            stack.callback(worker.process.kill)
            return worker

        yield begin


def address_of(agent: LocalAgent, transport: str) -> str:
    return agent.http if transport == "http" else str(agent.socket)


def queue_of(client: Client) -> tuple[int, int]:
    """Return the numbers of the lock's holders and waiters."""
    locks = client.read(ListLocks("report")).value.locks
    return sum(len(lock.holders) for lock in locks), sum(len(lock.waiters) for lock in locks)


@pytest.mark.parametrize(
    ("style", "transport"),
    [("threads", "http"), ("threads", "socket"), ("asyncio", "http"), ("asyncio", "socket"), ("atexit", "http")],
)
def test_sigterm_stops_a_waiting_process_and_lets_a_run_finish(
    start: Callable[..., Worker], agent: LocalAgent, admin: Client, style: str, transport: str
) -> None:
    running = start(style, address_of(agent, transport))
    running.wait_for("working")
    waiting = start(style, address_of(agent, transport))
    wait_for(lambda: queue_of(admin) == (1, 1), "the second process to wait")
    for worker in (running, waiting):
        worker.process.terminate()
        worker.wait_for("stopping")
    assert waiting.process.wait(TIMEOUT_S) == 0
    assert (running.process.poll(), queue_of(admin)[0], bool(admin.kv_get(".jobs/report").session)) == (None, 1, True)
    running.end_work()
    assert running.process.wait(TIMEOUT_S) == 0
    assert (running.count("finished"), waiting.count("working"), queue_of(admin)[0]) == (1, 0, 0)
    assert admin.kv_get("report/.done")


def test_period_survives_a_failure_a_killed_process_a_lost_leader_and_a_restarted_agent(
    start: Callable[..., Worker], coordd_cluster: Cluster, agent: LocalAgent, admin: Client
) -> None:
    first = start("threads", agent.http, ttl=12)
    first.wait_for("working")
    first.end_work(b"fail")
    first.wait_for("working", 2)
    assert jobs.decode(admin.kv_get(".jobs/report")).error == "OSError: disk full"
    second = start("asyncio", agent.http)
    first.process.kill()
    coordd_cluster.leader().kill()
    second.wait_for("working")
    assert "the process died" in jobs.decode(admin.kv_get(".jobs/report")).error
    agent.kill()
    second.end_work()
    second.wait_for("finished")
    agent.start()
    wait_for(lambda: jobs.decode(admin.kv_get(".jobs/report")).attempts == 0, "the success")
    assert (second.count("working"), len(json.loads(admin.kv_get("report/.done/turns").value))) == (1, 1)


@pytest.mark.parametrize("style", ["threads", "asyncio"])
def test_process_starts_and_stops_without_its_agent(
    start: Callable[..., Worker], agent: LocalAgent, style: str
) -> None:
    agent.kill()
    for transport in ("http", "socket"):
        worker = start(style, address_of(agent, transport))
        worker.process.terminate()
        assert worker.process.wait(TIMEOUT_S) == 0


@pytest.mark.parametrize(
    "run",
    [partial(run_every, seconds=FOREVER_S), run_as_leader, partial(run_once_async, turn="monday")],
    ids=["run_every", "run_as_leader", "run_once"],
)
async def test_cancelled_thread_keeps_the_lock_until_it_returns(agent: LocalAgent, admin: Client, run: Any) -> None:
    begun, may_end = threading.Event(), threading.Event()
    async with connect_async(agent.http, timeout=TIMEOUT_S, cleanup_timeout=TIMEOUT_S) as client:
        task = asyncio.create_task(run(client, "report", work=lambda _: (begun.set(), may_end.wait()), ttl=3600))
        try:
            await eventually(begun.is_set)
            for _ in range(2):
                task.cancel()
                await client.kv_put("other", "a request that a release would precede")
            assert (task.done(), queue_of(admin)) == (False, (1, 0))
        finally:
            may_end.set()
        await asyncio.wait([task])
    assert (task.cancelled(), queue_of(admin), admin.kv_get("report/.done")) == (True, (0, 0), None)


@pytest.mark.parametrize("transport", ["http", "socket"])
def test_thread_keeps_the_lock_while_the_loop_cancels_all_tasks(agent: LocalAgent, transport: str) -> None:
    command = [sys.executable, "-c", EXIT_IN_LOOP, address_of(agent, transport)]
    assert subprocess.check_output(command, timeout=TIMEOUT_S) == b"held\n"


@pytest.mark.parametrize("transport", ["http", "socket"])
async def test_client_outlasts_a_cancelled_thread_that_nobody_awaits(agent: LocalAgent, transport: str) -> None:
    begun, steps = threading.Event(), []

    def lead(election: Any) -> None:
        begun.set()
        wait_for(election.lost.is_set, "the cancellation")
        with pytest.raises(LockLostError, match="was cancelled"):
            election.check()
        steps.append(asyncio.run_coroutine_threadsafe(client.kv_put("a", "b", fence=election.fence), loop).result())

    loop = asyncio.get_running_loop()
    async with connect_async(address_of(agent, transport), timeout=TIMEOUT_S) as client:
        task = asyncio.create_task(run_as_leader(client, "report", lead, ttl=3600))
        await eventually(begun.is_set)
        task.cancel()
    await asyncio.wait([task])
    assert (len(steps), task.cancelled()) == (1, True)


async def test_cancelled_thread_resigns_without_a_warning(agent: LocalAgent, caplog: pytest.LogCaptureFixture) -> None:
    begun = threading.Event()

    def lead(election: Any) -> None:
        begun.set()
        wait_for(election.lost.is_set, "the cancellation")
        election.check()

    async with connect_async(agent.http, timeout=TIMEOUT_S) as client:
        task = asyncio.create_task(run_as_leader(client, "report", lead, value="host 1"))
        await eventually(begun.is_set)
        task.cancel()
        await asyncio.wait([task])
    async with connect_async(agent.http, timeout=TIMEOUT_S) as client:
        pair = await client.kv_get(elections.leader_query("report").key)
    assert (task.cancelled(), bool(pair and pair.value), caplog.messages) == (True, False, [])


async def test_thread_whose_lock_is_lost_keeps_the_error(agent: LocalAgent) -> None:
    terms: list[Any] = []

    def lead(election: Any) -> None:
        terms.append(election)
        if len(terms) == 1:
            wait_for(election.lost.is_set, "the loss")
            time.sleep(0.3)  # until the loss has cancelled the task

    async with connect_async(agent.http, timeout=TIMEOUT_S) as client:
        task = asyncio.create_task(run_as_leader(client, "deposed", lead, ttl=6))
        await eventually(lambda: terms)
        await client.write(ForceLockRelease("deposed", "a test"))
        await task
    assert "was lost" in str(terms[0].error)


async def test_blocking_jobs_do_not_wait_for_the_threads_of_the_loop(agent: LocalAgent) -> None:
    barrier = threading.Barrier(40, timeout=TIMEOUT_S)
    async with connect_async(agent.http, timeout=TIMEOUT_S) as client:
        work = partial(run_once_async, client, turn="monday", work=lambda _: barrier.wait(), ttl=3600)
        assert all(await asyncio.gather(*(work(f"job-{number}") for number in range(barrier.parties))))


@pytest.mark.parametrize("style", ["threads", "asyncio"])
async def test_exit_in_the_work_fails_only_that_attempt(agent: LocalAgent, admin: Client, style: str) -> None:
    attempts: list[int] = []

    def work(run: Any) -> None:
        attempts.append(run.token)
        if len(attempts) == 1:
            sys.exit(3)

    if style == "threads":
        with connect(agent.http, timeout=TIMEOUT_S) as client, PeriodicJob(client, "report", FOREVER_S, work, ttl=3600):
            await eventually(lambda: len(attempts) == 2)
    else:
        async with (
            connect_async(agent.http, timeout=TIMEOUT_S) as client,
            AsyncPeriodicJob(client, "report", FOREVER_S, work, ttl=3600),
        ):
            await eventually(lambda: len(attempts) == 2)
    status = jobs.decode(admin.kv_get(".jobs/report"))
    assert (status.attempts, status.error) == (0, "RuntimeError: the work called sys.exit(3)")


def test_job_stays_in_the_parent_and_a_child_starts_its_own(
    coordd_cluster: Cluster, agent: LocalAgent, admin: Client
) -> None:
    environment = coordd_cluster.environment | {"COORD_SERVERS": "", "COORD_HTTP": agent.http}
    done = subprocess.run([sys.executable, "-c", FORKING], env=environment, capture_output=True, timeout=TIMEOUT_S)
    assert done.returncode == 0, done.stderr.decode()
    assert admin.kv_get("report/.done")
