"""Drains of the agents' hosts and of their instances of `pool`, among local maintenance and new registrations.

Three things are checked:

- DNS returns no instance that the agent's cached view shows as drained, even in an outage.
- DNS on a healthy host returns no instance that has been drained for longer than a view may lag.
- The catalog has a healthy host's own maintenance, and anti-entropy has nothing more to write.
"""

import asyncio
import contextlib
import itertools
import math
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Mapping

from coordd.access.authorizer import ALLOW_ALL
from coordd.messages import drain
from coordd.messages.command import Command
from coordd.messages.query import Catalog, CatalogEntry, CheckInfo, Health, NodeCatalog, ServiceHealth
from coordd.state.machine import Machine
from coordd_agent.catalog.diff import catalog_copy, difference
from tests.correctness.sim.agents.cluster import MANAGEMENT_TOKEN, SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost
from tests.correctness.sim.randomness import SeededRandom
from tests.support.state.harness import result_of

_POOL = "pool"
_POLL_S = 0.4
_LAG_S, _REPAIR_S = 2.0, 3.0
"""The deadlines for DNS to show a drain, and for anti-entropy to come to rest."""


class Drains:
    def __init__(
        self,
        cluster: SimulatedCluster,
        rng: SeededRandom,
        write: Callable[[Command], Coroutine[None, None, None]],
        fail: Callable[[str, str], None],
    ) -> None:
        self.counts: Counter[str] = Counter()
        self.current_from: Mapping[str, float] = {}
        """For each healthy host, the time from which its views must be current."""
        self._cluster = cluster
        self._rng = rng
        self._write = write
        self._fail = fail
        self._entries: dict[str, CatalogEntry] = {}
        self._drained_since: dict[str, float] = {}
        self._position = (0, 0)

    def tasks(self) -> list[Coroutine[None, None, None]]:
        kinds = self._drain, self._change_locally, self._check_dns, self._check_rest
        return [kind(host) for host in self._cluster.hosts.values() for kind in kinds]

    def applied(self, machine: Machine) -> None:
        """Record the hosts' entries, if this is the newest state."""
        if (position := (self._cluster.bootstraps, machine.applied)) <= self._position:
            return
        self._position = position
        catalogs = (result_of(machine, Catalog, NodeCatalog(name), ALLOW_ALL) for name in self._cluster.hosts)
        self._entries = {entry.node.node: entry for catalog in catalogs for entry in catalog.entries}
        drained = [name for name, entry in self._entries.items() if _is_drained(entry.checks)]
        self.counts["drains"] += len(drained - self._drained_since.keys())
        self._drained_since = {name: self._drained_since.get(name, time.monotonic()) for name in drained}

    async def _drain(self, host: SimulatedHost) -> None:
        rng = self._rng.branch(f"drain {host.name}")
        while True:
            await asyncio.sleep(rng.choice([0.2, 1.0, 5.0]) * rng.uniform(0.5, 1.5))
            await self._write(drain.SetDrain(host.name, rng.choice(["", _POOL]), rng.choice(["repair", None])))

    async def _change_locally(self, host: SimulatedHost) -> None:
        rng, target = self._rng.branch(f"change {host.name}"), "service/register"
        targets = [
            *(target, target, f"service/deregister/{_POOL}"),
            *(f"{path}?enable={flag}" for path in ("maintenance", f"service/maintenance/{_POOL}") for flag in "100"),
        ]
        for port in itertools.count(1):
            self._cluster.record(host.name, f"user: {target}")
            with contextlib.suppress(ConnectionError):
                await host.http("PUT", f"/v1/agent/{target}", {"Name": _POOL, "Port": port}, token=MANAGEMENT_TOKEN)
            await asyncio.sleep(rng.expovariate(1.0))
            target = rng.choice(targets)

    async def _check_dns(self, host: SimulatedHost) -> None:
        while True:
            await asyncio.sleep(_POLL_S)
            began, before = time.monotonic(), _cached(host)
            try:
                answers = await host.resolve(f"{_POOL}.service.coord", "SRV")
            except ConnectionError, TimeoutError:
                continue
            returned, after = {answer.split()[-1].partition(".")[0] for answer in answers}, _cached(host)
            drained = {name for name, is_drained in before.items() if is_drained and after.get(name)}
            if began > self.current_from.get(host.name, math.inf):
                overdue = {name for name, since in self._drained_since.items() if since < began - _LAG_S}
                # After an outage the agent adds a new instance of its own, before the view has it.
                drained |= overdue - ({host.name} - (before.keys() & after.keys()))
            self.counts["DNS answers during a drain"] += bool(drained)
            if returned & drained:
                self._fail(f"DNS at {host.name}", f"returns the drained instance on {min(returned & drained)}")

    async def _check_rest(self, host: SimulatedHost) -> None:
        rested_at = time.monotonic()
        while True:
            await asyncio.sleep(_POLL_S / 2)
            now, entry = time.monotonic(), self._entries.get(host.name)
            if not (pending := _pending(host, entry) if entry else "its node"):
                rested_at = now
            elif now > max(self.current_from.get(host.name, now), rested_at + _REPAIR_S):
                self._fail(f"anti-entropy of {host.name}", f"still has to write {pending}")


def _is_drained(checks: Iterable[CheckInfo]) -> bool:
    return bool(drain.reasons(info.check for info in checks).keys() & {"", _POOL})


def _cached(host: SimulatedHost) -> dict[str, bool]:
    """Return whether each instance in the host's cached view is drained, by its node."""
    view = host.agent._dns_pins.view_of(ServiceHealth(_POOL))
    entries = view.value.entries if view is not None and isinstance(view.value, Health) else ()
    return {entry.node.node: _is_drained(entry.checks) for entry in entries}


def _pending(host: SimulatedHost, entry: CatalogEntry) -> object:
    """Return the commands of a full sync, or else the ids whose local maintenance differs in the catalog."""
    registry = host.agent._registry
    published = {info.check.service_id for info in entry.checks if info.check.name.endswith("Maintenance Mode")}
    commands = difference(host.agent._anti_entropy.node, registry, catalog_copy(entry))
    return commands or published ^ registry.registered.maintenance.keys()
