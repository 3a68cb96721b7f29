"""Tests that a paused leader or a paused lock holder does no harm when it resumes."""

import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import msgspec
import pytest

from coordd.client import Client, Fence
from coordd.client.request_types import expect
from coordd.errors import ConflictError, LockLostError
from coordd.messages.client import Body, Error, Read, Renewed, RenewSession, ReplyBody, Write, Written
from coordd.messages.command import Command, LockAcquire, LockGrant, encode
from coordd.messages.query import KvGet, KvPairs, ListLocks, Locks
from coordd.testing import Cluster
from tests.support.cluster import DirectConnection, ServerCluster, get_value, put
from tests.support.processes import has_ended
from tests.support.waiting import TIMEOUT_S, wait_for

TTL = 20.0
"""A busy machine can delay a renewal by ten seconds."""
SHORT_TTL = 4.0
"""The TTL of a holder that must lose its lock."""
LONG_TTL = 3600.0
"""The TTL of a successor, which must not lose its lock."""
PAUSE_S = 1.25 * TTL
HARMLESS_ERRORS = {"not-leader", "no-leader", "busy", "timed-out", "outcome-unknown", "not-found"}
"""The errors that a deposed leader may return."""


def write(command: Command) -> Write:
    return Write(msgspec.Raw(encode(command)))


def test_paused_leader_gives_no_stale_value_or_grant_when_it_resumes(cluster: ServerCluster) -> None:
    with cluster.client() as client, cluster.client() as second:
        put(client, "a", b"old")
        first = client.lock("job", ttl=TTL, wait=TIMEOUT_S)
        first.acquire()
        waiter = second.lock("job", ttl=TTL, wait=TIMEOUT_S)
        leader = cluster.leader()
        with DirectConnection(leader) as connection:
            leader.signal(signal.SIGSTOP)
            stopped_at = time.monotonic()
            try:
                put(client, "a", b"new")  # succeeds only under a new leader
                session = first.session
                first.release()
                waiter.acquire()
                assert waiter.token > 0
                early = send_requests(connection, session)
                wait_for(lambda: time.monotonic() >= stopped_at + PAUSE_S, "the end of the pause")
            finally:
                leader.signal(signal.SIGCONT)
            late = [number for _ in range(20) for number in send_requests(connection, session)]
            answers = connection.replies(len(early) + len(late))
        assert len(answers) == len(early) + len(late)
        wrong = [reply for reply in answers.values() if is_stale(reply, waiter.session)]
        assert not wrong
        waiter.check()
        waiter.release()
    cluster.converged()


def send_requests(connection: DirectConnection, session: str) -> list[int]:
    """Send requests that a deposed leader must not serve from its own state, and return their ids."""
    bodies: list[Body] = [
        Read(KvGet("a")),
        Read(KvGet("a"), "consistent"),
        Read(ListLocks("job")),
        RenewSession(session),
        write(LockAcquire("job", session, 0)),
        write(LockAcquire("other", session, 0)),
    ]
    return [connection.send(body) for body in bodies]


def is_stale(reply: ReplyBody, holder: str) -> bool:
    match reply:
        case Error(code=code):
            return code not in HARMLESS_ERRORS
        case Renewed():
            return True  # the session has ended
        case Written(result=LockGrant()):
            return True  # so it can't be granted a lock
    value = getattr(reply, "value", None)
    if isinstance(value, KvPairs):
        return [pair.value for pair in value.pairs] != [b"new"]
    if isinstance(value, Locks):
        return [lock.holder for lock in value.locks] != [holder]
    return not isinstance(reply, Written)


@pytest.fixture
def holder(cluster: ServerCluster, tmp_path: Path) -> Iterator[subprocess.Popen[str]]:
    """Yield a `coordctl lock` whose command keeps writing under its fencing token, and logs each outcome."""
    script = tmp_path / "work.py"
    script.write_text(WORK)
    process = subprocess.Popen(
        [
            *(sys.executable, "-m", "coordd_cli.main", "lock", "job", "--ttl", f"{TTL}s", "--"),
            *(sys.executable, str(script), str(tmp_path / "diary")),
        ],
        env=cluster.environment,
        stdin=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
    )
    yield process
    process.send_signal(signal.SIGCONT)
    process.kill()
    process.communicate()


