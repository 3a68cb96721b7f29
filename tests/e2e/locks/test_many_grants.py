"""Tests locks of all kinds under pauses, partitions, kills, forced releases and jumps of wall clocks.

COORDD_GRANTS=5000 makes a longer run.
"""

import mmap
import os
import random
import signal
import socket
import struct
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from coordd.client.settings import clock
from coordd.errors import CoorddError
from coordd.messages.lock import ForceLockRelease
from coordd.testing import Cluster
from coordd.testing.links import Link
from tests.e2e.locks import history
from tests.e2e.locks.contender import NAMES, TASKS, TTL
from tests.e2e.locks.history import Claim, Write
from tests.support import fork_server
from tests.support.agents import AgentProcess
from tests.support.waiting import TIMEOUT_S, wait_for

GRANTS = int(os.environ.get("COORDD_GRANTS", "300"))
PROGRAMS = 6
ROOT = str(Path(__file__).parents[3])
CLOCKS = 8
JUMPING = f"""
import mmap, os, struct, time
shifts = mmap.mmap(os.open(os.environ["COORDD_CLOCKS"], os.O_RDWR), {8 * CLOCKS})
right = time.time
time.time = lambda: right() + struct.unpack_from("d", shifts, os.getpid() % {CLOCKS} * 8)[0]
"""
"""A `sitecustomize` module that gives each process one of the shifted clocks."""


class Contender:
    """A restartable `contender` process. If `link` is given, it is the process's only path to the cluster."""

    def __init__(self, history_file: Path, environment: dict[str, str], link: Link | None = None) -> None:
        self.history_file, self.link = history_file, link
        self._environment = environment
        self._starts = 0
        history_file.touch()
        self.start()

    def start(self) -> None:
        self._starts += 1
        self.name = f"{self.history_file.name}-{self._starts}"
        code = f"import sys; sys.path.append({ROOT!r}); from tests.e2e.locks import contender"
        run = f"contender.run({str(self.history_file)!r}, {self.name!r})"
        self.process = fork_server.start("coordctl", [], self._environment, first=f"{code}; {run}")

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


class Nemesis:
    """Injects faults into one server and several contenders at a time, and heals each after a random delay."""

    def __init__(self, cluster: Cluster, programs: list[Contender], clocks: mmap.mmap, rng: random.Random) -> None:
        self._cluster, self._programs, self._clocks, self._rng = cluster, programs, clocks, rng
        self._client = cluster.client(timeout=2)
        self._heals: dict[object, tuple[float, Callable[[], None]]] = {}
        self.counts: Counter[str] = Counter()

    def inject(self) -> None:
        self._heal_due(time.monotonic())
        act = self._rng.choice(
            [self._disrupt_server, self._disrupt_contender, self._disrupt_contender, self._set_clock, self._force]
        )
        act()
        time.sleep(self._rng.uniform(0, 2))

    def heal_all(self) -> None:
        self._heal_due(float("inf"))
        self._client.close()
        self._cluster.heal()

    def _heal_due(self, now: float) -> None:
        for victim, (due, undo) in list(self._heals.items()):
            if due <= now:
                del self._heals[victim]
                undo()

    def _schedule_heal(self, victim: object, fault: str, undo: Callable[[], None], seconds: float) -> None:
        self.counts[fault] += 1
        self._heals[victim] = time.monotonic() + self._rng.uniform(0, seconds), undo

    def _disrupt_server(self) -> None:
        """Disrupt the leader or a random server, with equal probability."""
        if "server" in self._heals:
            return
        server = self._cluster.leader() if self._rng.random() < 0.5 else self._rng.choice(self._cluster.servers)
        fault = self._rng.choice(["kill", "pause", "pause", "partition", "partition"])
        getattr(server, fault)()
        self._schedule_heal("server", f"servers: {fault}", server.heal, TTL)

    def _disrupt_contender(self) -> None:
        program = self._rng.choice(self._programs)
        if program in self._heals:
            return
        fault = self._rng.choice(["kill", "pause", "cut"])
        if fault == "kill":
            program.kill()
            self._schedule_heal(program, "programs: kill", program.start, 1.0)
        elif fault == "cut" and program.link is not None:
            link, links = program.link, self._cluster.links
            links.cut([link], cut=True)
            self._schedule_heal(program, "programs: cut", lambda: links.cut([link], cut=False), 2 * TTL)
        else:
            program.process.send_signal(signal.SIGSTOP)
            self._schedule_heal(
                program, "programs: pause", lambda: program.process.send_signal(signal.SIGCONT), 2 * TTL
            )

    def _set_clock(self) -> None:
        shift = self._rng.choice([-3e8, -3600.0, -5.0, 0.0, 5.0, 3600.0, 3e8])
        struct.pack_into("d", self._clocks, 8 * self._rng.randrange(CLOCKS), shift)
        self.counts["clocks: jump"] += 1

    def _force(self) -> None:
        with suppress(CoorddError):
            self._client.write(ForceLockRelease(self._rng.choice([*NAMES, "counted", "elected"]), "drill"))
            self.counts["locks: released by force"] += 1


