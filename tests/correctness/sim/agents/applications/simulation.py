"""One run with applications and templates, which checks that the guarantees reach them over HTTP.

    leader changes   each with writes in flight, which must all succeed
    random faults    as in `views`; a template's command may begin to hang
    outage           longer than the deadline for warnings
    recovery         a minority of the servers may stay down
    steady state     each view and file is current and has age 0, even after a restore, with empty lists,
                     and after a lost permission has returned

Values, ages and warnings are checked in all phases.
"""

import asyncio
import contextlib
import importlib
import math
import time
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import TextIO

from coordd.errors import CoorddError
from coordd.messages.client import TransferRequest
from tests.correctness.sim.agents import readers, views
from tests.correctness.sim.agents.applications import workload
from tests.correctness.sim.agents.applications.processes import Process, virtual_processes
from tests.correctness.sim.agents.applications.subscribers import (
    WARN_S,
    AsyncSubscriber,
    ProcessReader,
    ThreadSubscriber,
)
from tests.correctness.sim.agents.applications.templates import GO, JINJA, Template
from tests.correctness.sim.agents.applications.writers import Writers
from tests.correctness.sim.agents.cluster import MANAGEMENT_TOKEN, SimulatedCluster
from tests.correctness.sim.agents.faults import HEALTHY_HOSTS, Faults, ServerFaults
from tests.correctness.sim.agents.host import SimulatedHost
from tests.correctness.sim.agents.runs import Outcome, run_virtually, tracing
from tests.correctness.sim.agents.server import ServerOptions
from tests.correctness.sim.agents.simulation import BOOTSTRAP_S, FAILOVER_S, HEALTHY_S
from tests.correctness.sim.randomness import SeededRandom

_FAULTS_S, _OUTAGE_S, _STEADY_S = 3.0, WARN_S + 0.5, 6.0
_GRANT_S = 5.0
"""How long a template may take to notice a grant that changes no result."""
_CHECK_S = 0.1
_OPTIONS = ServerOptions(tick_s=0.25)
"""Most of a run is waiting, and so most of its CPU time would be the servers' periodic work."""
_WRITE_S = 0.006
"""About the time from the start of a write to its response."""
_SUBJECTS = (workload.USER, workload.ALLOWED, workload.BACKENDS, workload.PROXY_KEYS)
_TRANSFER = "leadership transfer"
_LOST_QUORUM, _NO_SERVERS, _NEW_CLUSTER = "lost quorum", "all servers down", "new bootstrap"
_CUT_OFF, _AGENTS_DOWN, _AGENTS_FROZEN = "agents cut off", "agents down", "agents frozen"


@dataclass(frozen=True)
class _Plan:
    outage: str
    command_hangs: bool
    starts_in_outage: bool
    """Whether one template and one subscriber start during the outage."""
    restores: bool
    hides_backend: bool
    """Whether the token loses a permission for a while."""

    @classmethod
    def draw(cls, rng: SeededRandom) -> _Plan:
        outages = [_LOST_QUORUM, _LOST_QUORUM, _NO_SERVERS, _NEW_CLUSTER, _CUT_OFF, _AGENTS_DOWN, _AGENTS_FROZEN]
        return cls(rng.choice(outages), rng.happens(0.5), rng.happens(0.3), rng.happens(0.2), rng.happens(0.3))


def preload() -> None:
    """Import what `coordctl template` needs, before a run replaces anything, and before runs are forked."""
    for module in (
        "watching.commands.template",
        "core.connect",
        "watching.subscriber",
        "watching.template_core",
        "watching.go.go_evaluation",
        "watching.go.template_functions",
    ):
        importlib.import_module(f"coordd_cli.{module}")


def run(seed: int, trace_file: TextIO | None = None) -> Outcome:
    preload()

    async def simulate(outcome: Outcome) -> None:
        async with SimulatedCluster(3, seed=seed, options=_OPTIONS, trace_file=trace_file) as cluster:
            with tracing(cluster, frames=trace_file is not None), virtual_processes():
                await _Simulation(cluster, SeededRandom(f"applications/{seed}"), outcome).run()

    return run_virtually(simulate)


