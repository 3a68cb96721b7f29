"""Tests point-in-time restore of a cluster whose leader dies under load.

COORDD_BACKUP_SECONDS sets the duration of the load (default 3).
"""

import io
import itertools
import os
import subprocess
import threading
import time
from contextlib import closing, suppress
from pathlib import Path

import pytest

from coordd.backups.archive_file import read
from coordd.backups.log_file import log_of
from coordd.backups.point_in_time import Moment, state_at
from coordd.client import Client
from coordd.errors import CoorddError
from coordd.processes.children import program
from coordd.state.backups.loading import load
from coordd.state.machine import Machine
from tests.support.agents import run_coordctl
from tests.support.cluster import ServerCluster, get_value, put
from tests.support.moments import time_between_writes
from tests.support.waiting import TIMEOUT_S, wait_for

SECONDS = float(os.environ.get("COORDD_BACKUP_SECONDS", "3"))
APART_S = 2.5
"""Twice the largest clock error that a stalled server can fail to detect (`ClockSteps`)."""


def backups(directory: Path) -> list[Path]:
    return sorted(directory.glob("state-*.snap"))


def keep_writing(cluster: ServerCluster, name: str, written: list[int], ended: threading.Event) -> None:
    with cluster.client(timeout=5) as client:
        for number in itertools.takewhile(lambda _: not ended.is_set(), itertools.count()):
            with suppress(CoorddError):  # includes the loss of the lock
                written.append(client.kv_put(f"{name}/{number % 200}", b"%d" % number).index)
                if number % 20 == 0:
                    with client.lock(f"lock-{name}", wait=5):
                        client.kv_put(f"{name}/held", b"%d" % number)


def wait_for_writes(written: list[int]) -> None:
    enough, until = len(written) + 50, time.monotonic() + SECONDS / 2
    wait_for(lambda: len(written) > enough and time.monotonic() > until, "writes", timeout_s=SECONDS + TIMEOUT_S)


def write_two_marks(client: Client) -> str:
    """Write the key `mark` twice, and return a time that is safely between the writes."""
    put(client, "mark", b"first")
    between = time_between_writes(APART_S / 2)
    put(client, "mark", b"second")
    return between


@pytest.mark.promised
def test_point_in_time_restore_is_exact_after_a_leader_dies_under_load(cluster: ServerCluster, tmp_path: Path) -> None:
    directory, ended = tmp_path / "backups", threading.Event()
    directory.mkdir()
    written = list[int]()
    writers = [threading.Thread(target=keep_writing, args=(cluster, name, written, ended)) for name in ("a", "b")]
    with subprocess.Popen(
        [*program("coordctl"), "backup", "follow", str(directory)], env=cluster.environment
    ) as follower:
        try:
            wait_for(lambda: len(backups(directory)) == 1, "the first backup")
            for writer in writers:
                writer.start()
            wait_for_writes(written)
            victim = cluster.leader()
            victim.kill()
            with cluster.client() as client:
                between = write_two_marks(client)
            victim.start()
            wait_for_writes(written)
            run_coordctl(cluster, "backup", "save", "--keep", "9", str(directory))
            wait_for(lambda: log_of(backups(directory)[-1]).exists(), "a log beside the second backup")
        finally:
            ended.set()
            for writer in writers:
                writer.join()
            follower.kill()
    first, last = backups(directory)
    base, expected = (read(io.BytesIO(file.read_bytes()), io.BytesIO()) for file in (first, last))
    (work := tmp_path / "work").mkdir()
    replayed = state_at(Moment(index=expected.meta.index), first, base, work, io.BytesIO())
    assert list(replayed.chunks()) == list(expected.chunks())
    with (
        closing(Machine.open(str(work / "state.db"))) as rolled,
        closing(load(tmp_path / "saved.db", expected.chunks(others=True))) as saved,
    ):
        assert rolled.digests == saved.digests
    run_coordctl(cluster, "backup", "restore", str(directory), "--at", between)
    with cluster.client() as client:
        assert get_value(client, "mark") == b"first"
    cluster.converged()
