"""Holders of locks who are cut off from all servers: their commands end before anybody else can have the lock.

COORDD_HOLDERS=100 makes it that many, some at a time.
"""

import itertools
import os
import random
import select
import sys
import threading
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from coordd.client.settings import clock
from coordd.messages.client import Read, ReadResult
from coordd.messages.query import ListLocks, Locks
from coordd.testing import Cluster
from tests.e2e.cluster import Straight
from tests.support import fork_server

HOLDERS = int(os.environ.get("COORDD_HOLDERS", "2"))
AT_ONCE = 8
TTL = 15.0
STUBBORN = """
import signal, sys, time

signal.signal(signal.SIGTERM, signal.SIG_IGN)
with open(sys.argv[1], "w", buffering=1) as pipe:
    while True:
        print(time.clock_gettime(time.CLOCK_BOOTTIME), file=pipe)
        time.sleep(0.05)
"""
"""It can only be killed, and tells until when it lived. Nobody else writes to the pipe."""


def begin(cluster: Cluster, directory: Path, name: str, at_end: ExitStack) -> int:
    """`coordctl lock` with a command that has the other end of this pipe."""
    path = directory / name
    os.mkfifo(path)
    pipe = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    at_end.callback(os.close, pipe)
    arguments = ["lock", name, "--ttl", f"{TTL:g}s", "--", sys.executable, "-c", STUBBORN, str(path)]
    at_end.callback(fork_server.start("coordctl", arguments, cluster.environment).kill)
    return pipe


def await_each(pipes: dict[int, str], event: int) -> None:
    """Until it has come in each pipe."""
    waiting = select.poll()
    for pipe in pipes:
        waiting.register(pipe, event)
    left = len(pipes)
    while left:
        for pipe, _ in waiting.poll():
            waiting.unregister(pipe)
            left -= 1


def last_word(pipe: int) -> float:
    """When the command behind it, which has ended, still lived."""
    told = b""
    while part := os.read(pipe, 1 << 16):
        told += part
    return float(told.split(b"\n")[-2])


def await_others(cluster: Cluster, names: set[str], freed: dict[str, float]) -> None:
    """When it was certain of each lock that nobody had it any more. Asks the leader past the links that are cut."""
    with ExitStack() as at_end:
        ways = [at_end.enter_context(Straight(server, f"127.0.0.1:{server.ports[1]}")) for server in cluster.servers]
        while len(freed) < len(names):
            answers = [way.ask(Read(ListLocks())) for way in ways]
            answered = clock()
            for answer in answers:
                if isinstance(answer, ReadResult) and isinstance(answer.value, Locks):
                    held = {lock.name for lock in answer.value.locks if lock.holder}
                    freed.update(dict.fromkeys(names - held - freed.keys(), answered))
            time.sleep(0.02)


def early_by(cluster: Cluster, directory: Path, names: list[str]) -> list[float]:
    """Seconds between the end of each command and the moment when others could have its lock. None at all if one was lost before
    the cut, as on a machine that stands still."""
    links = [server.links[0] for server in cluster.servers]
    freed: dict[str, float] = {}
    with ExitStack() as at_end:
        pipes = {begin(cluster, directory, name, at_end): name for name in names}
        await_each(pipes, select.POLLIN)
        watching = threading.Thread(target=await_others, args=(cluster, set(names), freed))
        watching.start()
        time.sleep(random.uniform(0, TTL / 3))  # since the last renewal
        cut_at = clock()
        cluster.links.cut(links, cut=True)
        await_each(pipes, 0)  # the end is always told
        ended = {name: last_word(pipe) for pipe, name in pipes.items()}
        watching.join()
    cluster.links.cut(links, cut=False)
    if min(freed.values()) <= cut_at:
        return []
    return [freed[name] - ended[name] for name in names]


@pytest.mark.timeout(300 + 10 * HOLDERS)
def test_a_command_has_ended_before_others_can_have_its_lock(tmp_path: Path) -> None:
    numbers = itertools.count()
    early: list[float] = []
    with Cluster(3) as cluster:
        while len(early) < HOLDERS:
            count = min(AT_ONCE, HOLDERS - len(early))
            early += early_by(cluster, tmp_path, [f"job-{number}" for number in itertools.islice(numbers, count)])
            print(f"{len(early)} commands ended at least {min(early):.2f} s before others could have their locks")
    assert min(early) > 0
