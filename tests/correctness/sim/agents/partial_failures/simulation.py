"""One run in which one server, its links or a neighbour goes bad, while `Contract` checks every host.

The contract covers a single failure, so each run has one, and most last until its end. Agents must
then stop reporting it. Settings and budgets are the defaults.
"""

import asyncio
import contextlib
from dataclasses import dataclass, replace
from typing import TextIO

from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.faults import ServerFaults, wait_for_heartbeat
from tests.correctness.sim.agents.partial_failures.contract import OBSERVE_S, RESUME_S, Contract, lasting_problems
from tests.correctness.sim.agents.partial_failures.neighbours import Burst, exceed_mtu, write_steadily
from tests.correctness.sim.agents.runs import Outcome, run_virtually, tracing
from tests.correctness.sim.randomness import SeededRandom

_BURST = "bulk neighbour"
_CONGESTION, _BLACK_HOLE = "gradually congested uplink", "MTU black hole"
_EXTRA_WEIGHTS = {
    _BURST: 3,
    _CONGESTION: 2,
    _BLACK_HOLE: 1,
    "outgoing peer connections dropped": 2,
    "client port blocked": 1,
}
"""Faults whose effect depends on timing or load are drawn more often."""
_DELAY, _DELAY_DIGIT = "growing delay to agents", 6
"""Seeds that end in this digit get this fault. Drawing it with the others would change all recorded seeds."""
_BURST_SIZES = ((128, 100_000), (64, 200_000), (24, 500_000))


@dataclass(frozen=True)
class _Plan:
    fault: str
    hits_leader: bool
    at_heartbeat: bool
    """Whether the fault begins just as the server gets an agent's heartbeat."""
    heals_after_s: float | None
    hosts: int
    has_acls: bool
    writes_per_s: float
    above_mtu: str
    """The method of a neighbour's requests for a value of several packets, or ""."""

    @classmethod
    def draw(cls, rng: SeededRandom, faults: list[str]) -> _Plan:
        """Draw the parameters together, because some faults have an effect only under load."""
        fault = rng.choice([*faults, *(name for name, weight in _EXTRA_WEIGHTS.items() for _ in range(weight))])
        return cls(
            fault=fault,
            hits_leader=rng.happens(0.3 if "dropped" in fault else 0.7),
            at_heartbeat=rng.happens(0.7),
            heals_after_s=rng.uniform(0.5, 10.0) if rng.happens(0.25) else None,
            hosts=2 if fault == _BURST else rng.choice([2, 3, 3]),
            has_acls=rng.happens(0.5),
            writes_per_s=rng.choice([20, 20, 0] if "congested" in fault else [0, 0, 0, 5]),
            above_mtu=rng.choice(["GET", "PUT"]) if fault == _BLACK_HOLE or rng.happens(0.1) else "",
        )


def run(seed: int, trace_file: TextIO | None = None) -> Outcome:
    async def simulate(outcome: Outcome) -> None:
        async with SimulatedCluster(3, seed=seed, trace_file=trace_file) as cluster:
            with tracing(cluster, frames=trace_file is not None):
                await _simulate(cluster, seed, outcome)

    return run_virtually(simulate)


async def _simulate(cluster: SimulatedCluster, seed: int, outcome: Outcome) -> None:
    rng = SeededRandom(f"partial failures/{seed}")
    server_faults = ServerFaults(cluster, rng.branch("faults"))
    faults = server_faults.all | {_DELAY: server_faults.delay_gradually}
    plan = _Plan.draw(rng.branch("plan"), list(server_faults.all))
    if seed % 10 == _DELAY_DIGIT:
        plan = replace(plan, fault=_DELAY, writes_per_s=rng.choice([0, 10, 20]))
    cluster.record("", str(plan))
    if plan.has_acls:
        await cluster.enable_acls()
    hosts = [await cluster.start_agent(f"h{number}") for number in range(1, plan.hosts + 1)]
    remaining_fault = contextlib.ExitStack()
    async with Contract(cluster) as contract:
        outcome.violations = contract.violations
        if plan.writes_per_s:
            contract.spawn(write_steadily(cluster, plan.writes_per_s))
        if plan.above_mtu:
            contract.spawn(exceed_mtu(cluster, hosts[0], plan.above_mtu))
        await asyncio.sleep(rng.uniform(1.0, 3.0))
        if plan.fault == _BURST:
            burst = Burst(rng.happens(0.6), *rng.choice(_BURST_SIZES), queue_s=rng.choice([0.0, 0.02, 0.2]))
            outcome.scenario = f"{burst} on {hosts[0].name}"
            await asyncio.gather(burst.run(cluster, hosts[0], contract), asyncio.sleep(OBSERVE_S))
        else:
            servers = [cluster.leader] if plan.hits_leader else cluster.followers
            server = (await wait_for_heartbeat(cluster, servers) if plan.at_heartbeat else None) or rng.choice(servers)
            outcome.scenario = f"{'leader' if plan.hits_leader else 'follower'} {server.name}: {plan.fault}"
            cluster.record(server.name, f"fault: {plan.fault}")
            remaining_fault.callback(faults[plan.fault](server))
            if plan.heals_after_s is not None:
                await asyncio.sleep(plan.heals_after_s)
                cluster.record(server.name, "recovered")
                remaining_fault.close()
            await asyncio.sleep(OBSERVE_S if plan.heals_after_s is None else 2 * RESUME_S)
    for name, problem in (await lasting_problems(cluster, remaining_fault.close)).items():
        contract.fail(f"the agent {name}", f"still reports after the fault: {problem}")
    outcome.counts.update({f"contract: {name}": count for name, count in contract.counts.items()})
    outcome.counts[f"single fault: {plan.fault}"] += 1
