"""Programs of a release and of this version share a lock, a semaphore, shards, a queue, a job and a rate limit."""

import json
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest

from coordd.client import RateLimit, WorkQueue
from coordd.errors import TimedOutError
from coordd.testing import Cluster
from tests.support.released import unpack
from tests.support.waiting import TIMEOUT_S, wait_for

SHARDS, JOBS, ROUNDS = 12, 60, 15
PROGRAM = f"""
import os, sys, time
from contextlib import suppress
import coordd
from coordd.client import Barrier, Shards, WorkQueue, connect
from coordd.errors import NoJobError

journal, me, source = os.open(sys.argv[1], os.O_WRONLY | os.O_APPEND), sys.argv[2], sys.argv[3]
assert coordd.__file__.startswith(source), coordd.__file__

def note(event, subject):
    os.write(journal, f"{{event}} {{subject}} {{me}}\\n".encode())

def work(subject):
    note("begin", subject)
    time.sleep(0.02)
    note("end", subject)

with connect(timeout={TIMEOUT_S}) as client:
    barrier, queue = Barrier(client, "start", 4), WorkQueue(client, "mails", ttl=3600)
    for name, limit in (("lock", 1), ("semaphore", 2)):
        barrier.arrive()
        for _ in range({ROUNDS}):
            with client.lock(name, limit=limit, ttl=3600):
                work(name)
    first = queue.take()
    barrier.arrive()
    with first:
        work(first.value.decode())
    with suppress(NoJobError):
        while True:
            with queue.take(wait=0) as job:
                work(job.value.decode())
    input()
    with Shards(client, "index", {SHARDS}, ttl=3600) as shards:
        for change in shards.changes():
            for shard in change.leaving:
                time.sleep(0.02)
                note("end", f"shard-{{shard}}")
            for shard in change.gained:
                note("begin", f"shard-{{shard}}")
"""
RATE_PROGRAM = f"""
import sys
import coordd
from coordd.client import RateLimit, connect

assert coordd.__file__.startswith(sys.argv[1]), coordd.__file__
with connect(timeout={TIMEOUT_S}) as client, RateLimit(client, "api", 0.001, ttl=3600) as limit:
    for _ in sys.stdin:
        print(limit.members, limit.error, flush=True)
"""
JOB_PROGRAM = f"""
import os, sys, threading, time
import coordd.client

journal, me, source = os.open(sys.argv[1], os.O_WRONLY | os.O_APPEND), sys.argv[2], sys.argv[3]
assert coordd.__file__.startswith(source), coordd.__file__

def work(lock):
    os.write(journal, f"begin report {{me}}\\n".encode())
    time.sleep(1.1)  # so that the next process in the queue gets the next period
    os.write(journal, f"end report {{me}}\\n".encode())

client = coordd.client.connect(timeout={TIMEOUT_S})
if me == "job":
    with coordd.client.PeriodicJob(client, "report", 1, work, ttl=3600):
        threading.Event().wait()
coordd.client.run_every(client, "report", 1, work, ttl=3600)
"""

pytestmark = pytest.mark.needs("history")


def replay(journal: Path) -> tuple[Counter[str], Counter[str]]:
    """Check the number of holders after each event. Return how often each subject was begun, and how
    many subjects each program holds at the end."""
    begun, holders, held = Counter[str](), Counter[str](), Counter[str]()
    for line in journal.read_text().rpartition("\n")[0].splitlines():
        event, subject, program = line.split()
        step = 1 if event == "begin" else -1
        begun[subject] += step > 0
        holders[subject] += step
        held[program] += step
        assert 0 <= holders[subject] <= (2 if subject == "semaphore" else 1), line
    return begun, +held


def test_programs_of_both_versions_exclude_each_other(tmp_path: Path) -> None:
    (old := tmp_path / "old").mkdir()
    (journal := tmp_path / "journal").touch()
    versions = {"old": ({"PYTHONPATH": unpack(old)}, str(old)), "new": ({}, "")}
    with (
        Cluster(1) as cluster,
        cluster.agent() as agent,
        cluster.client(timeout=TIMEOUT_S) as client,
        ExitStack() as stack,
    ):
        for number in range(JOBS):
            WorkQueue(client, "mails").put(f"job-{number}")
        programs = {}
        for link, address in (("socket", {"COORD_AGENT": str(agent.socket)}), ("http", {"COORD_HTTP": agent.http})):
            for version, (path, source) in versions.items():
                name = f"{version}-{link}"
                programs[name] = stack.enter_context(
                    subprocess.Popen(
                        [sys.executable, "-c", PROGRAM, str(journal), name, source],
                        env=cluster.environment | {"COORD_SERVERS": ""} | address | path,
                        cwd=tmp_path,
                        stdin=subprocess.PIPE,
                        bufsize=0,
                    )
                )
                stack.callback(programs[name].kill)
        wait_for(lambda: not client.kv_keys("mails/"), "all jobs to be done")

        shares: dict[str, int] = {}
        for name, program in programs.items():
            assert program.stdin is not None
            program.stdin.write(b"\n")
            shares = dict.fromkeys([*shares, name], SHARDS // (len(shares) + 1))
            wait_for(lambda shares=shares: replay(journal)[1] == shares, f"{name} to get its part of the shards")
    begun = replay(journal)[0]
    assert (begun["lock"], begun["semaphore"]) == (4 * ROUNDS, 4 * ROUNDS)
    assert [begun[f"job-{number}"] for number in range(JOBS)] == [1] * JOBS


def test_programs_of_both_versions_share_a_rate_limit(tmp_path: Path) -> None:
    def old_state() -> str:
        assert old.stdout is not None
        print(file=old.stdin, flush=True)
        return str(old.stdout.readline().strip())

    with Cluster(1) as cluster, cluster.client(timeout=TIMEOUT_S) as client:
        with subprocess.Popen(
            [sys.executable, "-c", RATE_PROGRAM, str(tmp_path)],
            env=cluster.environment | {"PYTHONPATH": unpack(tmp_path)},
            cwd=cluster.directory,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as old:
            assert old_state() == "1 None"
            with RateLimit(client, "api", 0.001, ttl=3600) as limit:
                assert limit.members == 2
                limit.wait(timeout=0)
                wait_for(lambda: old_state() == "2 None", "the old program to halve its rate")
            wait_for(lambda: old_state() == "1 None", "the old program to get the whole rate")
        with RateLimit(client, "api", 0.001, ttl=3600) as limit, pytest.raises(TimedOutError):
            limit.wait(timeout=0)


def test_periodic_job_of_both_versions_neither_overlaps_nor_repeats(tmp_path: Path) -> None:
    (old := tmp_path / "old").mkdir()
    (journal := tmp_path / "journal").touch()
    versions = {"old": ({"PYTHONPATH": unpack(old)}, str(old)), "every": ({}, ""), "job": ({}, "")}
    with Cluster(1) as cluster, cluster.client(timeout=TIMEOUT_S) as client, ExitStack() as stack:
        for name, (path, source) in versions.items():
            command = [sys.executable, "-c", JOB_PROGRAM, str(journal), name, source]
            program = stack.enter_context(subprocess.Popen(command, env=cluster.environment | path, cwd=tmp_path))
            stack.callback(program.kill)
        wait_for(lambda: all(journal.read_text().count(f"end report {name}") > 1 for name in versions), "two runs each")
        with client.lock("report", ttl=3600):
            assert replay(journal)[0]["report"] == len(json.loads(client.kv_get("report/.done/turns").value))
