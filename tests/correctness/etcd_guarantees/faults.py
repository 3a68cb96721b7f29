"""Faults of real processes that all workloads use, and the deadline for recovering from them."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random

from tests.correctness.etcd_guarantees.targets import Coordd, Process, Target

DEADLINE_S = 120.0
"""Time for anything that must happen eventually, on an overloaded machine."""
OUTAGE_S = 8.0
"""Duration of a loss of quorum. It exceeds the 7 s after which servers give up a request."""


class StalledError(Exception):
    """The cluster did not recover, or a watch did not catch up."""


@asynccontextmanager
async def deadline(what: str) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(DEADLINE_S):
            yield
    except TimeoutError:
        raise StalledError(f"timed out after {DEADLINE_S:g} s waiting for {what}") from None


async def find_leader(target: Target) -> Process:
    async with deadline("a leader"):
        while (leader := await asyncio.to_thread(target.leader)) is None:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    return leader


async def inject(target: Target, kind: str, random: Random) -> None:
    """Kill, pause or isolate processes, and bring them back after some time."""
    if kind.startswith("isolate"):
        assert isinstance(target, Coordd)
        # An agent stays with the isolated leader, which must not confirm its reads.
        isolated = [random.choice(target.endpoints), *([await find_leader(target)] if "leader" in kind else [])]
        ports = {port for process in isolated for port in await asyncio.to_thread(process.local_ports)}
        target.network.isolate([process.name for process in isolated], ports)
        await asyncio.sleep(random.uniform(2, 4))
        target.network.heal()
        return
    victims = [random.choice(target.endpoints) if kind.endswith("endpoint") else await find_leader(target)]
    duration = random.uniform(0.2, 2.5)
    if kind == "lose_quorum":
        victims.append(random.choice([server for server in target.servers if server not in victims]))
        duration = OUTAGE_S
    interrupt, repair = (Process.pause, Process.resume) if "pause" in kind else (Process.kill, Process.start)
    for victim in victims:
        victim.check_alive()
        interrupt(victim)
    await asyncio.sleep(duration)
    for victim in victims:
        repair(victim)
