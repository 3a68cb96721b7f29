"""One run with real agents, which checks "Progress" in docs/guarantees.md.

First come random faults. Then a majority of the servers and two agents are healthy, other faults
are permanent, and the workload continues. In that second phase, each reader on a healthy host must
keep up with the oracle, and the catalog must have that host's own service, which the backup lacks.
Budgets, pages and rings are tiny, so that a small workload exceeds them.
"""

import asyncio
import contextlib
import dataclasses
import time
from dataclasses import dataclass
from typing import TextIO
from unittest import mock

from coordd.errors import CoorddError
from coordd.messages.query import ServiceHealth
from coordd.server.runtime.tasks import Budget
from coordd.state.machine import Machine
from coordd.state.stream import catalog, changelog, key_log
from coordd_agent.settings import DnsSettings
from coordd_agent.views import lists, replicas
from tests.correctness.sim.agents import readers, views
from tests.correctness.sim.agents.cluster import MANAGEMENT_TOKEN, TUNING, SimulatedCluster
from tests.correctness.sim.agents.drains import Drains
from tests.correctness.sim.agents.expiry.keys import ExpiringKeys
from tests.correctness.sim.agents.faults import HEALTHY_HOSTS, Faults
from tests.correctness.sim.agents.host import SimulatedHost
from tests.correctness.sim.agents.readers import Reader
from tests.correctness.sim.agents.runs import Outcome, run_virtually, tracing
from tests.correctness.sim.agents.server import ServerOptions
from tests.correctness.sim.agents.workload import TEAM, Workload
from tests.correctness.sim.randomness import SeededRandom

HEALTHY_S, FAILOVER_S, BOOTSTRAP_S = 2.0, 10.0, 20.0
"""The deadlines for a view to show a change: in a healthy cluster, after the failure of a
server, and after a new bootstrap."""
FAULTS_S, STEADY_S = 6.0, 7.0
"""How long the first phase lasts, and how long the second one continues once all views must be current."""
_CHECK_S = 0.1
_PAUSE_S = 3.0
_RESTORE_S = 3.0
"""The deadline for an agent to repair its catalog entry after a restore."""
_OWN_SERVICES = views.Subject(
    "hosts with their own service",
    ServiceHealth("own"),
    lambda health: frozenset(each.node.node for each in health.entries),
)
_COMPACTING = dataclasses.replace(TUNING, checkpoint_entries=40, compact_after_entries=50, trailing_entries=10)

_LISTS = (views.WEB, views.API, views.API, views.NODES, views.SERVICES, views.CRITICAL, views.KEYS)
_READERS: tuple[tuple[type[Reader], tuple[views.Subject, ...]], ...] = (
    (readers.DnsReader, views.DNS_SUBJECTS),
    (readers.CachedReader, (views.WEB, views.API, views.SERVICES)),
    (readers.BlockingReader, _LISTS),
    (readers.StaleBlockingReader, _LISTS),
    (readers.Subscriber, _LISTS),
    (readers.Watcher, (views.ETCD_KEYS,)),
    (readers.RangeReader, (views.ETCD_KEYS,)),
)


@dataclass(frozen=True)
class _Plan:
    """The parameters of a run."""

    instances: int
    rate: float
    page_entries: int
    query_budget: int
    changelog_entries: int
    key_log_bytes: int
    compacts_often: bool
    bootstraps_again: bool

    @classmethod
    def draw(cls, rng: SeededRandom) -> _Plan:
        """Draw the parameters together, because a heavy deployment needs several of them at once."""
        is_heavy = rng.happens(0.25)
        return cls(
            instances=16 if is_heavy else rng.choice([4, 8]),
            rate=8.0 if is_heavy else rng.choice([1.0, 3.0]),
            page_entries=2 if is_heavy else rng.choice([1, 3, 128]),
            query_budget=rng.choice([10, 30] if is_heavy else [30, 100, 12_000, 12_000]),
            changelog_entries=rng.choice([16, 64, 32_768]),
            key_log_bytes=rng.choice([1024, 8 << 20]),
            compacts_often=rng.happens(0.3),
            bootstraps_again=not is_heavy and rng.happens(0.3),
        )


