"""One run of one program in several applications.

    start    without faults, the applications start one after another
    faults   of servers, agents, links and single requests; calls are cancelled; an operator may
             destroy a session, restore a backup, and take a periodic job's permissions away for a
             while; towards the end, the applications stop
    probe    their clients are still open, and a new client must get what they held

The holders are counted in all phases. Consecutive seeds take the programs in turn. Every third
seed starts the cluster at feature level 15. Every seventh has three servers; the others have one,
which is cheaper.
"""

import asyncio
import contextlib
import dataclasses
import io
import json
from typing import TextIO

from coordd.backups.archive_file import ArchiveWriter
from coordd.client.recipes import archives
from coordd.errors import CoorddError
from coordd.messages import levels
from coordd.messages.command import AclPutPolicy, DestroySession
from coordd.raft.settings import RaftSettings
from tests.correctness.sim.agents.applications.processes import virtual_processes
from tests.correctness.sim.agents.cluster import TUNING, SimulatedCluster
from tests.correctness.sim.agents.faults import Faults
from tests.correctness.sim.agents.holders.apps import HTTP, SOCKET, THREADS, App
from tests.correctness.sim.agents.holders.beliefs import Beliefs
from tests.correctness.sim.agents.holders.programs import PROGRAMS, Periodic, Semaphore
from tests.correctness.sim.agents.holders.proxy import MAX_DELAY_S
from tests.correctness.sim.agents.runs import Outcome, run_virtually, tracing
from tests.correctness.sim.agents.server import ServerOptions
from tests.correctness.sim.randomness import SeededRandom

_START_S, _FAULTS_S = 4.0, 24.0
_PROBE_S = 90.0
"""Enough for an election, the longest timeout and TTL, and a worker's search for abandoned jobs."""
_OLD_LEVEL = 15
_TUNING = dataclasses.replace(
    TUNING,
    raft=RaftSettings(heartbeat_interval=0.4, election_timeout=1.2, max_election_timeout=3.0, lease_duration=0.96),
)
"""Most of a run is waiting, and so most of its CPU time would be heartbeats."""


def run(seed: int, trace_file: TextIO | None = None) -> Outcome:
    options = ServerOptions(initial_level=levels.SUPPORTED if seed % 3 else _OLD_LEVEL, tick_s=0.25)
    servers = 1 if seed % 7 else 3

    async def simulate(outcome: Outcome) -> None:
        async with SimulatedCluster(
            servers, seed=seed, options=options, tuning=_TUNING, trace_file=trace_file
        ) as cluster:
            with tracing(cluster, frames=trace_file is not None), virtual_processes():
                await _Simulation(cluster, seed, outcome).run()

    return run_virtually(simulate)


