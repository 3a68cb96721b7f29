"""Backups of a cluster that is written to while its leader dies, and the log beside them, give the exact state of a moment.

COORDD_BACKUP_SECONDS: for how long it is written to, 3 by default.
"""

import io
import itertools
import os
import subprocess
import threading
import time
from contextlib import closing, suppress
from datetime import UTC, datetime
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
from tests.e2e.agents import coordctl
from tests.e2e.cluster import FOR_NOW, ServerCluster
from tests.support.waiting import TIMEOUT_S, wait_for

SECONDS = float(os.environ.get("COORDD_BACKUP_SECONDS", "3"))
APART_SECONDS = 2.5
"""Twice what a server that stands still between two looks at its clocks can be wrong by unnoticed (`ClockSteps`)."""


def backups(directory: Path) -> list[Path]:
    return sorted(directory.glob("state-*.snap"))


def keep_writing(cluster: ServerCluster, name: str, written: list[int], ended: threading.Event) -> None:
    """Keys and a lock, by a registered client."""
    with cluster.client(timeout=5) as client:
        for number in itertools.takewhile(lambda _: not ended.is_set(), itertools.count()):
            with suppress(CoorddError):  # a lock may be lost, too
                written.append(client.kv_put(f"{name}/{number % 200}", b"%d" % number).index)
                if number % 20 == 0:
                    with client.lock(f"lock-{name}", wait=5):
                        client.kv_put(f"{name}/held", b"%d" % number)


def go_on_writing(written: list[int]) -> None:
    enough, until = len(written) + 50, time.monotonic() + SECONDS / 2
    wait_for(lambda: len(written) > enough and time.monotonic() > until, "writes", timeout_s=SECONDS + TIMEOUT_S)


def mark_two(client: Client) -> str:
    """The time between two writes. They are as far apart as times are exact."""
    put(client, b"first")
    time.sleep(APART_SECONDS / 2)
    between = datetime.now(UTC).isoformat()
    time.sleep(APART_SECONDS / 2)
    put(client, b"second")
    return between


def put(client: Client, value: bytes) -> None:
    def done() -> bool:
        with suppress(*FOR_NOW):
            client.kv_put("mark", value)
            return True
        return False

    wait_for(done, "a write")


def ask(cluster: ServerCluster, *arguments: str) -> None:
    done = coordctl(cluster, *arguments)
    assert done.returncode == 0, done.stderr


@pytest.mark.promised
def test_the_state_of_a_moment_under_load_while_a_leader_dies(cluster: ServerCluster, tmp_path: Path) -> None:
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
            go_on_writing(written)
            victim = cluster.leader()
            victim.kill()
            with cluster.client() as client:
                between = mark_two(client)
            victim.start()
            go_on_writing(written)
            ask(cluster, "backup", "save", "--keep", "9", str(directory))
            wait_for(lambda: log_of(backups(directory)[-1]).exists(), "a log beside the second backup")
        finally:
            ended.set()
            for writer in writers:
                writer.join()
            follower.kill()
    first, last = backups(directory)
    begun, expected = (read(io.BytesIO(one.read_bytes()), io.BytesIO()) for one in (first, last))
    (work := tmp_path / "work").mkdir()
    found = state_at(Moment(index=expected.meta.index), first, begun, work, io.BytesIO())
    assert list(found.chunks()) == list(expected.chunks())
    with (
        closing(Machine.open(str(work / "state.db"))) as rolled,
        closing(load(tmp_path / "saved.db", expected.chunks(others=True))) as saved,
    ):
        assert rolled.digests == saved.digests
    ask(cluster, "backup", "restore", str(directory), "--at", between)
    with cluster.client() as client:
        mark = client.kv_get("mark")
    assert mark is not None
    assert mark.value == b"first"
    cluster.converged()