def run(seed: int, trace_file: TextIO | None = None) -> Outcome:
    """Run a seed. An exception of a server or an agent counts as a violation."""
    rng = SeededRandom(f"progress/{seed}")
    plan = _Plan.draw(rng.branch("plan"))

    async def simulate(outcome: Outcome) -> None:
        options = ServerOptions(budget=Budget(query=plan.query_budget, slice=200))
        tuning = _COMPACTING if plan.compacts_often else TUNING
        async with SimulatedCluster(3, seed=seed, options=options, tuning=tuning, trace_file=trace_file) as cluster:
            cluster.record("", str(plan))
            with tracing(cluster, frames=trace_file is not None):
                await _Simulation(cluster, plan, rng, outcome).run()

    with (
        mock.patch.object(catalog, "MAX_ENTRIES", plan.page_entries),
        mock.patch.object(changelog, "MAX_ENTRIES", plan.changelog_entries),
        mock.patch.object(key_log, "MAX_BYTES", plan.key_log_bytes),
        mock.patch.object(lists, "MIN_ITEMS", 0),
        mock.patch.object(replicas, "READS_PER_PAGE", 2),
    ):
        return run_virtually(simulate)


class _Simulation:
    def __init__(self, cluster: SimulatedCluster, plan: _Plan, rng: SeededRandom, outcome: Outcome) -> None:
        self._cluster = cluster
        self._rng = rng
        self._plan = plan
        self._outcome = outcome
        self._expiring = ExpiringKeys(cluster, "app/expiring/", outcome)
        self._workload = Workload(
            cluster, rng.branch("workload"), self._expiring, instances=plan.instances, rate=plan.rate
        )
        self._faults = Faults(cluster, rng.branch("faults"))
        self._drains = Drains(cluster, rng.branch("drains"), self._workload.write, self._fail)
        self._oracle = views.ViewOracle(
            time.monotonic, lambda view: cluster.record("true", f"{view}: {readers.describe(view.value)}")
        )
        self._own_services = self._oracle.view(_OWN_SERVICES, MANAGEMENT_TOKEN)
        self._readers: list[Reader] = []
        self._replica_reads: dict[str, int] = {}
        self._current_from: dict[str, float] = {}
        """For each healthy host, the time from which its views must be current."""

    async def run(self) -> None:
        cluster = self._cluster
        dns_tokens = self._add_hosts()
        self._readers = [self._new_reader(kind, subjects, dns_tokens) for kind, subjects in _READERS]
        self._readers.append(self._new_reader(*self._rng.choice(_READERS[2:5]), dns_tokens))
        # The hardest case for an index: a filtered result with two values, and no server that sees both.
        hosts, view = list(cluster.hosts.values())[:HEALTHY_HOSTS], self._oracle.view(views.CANARY, TEAM)
        self._readers.append(readers.StaleBlockingReader(cluster, hosts, view, self._rng.branch("canary"), self._fail))
        cluster.on_applied = self._applied
        self._expiring.observe()
        await self._workload.provision()
        if self._plan.bootstraps_again:
            await self._workload.raise_index()
        for host in cluster.hosts.values():
            await host.start()
        await self._register_own_services()
        background = [*self._workload.writers(), *(reader.run() for reader in self._readers)]
        background += [self._check_readers(), *map(self._check_metrics, cluster.hosts.values())]
        background += map(self._check_own_service, cluster.hosts.values())
        background += self._drains.tasks()
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(work) for work in background]
            await self._faults.run(FAULTS_S)
            await self._second_phase()
            for task in tasks:
                task.cancel()
        counts = self._outcome.counts
        counts.update(self._workload.counts + self._faults.counts + self._drains.counts)
        for reader in self._readers:
            counts[f"updates: {reader.kind}"] += reader.updates
        counts["replica reads"] += sum(self._replica_reads.values())
        for server in cluster.servers.values():
            counts["long queries"] += server.node.observed.long_queries

    def _applied(self, machine: Machine) -> None:
        self._oracle.applied(machine)
        self._drains.applied(machine)

    def _add_hosts(self) -> dict[str, str]:
        """Add the hosts, and return the token that each uses for DNS."""
        team_file = self._cluster.directory / "team-token"
        team_file.touch(mode=0o600)
        team_file.write_text(TEAM)
        tokens = {}
        for number in range(1, HEALTHY_HOSTS + 1 + self._rng.happens(0.2)):
            token = tokens[f"h{number}"] = self._rng.choice([MANAGEMENT_TOKEN, TEAM])
            dns = DnsSettings(token_file=team_file if token == TEAM else None)
            self._cluster.add_host(f"h{number}", MANAGEMENT_TOKEN, dns=dns)
        return tokens

    async def _register_own_services(self) -> None:
        """Take a backup that has the agents' nodes, and then register a service through each agent. An agent
        whose node is missing would notice a restore by its rejected heartbeat."""
        hosts = self._cluster.hosts.values()
        for host in hosts:
            await host.http("PUT", "/v1/agent/reload", token=MANAGEMENT_TOKEN)  # waits for the catalog
        await self._workload.take_backup()
        for host in hosts:
            await host.http("PUT", "/v1/agent/service/register", {"Name": "own"}, token=MANAGEMENT_TOKEN)

    def _new_reader(
        self, kind: type[Reader], subjects: tuple[views.Subject, ...], dns_tokens: dict[str, str]
    ) -> Reader:
        rng = self._rng.branch(self._rng.getrandbits(64))
        hosts = list(self._cluster.hosts.values())
        alternates = issubclass(kind, readers.BlockingReader) and rng.happens(0.6)
        hosts = hosts[:HEALTHY_HOSTS] if alternates else [rng.choice(hosts)]
        token = dns_tokens[hosts[0].name] if kind is readers.DnsReader else rng.choice([MANAGEMENT_TOKEN, TEAM, TEAM])
        return kind(self._cluster, hosts, self._oracle.view(rng.choice(subjects), token), rng, self._fail)

    async def _second_phase(self) -> None:
        rng, current_from = self._rng.branch("second phase"), 0.0
        if self._plan.bootstraps_again:
            self._cluster.record("user", "new bootstrap")
            self._outcome.counts["new bootstrap"] += 1
            self._oracle.forget_indexes()
            self._expiring.forget()
            await self._cluster.bootstrap()
            current_from = time.monotonic() + BOOTSTRAP_S
            await self._workload.provision()
        healthy = await self._faults.heal()
        current_from = max(current_from, time.monotonic() + FAILOVER_S)
        self._current_from = self._drains.current_from = {host.name: current_from for host in healthy}
        await asyncio.sleep(current_from - time.monotonic())
        if rng.happens(0.3):
            host = rng.choice(healthy)
            self._cluster.record(host.name, "fault: pause")
            self._current_from[host.name] = time.monotonic() + _PAUSE_S + HEALTHY_S
            host.pause()
            asyncio.get_running_loop().call_later(_PAUSE_S, host.resume)
        await asyncio.sleep(STEADY_S)

    async def _check_readers(self) -> None:
        while True:
            await asyncio.sleep(_CHECK_S)
            for reader in self._readers:
                reader.check_age()
                if all(host.name in self._current_from for host in reader.hosts):
                    current_from = max(self._current_from[host.name] for host in reader.hosts)
                    if time.monotonic() > max(current_from, reader.behind_since + HEALTHY_S) + reader.delay_s:
                        behind_s = time.monotonic() - reader.behind_since
                        self._fail(reader, f"is {behind_s:.1f} s behind {reader.last_error}".strip())

    async def _check_own_service(self, host: SimulatedHost) -> None:
        seen_at = time.monotonic()
        while True:
            await asyncio.sleep(_CHECK_S)
            now, nodes = time.monotonic(), self._own_services.value
            if isinstance(nodes, frozenset) and host.name in nodes:
                seen_at = now
            elif now > max(self._current_from.get(host.name, now), seen_at + _RESTORE_S):
                self._fail(f"the service of {host.name}", f"has not been in the catalog for {now - seen_at:.1f} s")

    async def _check_metrics(self, host: SimulatedHost) -> None:
        client = host.client(MANAGEMENT_TOKEN)
        while True:
            await asyncio.sleep(1.0)
            with contextlib.suppress(CoorddError):
                metrics = (await client.info()).figures
                self._replica_reads[host.name] = int(metrics["key_replica_reads"])
                if metrics["view_restarts"]:
                    self._fail(f"the watchdog of {host.name}", "has restarted a view")

    def _fail(self, subject: object, violation: str) -> None:
        if str(subject) not in self._outcome.violations:
            self._outcome.violations[str(subject)] = f"{violation} (at {self._cluster.schedule.now:.1f} s)"
            self._cluster.record("FAIL", f"{subject} {violation}")