class _Simulation:
    def __init__(self, cluster: SimulatedCluster, rng: SeededRandom, outcome: Outcome) -> None:
        self._cluster = cluster
        self._rng = rng
        self._outcome = outcome
        self._plan = _Plan.draw(rng.branch("plan"))
        self._workload = workload.Workload(cluster, rng.branch("workload"))
        self._writers = Writers(cluster, self._fail)
        self._oracle = views.ViewOracle(
            time.monotonic, lambda view: cluster.record("true", f"{view}: {readers.describe(view.value)}")
        )
        self._hosts = [cluster.add_host(f"h{number + 1}", MANAGEMENT_TOKEN) for number in range(HEALTHY_HOSTS)]
        self._faults = Faults(cluster, rng.branch("faults"))
        draws = rng.branch("readers")
        self._templates = [
            Template(cluster, draws.choice(self._hosts), syntax, self._oracle, rng.branch(syntax.name), self._fail)
            for syntax in draws.sample([JINJA, GO], 2)
        ]
        self._subscribers = [
            self._new_subscriber(kind, draws) for kind in draws.sample([AsyncSubscriber, ThreadSubscriber], 2)
        ]
        self._readers = [*self._subscribers, *(section for each in self._templates for section in each.sections)]
        self._current_from = math.inf
        """The time from which all views must be current."""
        self._group = asyncio.TaskGroup()
        self._tasks: list[asyncio.Task[None]] = []

    def _new_subscriber(self, kind: type[ProcessReader], rng: SeededRandom) -> ProcessReader:
        process = Process(self._cluster, rng.choice(self._hosts), kind.kind)
        return kind(self._cluster, process, self._oracle.view(rng.choice(_SUBJECTS), workload.PROXY), rng, self._fail)

    async def run(self) -> None:
        cluster, plan = self._cluster, self._plan
        cluster.record("", str(plan))
        self._outcome.scenario = f"applications, {plan.outage}"
        cluster.on_applied = self._oracle.applied
        await self._workload.provision()
        for host in self._hosts:
            await host.start()
        async with self._group:
            self._spawn(*self._workload.writers(), self._check(), self._templates[0].run(), self._subscribers[0].run())
            if not plan.starts_in_outage:
                self._start_second_readers()
            await asyncio.sleep(1.0)
            await self._change_leader()
            self._templates[0].hangs_next = plan.command_hangs
            await asyncio.gather(self._faults.run(_FAULTS_S), self._write_during_faults())
            await self._outage()
            await self._steady_state()
            for task in self._tasks:
                task.cancel()
        counts = self._outcome.counts
        counts.update(self._workload.counts + self._faults.counts + self._writers.counts)
        counts[f"outage: {plan.outage}"] += 1
        counts["hanging commands"] += self._templates[0].hangs
        for reader in self._readers:
            counts[f"updates: {reader.kind}"] += reader.updates

    def _spawn(self, *work: Coroutine[None, None, None]) -> None:
        self._tasks += map(self._group.create_task, work)

    def _start_second_readers(self) -> None:
        self._spawn(self._templates[1].run(), self._subscribers[1].run())

    # --- the phases ---------------------------------------------------------------------------------------------------

    async def _change_leader(self) -> None:
        """Replace the leader at a random moment of some writes."""
        cluster, rng = self._cluster, self._rng.branch("leader change")
        faults = ServerFaults(cluster, rng).total
        kind, leader = rng.choice([*faults, _TRANSFER]), cluster.leader

        async def write_after(seconds: float, host: SimulatedHost) -> None:
            await asyncio.sleep(seconds)
            await self._writers.write(host, must_succeed=True)

        writes = asyncio.gather(*(write_after(rng.uniform(0, 1.5 * _WRITE_S), host) for host in self._hosts * 3))
        await asyncio.sleep(_WRITE_S)
        cluster.record(leader.name, f"fault: {kind}")
        self._outcome.counts[f"leader change: {kind}"] += 1
        if kind == _TRANSFER:
            await asyncio.gather(cluster.client().request(TransferRequest()), writes)
        else:
            undo = faults[kind](leader)
            await writes
            undo()
        await self._writers.check()

    async def _write_during_faults(self) -> None:
        rng = self._rng.branch("writes")
        for _ in range(6):
            await asyncio.sleep(rng.uniform(0, _FAULTS_S / 6))
            self._spawn(self._writers.write(rng.choice(self._hosts), must_succeed=False))

    async def _outage(self) -> None:
        self._cluster.record("", f"outage: {self._plan.outage}")
        end = await self._begin_outage()
        for reader in self._readers:
            reader.cut_off_at = time.monotonic()
        if self._plan.starts_in_outage:
            self._start_second_readers()
        await asyncio.sleep(_OUTAGE_S)
        for reader in self._readers:
            reader.cut_off_at = math.inf
        self._cluster.record("", "outage ends")
        self._templates[0].end_hang()
        await end()

    async def _begin_outage(self) -> Callable[[], Awaitable[None]]:
        """Cut all readers off from a leader. Return the function that ends the outage."""
        cluster, outage, rng = self._cluster, self._plan.outage, self._rng.branch("outage")
        faults, servers = ServerFaults(cluster, rng), list(cluster.servers.values())
        undos: list[Callable[[], object]] = []
        if outage in (_LOST_QUORUM, _NO_SERVERS):
            fault = faults.total[rng.choice(["crash", "power cut", "freeze"])]
            undos += map(fault, rng.sample(servers, 2 if outage == _LOST_QUORUM else 3))
        for host in self._hosts:
            if outage in (_CUT_OFF, _NEW_CLUSTER):
                undos.append(faults.partition(host.name, list(cluster.servers)))
            elif outage == _AGENTS_DOWN:
                await host.kill()
            elif outage == _AGENTS_FROZEN:
                host.pause()
                undos.append(host.resume)

        async def end() -> None:
            if outage == _NEW_CLUSTER:  # the agents are still cut off, so they never see it without the token
                await self._writers.check()
                self._writers.forget()
                self._oracle.forget_indexes()
                await cluster.bootstrap()
                await self._workload.provision()
            for undo in undos:
                undo()
            for host in self._hosts:
                if not host.up:
                    await host.start()

        return end

    async def _steady_state(self) -> None:
        await self._faults.heal()
        recovery_s = BOOTSTRAP_S if self._plan.outage == _NEW_CLUSTER else FAILOVER_S
        self._current_from = time.monotonic() + recovery_s
        await asyncio.sleep(recovery_s)
        await self._writers.check()
        if self._plan.restores:
            self._cluster.record("user", "restore")
            with contextlib.suppress(CoorddError):
                await self._workload.restore()
        await self._workload.empty_lists(_STEADY_S / 2)
        if self._plan.hides_backend:
            await self._hide_backend()
        else:
            await asyncio.sleep(_STEADY_S / 2)

    async def _hide_backend(self) -> None:
        """Check that a template keeps a backend that its token may no longer read, and follows the others."""
        self._outcome.counts["lost permissions"] += 1
        node = workload.LOST_NODE
        for template in self._templates:
            template.backends.lost_name = node
        async with self._workload.hiding_a_backend(quiet_s=_GRANT_S + 0.5):
            self._cluster.record("user", f"the token may not read {node}")
            for template in self._templates:
                template.backends.excuse(HEALTHY_S)
            await asyncio.sleep(HEALTHY_S)
            for template in self._templates:
                if f"backend {node} " not in template.content:
                    self._fail(template, f"has dropped the backend {node}, which its token may no longer read")
                if template.backends.readable_rows(template.content) != template.backends.view.value:
                    self._fail(template, "has stopped following the backends that its token may still read")
                template.backends.excuse(_GRANT_S - HEALTHY_S)  # the deadline adds HEALTHY_S

    # --- the checks ---------------------------------------------------------------------------------------------------

    async def _check(self) -> None:
        while True:
            await asyncio.sleep(_CHECK_S)
            now = time.monotonic()
            for template in self._templates:
                template.check()
            for reader in self._readers:
                reader.check_age()
                if now > max(self._current_from, reader.behind_since + HEALTHY_S) + reader.delay_s:
                    self._fail(reader, f"is {now - reader.behind_since:.1f} s behind")
                if now > self._current_from:
                    reader.check_recovered()

    def _fail(self, subject: object, violation: str) -> None:
        if str(subject) not in self._outcome.violations:
            self._outcome.violations[str(subject)] = f"{violation} (at {self._cluster.schedule.now:.1f} s)"
            self._cluster.record("FAIL", f"{subject} {violation}")