@pytest.fixture
def clocks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[mmap.mmap]:
    """Yield the offsets, in seconds, of the wall clocks of all processes that start from now on."""
    file, code = tmp_path / "clocks", tmp_path / "code"
    file.write_bytes(bytes(8 * CLOCKS))
    code.mkdir()
    (code / "sitecustomize.py").write_text(JUMPING)
    monkeypatch.setenv("COORDD_CLOCKS", str(file))
    monkeypatch.setenv("PYTHONPATH", str(code))
    with file.open("r+b") as opened, mmap.mmap(opened.fileno(), 8 * CLOCKS) as shifts:
        yield shifts
        shifts[:] = bytes(8 * CLOCKS)  # the fork server may inherit them, and outlives this test


def start_contenders(cluster: Cluster, agent: AgentProcess, directory: Path) -> list[Contender]:
    """Start the contenders, half of them behind an agent."""
    contenders = []
    for number in range(PROGRAMS):
        environment, link = cluster.environment, None
        if number % 2:
            path = directory / f"way-{number}"
            listening = socket.socket(socket.AF_UNIX)
            listening.bind(str(path))
            link = cluster.links.add(listening, agent.directory / "agent.sock")
            environment = {**environment, "COORD_SERVERS": "", "COORD_AGENT": f"ipc://{path}"}
        contenders.append(Contender(directory / f"p{number}", environment, link))
    return contenders


@pytest.mark.timeout(300 + GRANTS)
def test_exclusive_holders_never_overlap(tmp_path: Path, clocks: mmap.mmap) -> None:
    seed = random.getrandbits(32)
    with Cluster(3) as cluster, ExitStack() as stack:
        agent = AgentProcess(cluster, "a")
        stack.callback(agent.kill)
        agent.start()
        programs = start_contenders(cluster, agent, tmp_path)
        for program in programs:
            stack.callback(program.kill)
        history_files = [program.history_file for program in programs]

        def grants() -> list[Claim]:
            return history.read(history_files)[0]

        wait_for(grants, "a grant")
        nemesis = Nemesis(cluster, programs, clocks, random.Random(seed))
        while len(grants()) < GRANTS:
            nemesis.inject()
        nemesis.heal_all()
        healed_at = clock()

        def served() -> bool:
            tasks = {claim.id.rsplit(".", 2)[0] for claim in grants() if claim.since > healed_at}
            return all(f"{program.name}.{task}" in tasks for program in programs for task in range(TASKS))

        wait_for(served, "a grant for each waiter", timeout_s=2 * TIMEOUT_S)
    claims, writes = history.read(history_files)
    print(f"{len(claims)} grants, {len(writes)} writes under them; {dict(nemesis.counts)}")
    longest = max(claims, key=lambda claim: claim.since - claim.requested_at)
    unbroken = max(claim.since - claim.queued_at for claim in claims if "/again/" not in claim.id)
    print(
        f"longest wait {longest.since - longest.requested_at:.1f} s, queued {longest.since - longest.queued_at:.1f} s"
    )
    print(f"longest wait without a break {unbroken:.1f} s")
    assert not history.violations(claims, writes)


def claim(id: str, since: float, until: float, token: int, **overrides: object) -> Claim:
    fields = {"shared": False, "limit": 0, "requested_at": since - 0.5} | overrides
    return Claim(id, "a", token, since=since, until=until, **fields)


@pytest.mark.parametrize(
    ("claims", "writes"),
    [
        ([claim("x/", 1, 3, 10), claim("y/", 2, 4, 11)], []),
        ([claim("x/", 1, 3, 10, shared=True), claim("y/", 2, 4, 11)], []),
        ([claim(f"{n}/", 1 + n / 10, 4, 10 + n, limit=2) for n in range(3)], []),
        ([claim("x/", 1, 2, 11), claim("y/", 3, 4, 10)], []),
        ([claim("x/", 1, 2, 11, shared=True), claim("y/", 3, 4, 10, shared=True)], []),
        ([claim("x/", 1, 2, 10), claim("y/", 3, 4, 12)], [Write("x/", 13, False)]),
        ([claim("x/", 1, 2, 10)], [Write("x/", 11, True)]),
        ([claim("y/", 1, 2, 10, first_index=9), claim("x/", 3, 4, 12, queued=8)], []),
        ([claim("y/", 1, 2, 10, first_index=9, limit=2), claim("x/", 3, 4, 12, queued=8, limit=2)], []),
    ],
)
def test_checker_detects_each_violation(claims: list[Claim], writes: list[Write]) -> None:
    assert history.violations(claims, writes)


def test_checker_accepts_valid_histories() -> None:
    claims = [
        claim("x/", 1, 3, 10, shared=True),
        claim("y/", 2, 4, 12, shared=True),
        claim("z/", 4, 5, 14),
        claim("z/again/", 5, 6, 14, shared=True),
        claim("v/", 5.5, 6, 16, shared=True),
        claim("early/", 7, 8, 18, shared=True, first_index=17, queued=17),
        claim("late/", 7, 8, 19, shared=True, first_index=16, queued=16),
        claim("early/alone/", 9, 10, 21, first_index=17, queued=20),
        claim("w/", 10, 11, 22, first_index=19, queued=19),
        claim("learned of it too late/", 10.5, 10.5, 20, first_index=19, queued=19),
    ]
    writes = [Write("x/", 13, False), Write("y/", 13, False), Write("z/", 15, False), Write("z/again/", 18, False)]
    assert not history.violations(claims, writes)
