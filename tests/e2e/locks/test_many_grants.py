"""Locks of all kinds under programs and leaders that are stopped, cut off and killed, operators that release locks, and wall clocks
that jump. COORDD_GRANTS=5000 makes it a longer run.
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
from tests.e2e.agents import AgentProcess
from tests.e2e.locks import lock_diary
from tests.e2e.locks.contender import HANDS, NAMES, TTL
from tests.e2e.locks.lock_diary import Claim, Write
from tests.support import fork_server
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
"""Python runs `sitecustomize` before a program: each process has one of the clocks."""


class Program:
    """One `contender` after the other. `link`: its only way to the cluster."""

    def __init__(self, diary: Path, environment: dict[str, str], link: Link | None = None) -> None:
        self.diary, self.link = diary, link
        self._environment = environment
        self._lives = 0
        diary.touch()
        self.start()

    def start(self) -> None:
        self._lives += 1
        self.name = f"{self.diary.name}-{self._lives}"
        code = f"import sys; sys.path.append({ROOT!r}); from tests.e2e.locks import contender"
        run = f"contender.run({str(self.diary)!r}, {self.name!r})"
        self.process = fork_server.start("coordctl", [], self._environment, first=f"{code}; {run}")

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


class Storm:
    """Hurts one server and some programs at a time, and undoes it after a while."""

    def __init__(self, cluster: Cluster, programs: list[Program], clocks: mmap.mmap, rng: random.Random) -> None:
        self._cluster, self._programs, self._clocks, self._rng = cluster, programs, clocks, rng
        self._client = cluster.client(timeout=2)
        self._ends: dict[object, tuple[float, Callable[[], None]]] = {}
        self.counts: Counter[str] = Counter()

    def blow(self) -> None:
        self._end(time.monotonic())
        act = self._rng.choice(
            [self._hurt_server, self._hurt_program, self._hurt_program, self._set_clock, self._force]
        )
        act()
        time.sleep(self._rng.uniform(0, 2))

    def calm(self) -> None:
        self._end(float("inf"))
        self._client.close()
        self._cluster.heal()

    def _end(self, now: float) -> None:
        for hurt, (due, undo) in list(self._ends.items()):
            if due <= now:
                del self._ends[hurt]
                undo()

    def _hurt(self, whom: object, what: str, undo: Callable[[], None], seconds: float) -> None:
        self.counts[what] += 1
        self._ends[whom] = time.monotonic() + self._rng.uniform(0, seconds), undo

    def _hurt_server(self) -> None:
        """The leader as often as all others together."""
        if "server" in self._ends:
            return
        server = self._cluster.leader() if self._rng.random() < 0.5 else self._rng.choice(self._cluster.servers)
        what = self._rng.choice(["kill", "pause", "pause", "cut", "cut"])
        getattr(server, what)()
        self._hurt("server", f"servers: {what}", server.heal, TTL)

    def _hurt_program(self) -> None:
        program = self._rng.choice(self._programs)
        if program in self._ends:
            return
        what = self._rng.choice(["kill", "pause", "cut"])
        if what == "kill":
            program.kill()
            self._hurt(program, "programs: kill", program.start, 1.0)
        elif what == "cut" and program.link is not None:
            link, links = program.link, self._cluster.links
            links.cut([link], cut=True)
            self._hurt(program, "programs: cut", lambda: links.cut([link], cut=False), 2 * TTL)
        else:
            program.process.send_signal(signal.SIGSTOP)
            self._hurt(program, "programs: pause", lambda: program.process.send_signal(signal.SIGCONT), 2 * TTL)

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
    """How wrong the wall clocks of all processes are that begin now, in seconds."""
    file, code = tmp_path / "clocks", tmp_path / "code"
    file.write_bytes(bytes(8 * CLOCKS))
    code.mkdir()
    (code / "sitecustomize.py").write_text(JUMPING)
    monkeypatch.setenv("COORDD_CLOCKS", str(file))
    monkeypatch.setenv("PYTHONPATH", str(code))
    with file.open("r+b") as opened, mmap.mmap(opened.fileno(), 8 * CLOCKS) as shifts:
        yield shifts
        shifts[:] = bytes(
            8 * CLOCKS
        )  # the process that forks programs may have begun here, and goes on for other tests


def begin_programs(cluster: Cluster, agent: AgentProcess, directory: Path) -> list[Program]:
    """Half of them reach the cluster through an agent."""
    found = []
    for number in range(PROGRAMS):
        environment, link = cluster.environment, None
        if number % 2:
            path = directory / f"way-{number}"
            listening = socket.socket(socket.AF_UNIX)
            listening.bind(str(path))
            link = cluster.links.add(listening, agent.directory / "agent.sock")
            environment = {**environment, "COORD_SERVERS": "", "COORD_AGENT": f"ipc://{path}"}
        found.append(Program(directory / f"p{number}", environment, link))
    return found


@pytest.mark.timeout(300 + GRANTS)
def test_exclusive_holders_never_overlap(tmp_path: Path, clocks: mmap.mmap) -> None:
    seed = random.SystemRandom().getrandbits(32)
    print(f"seed {seed}")
    with Cluster(3) as cluster, ExitStack() as at_end:
        agent = AgentProcess(cluster, "a")
        at_end.callback(agent.kill)
        agent.start()
        programs = begin_programs(cluster, agent, tmp_path)
        for program in programs:
            at_end.callback(program.kill)
        diaries = [program.diary for program in programs]

        def grants() -> list[Claim]:
            return lock_diary.read(diaries)[0]

        wait_for(grants, "a grant")
        storm = Storm(cluster, programs, clocks, random.Random(seed))
        while len(grants()) < GRANTS:
            storm.blow()
        storm.calm()
        calm_at = clock()

        def served() -> bool:
            hands = {claim.id.rsplit(".", 2)[0] for claim in grants() if claim.since > calm_at}
            return all(f"{program.name}.{hand}" in hands for program in programs for hand in range(HANDS))

        wait_for(served, "a grant for each who waits", timeout_s=2 * TIMEOUT_S)
    claims, writes = lock_diary.read(diaries)
    print(f"{len(claims)} grants, {len(writes)} writes under them; {dict(storm.counts)}")
    longest = max(claims, key=lambda claim: claim.since - claim.asked)
    unbroken = max(claim.since - claim.queued_at for claim in claims if "/again/" not in claim.id)
    print(
        f"longest wait {longest.since - longest.asked:.1f} s, the last {longest.since - longest.queued_at:.1f} s in the queue"
    )
    print(f"longest wait without a break {unbroken:.1f} s")
    assert not lock_diary.faults(claims, writes)


def claim(id: str, since: float, until: float, token: int, **more: object) -> Claim:
    found = {"shared": False, "places": 0, "asked": since - 0.5} | more
    return Claim(id, "a", token, since=since, until=until, **found)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("claims", "writes"),
    [
        ([claim("x/", 1, 3, 10), claim("y/", 2, 4, 11)], []),
        ([claim("x/", 1, 3, 10, shared=True), claim("y/", 2, 4, 11)], []),
        ([claim(f"{n}/", 1 + n / 10, 4, 10 + n, places=2) for n in range(3)], []),
        ([claim("x/", 1, 2, 11), claim("y/", 3, 4, 10)], []),
        ([claim("x/", 1, 2, 11, shared=True), claim("y/", 3, 4, 10, shared=True)], []),
        ([claim("x/", 1, 2, 10), claim("y/", 3, 4, 12)], [Write("x/", 13, False)]),
        ([claim("x/", 1, 2, 10)], [Write("x/", 11, True)]),
        ([claim("y/", 1, 2, 10, came=9), claim("x/", 3, 4, 12, queued=8)], []),
        ([claim("y/", 1, 2, 10, came=9, places=2), claim("x/", 3, 4, 12, queued=8, places=2)], []),
    ],
)
def test_checker_detects_each_violation(claims: list[Claim], writes: list[Write]) -> None:
    assert lock_diary.faults(claims, writes)


def test_checker_accepts_valid_histories() -> None:
    claims = [
        claim("x/", 1, 3, 10, shared=True),
        claim("y/", 2, 4, 12, shared=True),
        claim("z/", 4, 5, 14),
        claim("z/again/", 5, 6, 14, shared=True),
        claim("v/", 5.5, 6, 16, shared=True),
        claim("early/", 7, 8, 18, shared=True, came=17, queued=17),
        claim("late/", 7, 8, 19, shared=True, came=16, queued=16),
        claim("early/alone/", 9, 10, 21, came=17, queued=20),
        claim("w/", 10, 11, 22, came=19, queued=19),
        claim("learned of it too late/", 10.5, 10.5, 20, came=19, queued=19),
    ]
    writes = [Write("x/", 13, False), Write("y/", 13, False), Write("z/", 15, False), Write("z/again/", 18, False)]
    assert not lock_diary.faults(claims, writes)
