"""Runs the recipes of docs/recipes.md in several processes, of which some are killed or paused."""

import json
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from coordd.messages.lock import ForceLockRelease
from coordd.messages.query import ListLocks, Locks
from coordd.testing import Cluster
from tests.e2e.clients.programs import PROGRAM, with_long_timeouts
from tests.support.waiting import TIMEOUT_S, wait_for

PAGES = [Path(__file__).parents[3] / "docs" / name for name in ("recipes.md", "reference/recipes.md")]
SHORT_TTL = 12
"""The TTL in tests that wait for the session of a killed or paused process to expire."""

Start = Callable[..., "RecipeProcess"]


class RecipeProcess:
    """A process that runs one recipe. Its one-second sleep for work lasts until `end_work` is called.
    With `hangs_after`, it stops making progress after that statement."""

    def __init__(
        self,
        heading: str,
        directory: Path,
        environment: dict[str, str],
        *arguments: str,
        number: int = 0,
        ttl: int = 3600,
        hangs_after: str = "",
    ) -> None:
        recipes = "".join(page.read_text(encoding="utf-8") for page in PAGES)
        section = recipes.partition(f"\n## {heading}")[2].partition("\n## ")[0]
        program = with_long_timeouts(PROGRAM.findall(section)[number], ttl=ttl)
        program = re.sub(r"time\.sleep\(1\)(?=  #)", "input()", program)
        if hangs_after:
            program = program.replace(hangs_after, f"{hangs_after}; print('hanging'); input()")
        self._output = directory / f"output-{time.monotonic_ns()}"
        with self._output.open("wb") as file:
            command = [sys.executable, "-u", "-c", program, *arguments]
            self.process = subprocess.Popen(
                command, env=environment, stdin=subprocess.PIPE, stdout=file, stderr=subprocess.STDOUT
            )

    @property
    def lines(self) -> list[str]:
        """The complete lines of output so far."""
        return self._output.read_text(encoding="utf-8").rpartition("\n")[0].splitlines()

    def end_work(self) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(b"\n")
        self.process.stdin.flush()

    def ended(self) -> list[str]:
        """Wait for a successful exit, and return the output."""
        assert self.process.wait(TIMEOUT_S) == 0, self.lines
        return self.lines


@pytest.fixture
def start(coordd_server: Cluster, tmp_path: Path) -> Iterator[Start]:
    hosts: list[RecipeProcess] = []

    def begin(heading: str, *arguments: str, ttl: int = 3600, hangs_after: str = "") -> RecipeProcess:
        hosts.append(
            RecipeProcess(heading, tmp_path, coordd_server.environment, *arguments, ttl=ttl, hangs_after=hangs_after)
        )
        return hosts[-1]

    yield begin
    for host in hosts:
        host.process.kill()
        host.process.communicate()


@pytest.mark.parametrize("number", [0, 1], ids=["threads", "asyncio"])
def test_elected_worker_campaigns_again_and_resigns(coordd_server: Cluster, tmp_path: Path, number: int) -> None:
    """The TTL is longer than the test, so only a resignation lets the next worker lead."""

    def terms(worker: RecipeProcess) -> list[int]:
        return [int(line.split()[1]) for line in worker.lines if line.startswith("leading")]

    def waiters() -> int:
        locks = client.read(ListLocks("scheduler")).value
        assert isinstance(locks, Locks)
        return sum(len(lock.waiters) for lock in locks.locks)

    def start_worker() -> RecipeProcess:
        environment = coordd_server.environment | {"COORD_SERVERS": "", "COORD_HTTP": agent.http}
        worker = RecipeProcess("Leader-elected worker", tmp_path, environment, number=number)
        stack.callback(worker.process.communicate)
        stack.callback(worker.process.kill)
        return worker

    with (
        coordd_server.agent(f"worker{number}") as agent,
        coordd_server.client(timeout=TIMEOUT_S) as client,
        ExitStack() as stack,
    ):
        agent.stop()
        first = start_worker()
        wait_for(lambda: any("no agent can be reached" in line for line in first.lines), "a failed campaign")
        agent.start()
        wait_for(lambda: terms(first), "the first leader")
        second = start_worker()
        wait_for(lambda: waiters() == 1, "the second candidate")

        client.write(ForceLockRelease("scheduler", "a test"))
        wait_for(lambda: terms(second) and waiters() == 1, "the former leader to campaign again")
        second.process.terminate()
        second.ended()
        wait_for(lambda: len(terms(first)) == 2, "the first worker to lead again")
        assert terms(first)[0] < terms(second)[0] < terms(first)[1]

        third = start_worker()
        wait_for(lambda: waiters() == 1, "the third candidate")
        for worker in (third, first):
            worker.process.terminate()
            assert "Traceback" not in "".join(worker.ended())
        assert (waiters(), client.leader("scheduler")) == (0, None)


def test_periodic_job_runs_in_one_of_its_processes(start: Start, coordd_server: Cluster) -> None:
    hosts = [start("Periodic job") for _ in range(2)]
    with coordd_server.client(timeout=TIMEOUT_S) as client:

        def is_recorded() -> bool:
            turns = client.kv_get("report/.done/turns")
            return turns is not None and len(json.loads(turns.value)) == sum(len(host.lines) for host in hosts)

        wait_for(is_recorded, "one run for each recorded period")
        assert client.kv_get("report/last")
    assert [host.process.poll() for host in hosts] == [None, None]
    for host in (host for host in hosts if host.lines):  # the other may not have its signal handler yet
        host.process.terminate()
        assert all(line.startswith("reporting") for line in host.ended())