WORK = """
import os, sys, time
from coordd.client import Client, Fence
from coordd.errors import ConflictError, CoorddError

token = int(os.environ["COORD_LOCK_TOKEN"])
with open(sys.argv[1], "a", buffering=1) as diary, Client.from_environment() as client:
    print("began", os.getpid(), token, file=diary)
    while True:
        try:
            client.kv_put("work", str(token).encode(), fence=Fence("job", token))
        except ConflictError:
            print("refused", file=diary)
        except CoorddError as error:
            print("failed", error, file=diary)
        else:
            print("wrote", file=diary)
        time.sleep(0.05)
"""


@pytest.mark.promised
def test_paused_holder_loses_its_lock_and_is_fenced_off(
    cluster: ServerCluster, holder: subprocess.Popen[str], tmp_path: Path
) -> None:
    """The guard kills the command while coordctl is stopped, and the fence refuses a late write."""
    outcomes = tmp_path / "diary"

    def lines() -> list[str]:
        return outcomes.read_text().splitlines() if outcomes.exists() else []

    wait_for(lambda: "wrote" in lines(), "the command to write")
    _, pid, token = lines()[0].split()
    with cluster.client() as client:
        waiter = client.lock("job", ttl=LONG_TTL, wait=2 * TIMEOUT_S)
        stopped_at = time.monotonic()
        holder.send_signal(signal.SIGSTOP)
        waiter.acquire()
        assert has_ended(int(pid))
        assert waiter.token > int(token)
        assert client.kv_put("work", b"mine", fence=Fence("job", waiter.token)).ok
        with pytest.raises(ConflictError):
            client.kv_put("work", b"late", fence=Fence("job", int(token)))
        wait_for(lambda: time.monotonic() >= stopped_at + PAUSE_S, "the end of the pause")
        holder.send_signal(signal.SIGCONT)
        assert holder.wait(TIMEOUT_S) == 6
        waiter.check()
        assert get_value(client, "work") == b"mine"
        waiter.release()


@pytest.mark.extended
def test_paused_program_detects_the_loss_of_its_lock(cluster: ServerCluster) -> None:
    """`check` uses the local clock, and needs no message from a server."""
    with cluster.client() as client, cluster.client() as second:
        put(client, "a", b"1")
        process = subprocess.Popen(
            [sys.executable, "-c", PROGRAM],
            env=cluster.environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        try:
            assert process.stdout is not None
            token = int(process.stdout.readline())
            process.send_signal(signal.SIGSTOP)
            with second.lock("job", ttl=LONG_TTL, wait=2 * TIMEOUT_S) as lock:
                assert lock.token > token
                process.send_signal(signal.SIGCONT)
                output, _ = process.communicate("go on\n", timeout=TIMEOUT_S)
                lock.check()
            assert output.split() == [LockLostError.__name__, ConflictError.__name__]
        finally:
            process.kill()
            process.communicate()


@pytest.mark.extended
def test_lock_queue_keeps_its_order_through_an_outage_longer_than_the_ttl() -> None:
    """The holder gives up by its own clock, while the waiters keep their positions."""
    order: list[str] = []

    def wait(client: Client, name: str) -> None:
        with client.lock("job", ttl=PAUSE_S / 2):
            order.append(name)

    def queued() -> int:
        (lock,) = expect(client.read(ListLocks("job")).value, Locks).locks
        return len(lock.waiters)

    with Cluster() as cluster, ExitStack() as stack:
        client = stack.enter_context(cluster.client(timeout=TIMEOUT_S))
        others = [stack.enter_context(cluster.client(timeout=SHORT_TTL)) for _ in range(3)]
        held, waiters = client.lock("job", ttl=SHORT_TTL), []
        held.acquire()
        for number, other in enumerate(others, 1):
            waiters.append(threading.Thread(target=wait, args=(other, f"{number}"), daemon=True))
            waiters[-1].start()
            wait_for(lambda number=number: queued() == number, f"{number} in the queue")
        cluster.servers[0].kill()
        assert held.lost.wait(TIMEOUT_S)
        time.sleep(PAUSE_S / 2)
        cluster.start()
        for waiter in waiters:
            waiter.join(TIMEOUT_S)
    assert order == ["1", "2", "3"]


PROGRAM = f"""
from coordd.client import Client, Fence
from coordd.errors import CoorddError

with Client.from_environment(timeout={TIMEOUT_S}) as client:
    lock = client.lock("job", ttl={TTL})
    lock.acquire()
    print(lock.token, flush=True)
    input()
    for step in (lock.check, lambda: client.kv_put("a", b"2", fence=Fence("job", lock.token))):
        try:
            step()
        except CoorddError as error:
            print(type(error).__name__)
        else:
            print("nothing")
"""