class _Simulation:
    def __init__(self, cluster: SimulatedCluster, seed: int, outcome: Outcome) -> None:
        self._cluster = cluster
        self._rng = SeededRandom(f"holders/{seed}")
        self._outcome = outcome
        self._beliefs = Beliefs(cluster, self._fail)
        self._program = PROGRAMS[seed % len(PROGRAMS)](self._beliefs)
        self._apps: list[App] = []
        outcome.scenario = "holders"

    async def run(self) -> None:
        await self._provision()
        try:
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(app.run_task(self._start(app))) for app in self._apps]
                await asyncio.sleep(_START_S)
                await self._inject_faults()
                await asyncio.sleep(MAX_DELAY_S)
                await self._probe()
                for task in tasks:
                    task.cancel()
        finally:
            for app in self._apps:
                app.stop()
                app.kill()
                app.client.close()
                self._outcome.counts.update(app.counts)

    async def _provision(self) -> None:
        cluster, rng = self._cluster, self._rng.branch("apps")
        await cluster.enable_acls()
        hosts = [cluster.add_host(name) for name in ("h1", "h2")]
        for host in hosts:
            await host.start()
        name = self._program.name
        await cluster.put_token(name, self._rules())
        kinds = [HTTP, HTTP, SOCKET, THREADS if self._program.heading else HTTP]
        self._apps = [
            App(cluster, rng.choice(hosts), name, number, rng.choice(kinds), rng.branch(number))
            for number in range(self._program.apps)
        ]

    def _rules(self) -> dict[str, dict[str, str]]:
        name = self._program.name
        keys = {name: "write", f".jobs/{name}": "write"}
        return {"lock_prefix": {name: "write"}, "key_prefix": keys, "session_prefix": {"": "write"}}

    async def _start(self, app: App) -> None:
        await asyncio.sleep(app.number * 0.5)
        await self._program.run(app)

    async def _inject_faults(self) -> None:
        rng = self._rng.branch("plan")
        faults, fault_rate = Faults(self._cluster, self._rng.branch("faults")), rng.choice([0.02, 0.15, 0.15, 0.3])
        for app in self._apps:
            app.proxy.fault_rate = fault_rate
        async with asyncio.TaskGroup() as group:
            group.create_task(faults.run(_FAULTS_S) if rng.happens(0.5) else asyncio.sleep(_FAULTS_S))
            for app in self._apps:
                app.loop.call_later(rng.uniform(0.8, 1.0) * _FAULTS_S, app.stop)
                if app.kind != SOCKET and rng.happens(0.3):
                    app.loop.call_later(rng.uniform(0, _FAULTS_S / 2), app.proxy.cut_off, rng.uniform(0, _FAULTS_S / 2))
            if rng.happens(0.5):
                group.create_task(self._destroy_session(rng.branch("destroy")))
            if rng.happens(0.3):
                group.create_task(self._restore(rng.branch("restore")))
            elif isinstance(self._program, Periodic) and rng.happens(0.7):
                group.create_task(self._deny(rng.branch("deny")))
        for app in self._apps:
            app.proxy.fault_rate = 0.0
        self._outcome.counts.update(faults.counts)

    async def _destroy_session(self, rng: SeededRandom) -> None:
        await asyncio.sleep(rng.uniform(0, _FAULTS_S))
        if self._beliefs.current:
            belief = rng.choice(self._beliefs.current)
            belief.app.record_fault("session destroyed")
            if type(self._program) is Semaphore:  # without fencing, it follows Consul's protocol
                self._beliefs.exempt_sessions.add(belief.session)
            with contextlib.suppress(CoorddError):
                await self._cluster.client().write(DestroySession(belief.session))

    async def _deny(self, rng: SeededRandom) -> None:
        for rules in self._rules() | {rng.choice(["lock_prefix", "key_prefix"]): {}}, self._rules():
            await asyncio.sleep(rng.uniform(0, _FAULTS_S / 3))
            for app in self._apps:
                app.may_be_denied = True
                app.record_fault("policy changed")
            client = self._cluster.client(timeout=_PROBE_S)
            await client.write(AclPutPolicy(self._program.name, json.dumps(rules)))

    async def _restore(self, rng: SeededRandom) -> None:
        client, writer = self._cluster.client(), ArchiveWriter(io.BytesIO())
        with contextlib.suppress(CoorddError):
            await asyncio.sleep(rng.uniform(0, _FAULTS_S / 2))
            backup = writer.unpacked(await client.follow(archives.save(writer)))
            await asyncio.sleep(rng.uniform(0, _FAULTS_S / 2))
            self._cluster.record("user", "restore")
            self._beliefs.is_restored = True
            await client.follow(archives.restore(backup.meta.info, backup.chunks()))
            self._outcome.counts["restores"] += 1

    async def _probe(self) -> None:
        program = self._program
        try:
            async with asyncio.timeout(_PROBE_S):
                await program.probe(self._cluster.client(program.name, timeout=_PROBE_S))
        except TimeoutError:
            self._fail(program.name, f"is still blocked {_PROBE_S:.0f} s after the faults")

    def _fail(self, subject: str, violation: str) -> None:
        if subject not in self._outcome.violations:
            self._outcome.violations[subject] = f"{violation} (at {self._cluster.schedule.now:.1f} s)"
            self._cluster.record("FAIL", f"{subject} {violation}")