def test_run_once_job_completes_once_although_its_host_dies(start: Start) -> None:
    hosts = [start("Run a job once", ttl=SHORT_TTL) for _ in range(3)]
    wait_for(lambda: any("working" in host.lines for host in hosts), "one working")
    worker = next(host for host in hosts if "working" in host.lines)
    worker.process.kill()
    hosts.remove(worker)
    for host in hosts:
        host.end_work()
    assert sorted(host.ended() for host in hosts) == [["another host has done it"], ["working", "finished"]]


def test_all_jobs_of_a_queue_are_done(start: Start, coordd_server: Cluster) -> None:
    workers = [start("Work queue") for _ in range(3)]
    done = [line for worker in workers for line in worker.ended()]
    assert sorted(done) == ["nothing left"] * 3 + ["sending to Ann"] * 3
    with coordd_server.client(timeout=TIMEOUT_S) as client:
        assert client.kv_keys("mails/") == ()


def test_barrier_opens_when_all_have_arrived(start: Start) -> None:
    first = [start("Barrier", name) for name in ("a", "b")]
    wait_for(lambda: all(host.lines for host in first), "two having begun")
    assert [host.lines for host in first] == [["load"], ["load"]]
    last = start("Barrier", "c")
    assert [host.ended() for host in (*first, last)] == [["load", "check"]] * 3


@pytest.mark.parametrize(
    ("recipe", "work"),
    [(("Training job", "v7"), "..."), (("Barrier",), 'print("check")')],
    ids=["training", "barrier"],
)
def test_restarted_party_does_not_open_the_barrier_of_its_unfinished_step(
    start: Start, coordd_server: Cluster, recipe: tuple[str, ...], work: str
) -> None:
    def waiting() -> list[str]:
        barriers = [json.loads(pair.value) for pair in client.kv_list("") if b"arrived" in pair.value]
        return sorted(party for barrier in barriers for party in barrier["arrived"])

    for name in "ab":
        start(*recipe, name)
    killed = start(*recipe, "c", hangs_after=work)
    with coordd_server.client(timeout=TIMEOUT_S) as client:
        wait_for(lambda: "hanging" in killed.lines and waiting() == ["a", "b"], "the others to finish the step")
        killed.process.kill()
        start(*recipe, "c", hangs_after=work)
        wait_for(lambda: waiting() != ["a", "b"], "the restarted party to arrive")
        assert waiting() == ["a", "b", "c"]


def owned(host: RecipeProcess) -> dict[int, int]:
    """Return the generation of each shard that the process owns."""
    generations = {}
    for line in host.lines:
        word, shard, *generation = line.split()
        if word == "begin":
            generations[int(shard)] = int(generation[0])
        else:
            del generations[int(shard)]
    return generations


def is_balanced(hosts: list[RecipeProcess]) -> bool:
    """Return whether all shards are owned, in equal parts."""
    sizes = [len(owned(host)) for host in hosts]
    return sum(sizes) == 12 and max(sizes) == 12 // len(hosts)


@pytest.mark.extended
def test_shards_are_rebalanced_when_members_join_die_or_stall(start: Start) -> None:
    hosts = [start("Shard assignment", ttl=SHORT_TTL)]
    wait_for(lambda: is_balanced(hosts), "one owner of all")
    before = owned(hosts[0])
    hosts += [start("Shard assignment", ttl=SHORT_TTL), start("Shard assignment", ttl=SHORT_TTL)]
    wait_for(lambda: is_balanced(hosts), "three owners")
    assert all(generation > before[shard] for host in hosts[1:] for shard, generation in owned(host).items())
    hosts.pop().process.kill()
    wait_for(lambda: is_balanced(hosts), "the rest having all")
    stopped = hosts.pop()
    lost = owned(stopped)
    stopped.process.send_signal(signal.SIGSTOP)
    wait_for(lambda: is_balanced(hosts), "one having all")
    assert all(owned(hosts[0])[shard] > generation for shard, generation in lost.items())


@pytest.mark.extended
def test_training_job_publishes_once_although_its_coordinator_stalls(start: Start, coordd_server: Cluster) -> None:
    workers = {name: start("Training job", "v7", name, ttl=SHORT_TTL) for name in "abc"}
    wait_for(lambda: any("coordinating" in host.lines for host in workers.values()), "a coordinator")
    stalled = workers.pop(next(name for name, host in workers.items() if "coordinating" in host.lines))
    stalled.process.send_signal(signal.SIGSTOP)
    wait_for(lambda: any("coordinating" in host.lines for host in workers.values()), "its successor")
    with coordd_server.client(timeout=TIMEOUT_S) as client:
        assert client.kv_list("model/") == ()
        for host in workers.values():
            host.end_work()
        outputs = sorted(host.ended()[1:] for host in workers.values())
        assert outputs == [["coordinating", "published v7"], ["published v7"]]
        files, version = client.kv_list("model/")
        assert json.loads(files.value or b"") == [f"s3://models/v7/{name}.pt" for name in "abc"]
        assert (version.value, version.modify_index) == (b"v7", files.modify_index)

        stalled.end_work()
        stalled.process.send_signal(signal.SIGCONT)
        assert stalled.process.wait(TIMEOUT_S) == 1
        assert "LockLostError" in stalled.lines[-1]
        assert client.kv_list("model/") == (files, version)
    assert sorted(host.lines[0] for host in (stalled, *workers.values())) == ["rank 0", "rank 1", "rank 2"]
