"""Tests that the command of a partitioned lock holder exits before anyone else can acquire the lock.

COORDD_HOLDERS=100 runs that many holders, a few at a time.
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
from tests.support import fork_server
from tests.support.cluster import DirectConnection

HOLDERS = int(os.environ.get("COORDD_HOLDERS", "2"))
AT_ONCE = 8
TTL = 15.0
COMMAND = """
import signal, sys, time

signal.signal(signal.SIGTERM, signal.SIG_IGN)
with open(sys.argv[1], "w", buffering=1) as pipe:
    while True:
        print(time.clock_gettime(time.CLOCK_BOOTTIME), file=pipe)
        time.sleep(0.05)
"""
"""A command that ignores SIGTERM, and writes timestamps to a pipe until it is killed."""


def start_holder(cluster: Cluster, directory: Path, name: str, stack: ExitStack) -> int:
    """Start `coordctl lock` with that command, and return the read end of its pipe."""
    path = directory / name
    os.mkfifo(path)
    pipe = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    stack.callback(os.close, pipe)
    arguments = ["lock", name, "--ttl", f"{TTL:g}s", "--", sys.executable, "-c", COMMAND, str(path)]
    stack.callback(fork_server.start("coordctl", arguments, cluster.environment).kill)
    return pipe


def wait_for_each(pipes: dict[int, str], event: int) -> None:
    """Wait until the poll event has occurred on each pipe."""
    waiting = select.poll()
    for pipe in pipes:
        waiting.register(pipe, event)
    left = len(pipes)
    while left:
        for pipe, _ in waiting.poll():
            waiting.unregister(pipe)
            left -= 1


def last_timestamp(pipe: int) -> float:
    """Return the last time at which the exited command was alive."""
    output = b""
    while part := os.read(pipe, 1 << 16):
        output += part
    return float(output.split(b"\n")[-2])


def record_releases(cluster: Cluster, names: set[str], freed: dict[str, float]) -> None:
    """Record when each lock is first seen free. The requests bypass the partitioned links."""
    with ExitStack() as stack:
        connections = [
            stack.enter_context(DirectConnection(server, f"127.0.0.1:{server.ports[1]}")) for server in cluster.servers
        ]
        while len(freed) < len(names):
            replies = [connection.ask(Read(ListLocks())) for connection in connections]
            now = clock()
            for reply in replies:
                if isinstance(reply, ReadResult) and isinstance(reply.value, Locks):
                    held = {lock.name for lock in reply.value.locks if lock.holder}
                    freed.update(dict.fromkeys(names - held - freed.keys(), now))
            time.sleep(0.02)


def safety_margins(cluster: Cluster, directory: Path, names: list[str]) -> list[float]:
    """Return the seconds between each command's exit and the release of its lock.

    The result is empty if a lock was lost before the partition, as on a stalled machine.
    """
    links = [server.links[0] for server in cluster.servers]
    freed: dict[str, float] = {}
    with ExitStack() as stack:
        pipes = {start_holder(cluster, directory, name, stack): name for name in names}
        wait_for_each(pipes, select.POLLIN)
        watching = threading.Thread(target=record_releases, args=(cluster, set(names), freed))
        watching.start()
        time.sleep(random.uniform(0, TTL / 3))  # a random time after the last renewal
        cut_at = clock()
        cluster.links.cut(links, cut=True)
        wait_for_each(pipes, 0)  # poll always reports a hangup
        ended = {name: last_timestamp(pipe) for pipe, name in pipes.items()}
        watching.join()
    cluster.links.cut(links, cut=False)
    if min(freed.values()) <= cut_at:
        return []
    return [freed[name] - ended[name] for name in names]


@pytest.mark.timeout(300 + 10 * HOLDERS)
def test_partitioned_command_exits_before_its_lock_is_released(tmp_path: Path) -> None:
    numbers = itertools.count()
    margins: list[float] = []
    with Cluster(3) as cluster:
        while len(margins) < HOLDERS:
            count = min(AT_ONCE, HOLDERS - len(margins))
            margins += safety_margins(
                cluster, tmp_path, [f"job-{number}" for number in itertools.islice(numbers, count)]
            )
            print(f"{len(margins)} commands ended at least {min(margins):.2f} s before others could have their locks")
    assert min(margins) > 0
