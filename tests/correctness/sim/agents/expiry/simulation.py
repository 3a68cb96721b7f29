"""One run with keys that expire: first faults, then calm until the last key has ended.

A run has either restores or a Raft group. In each cluster, one server's clock is set forward and back. The replicated
time may start ahead of the clocks, and an outage of all servers leaves it behind them.
"""

import asyncio
import contextlib
import io
import time
from typing import TextIO

from coordd.backups.archive_file import ArchiveWriter
from coordd.client.recipes import archives
from coordd.errors import CoorddError
from coordd.messages.client import TransferRequest
from coordd.messages.command import KvPut
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.expiry import group
from tests.correctness.sim.agents.expiry.keys import LATE_S, ExpiringKeys
from tests.correctness.sim.agents.faults import ServerFaults
from tests.correctness.sim.agents.runs import Outcome, run_virtually
from tests.correctness.sim.randomness import SeededRandom

_FAULTS_S, _CALM_WRITES_S = 15.0, 8.0
_RECOVERY_S = 4.0
"""The time after the last fault in which connections return, and intents are resolved."""
_CHECK_S = 0.25
_TTLS = (1.0, 1.0, 1.0, 2.0, 2.0, 5.0, 30.0)
_LONG_TTL = 150.0
"""Longer than an outage and the minute that follows it."""
_STEPS_S = (3.0, 30.0, 3_600.0, 300_000.0)
_OUTAGES_S = (0.0, 0.0, 20.0, 70.0)


def run(seed: int, trace_file: TextIO | None = None) -> Outcome:
    rng = SeededRandom(f"expiry/{seed}")

    async def simulate(outcome: Outcome) -> None:
        async with contextlib.AsyncExitStack() as stack:
            cluster = await stack.enter_async_context(SimulatedCluster(3, seed=seed, trace_file=trace_file))
            runs = [_Run(cluster, "expiring/", rng.branch("root"), outcome)]
            if has_group := rng.happens(0.35):
                second = await stack.enter_async_context(SimulatedCluster(3, seed=-seed, trace_file=trace_file))
                await stack.enter_async_context(group.joined(cluster, second, rng.branch("link")))
                runs.append(_Run(second, group.PREFIX, rng.branch("group"), outcome))
            ahead_s = rng.choice([0.0, 0.0, 30.0, 61.0, 300_000.0])
            async with asyncio.TaskGroup() as tasks:
                for each in runs:
                    tasks.create_task(each.run(runs, ahead_s, restores=not has_group))

    return run_virtually(simulate)


class _Run:
    """The writers, faults and checks of one cluster."""

    def __init__(self, cluster: SimulatedCluster, prefix: str, rng: SeededRandom, outcome: Outcome) -> None:
        self._cluster = cluster
        self._rng = rng
        self._outcome = outcome
        self._keys = ExpiringKeys(cluster, prefix, outcome)
        self._client = cluster.client()
        self._has_faults = True
        self._calm_since = self._writes_until = float("inf")
        self._term = 0

    async def run(self, runs: list[_Run], ahead_s: float, *, restores: bool) -> None:
        """`runs` begins with the root cluster. The replicated time starts `ahead_s` ahead of the clocks."""
        rng, root = self._rng, runs[0]
        await self._client.write(KvPut(self._keys.other_key, b""))  # starts the replicated time
        for server in self._cluster.servers.values():
            server.clock.set_wall(-ahead_s)
        self._keys.observe()
        ttls = (*_TTLS, _LONG_TTL) if rng.happens(0.3) else _TTLS
        writers = [(self._client, "")] + ([] if self is root else [(root._client, root._keys.other_key)])
        async with asyncio.TaskGroup() as tasks:
            writing = [
                tasks.create_task(
                    self._keys.write(
                        lambda client=client: client,
                        rng.branch(f"writer {other_key}"),
                        ttls=ttls,
                        interval_s=0.7,
                        until=lambda: time.monotonic() > self._writes_until,
                        other_key=other_key,
                    )
                )
                for client, other_key in writers
            ]
            await self._inject_faults(restores=restores)
            self._has_faults = False
            while any(each._has_faults for each in runs):  # noqa: ASYNC110
                await asyncio.sleep(_CHECK_S)
            self._calm_since = time.monotonic() + _RECOVERY_S
            self._writes_until = time.monotonic() + _CALM_WRITES_S
            # While a server is down, one clock that is ahead can give a key a later date.
            horizon = time.time() - ahead_s + _CALM_WRITES_S + _LONG_TTL + LATE_S
            while not self._outcome.violations and (
                self._keys.pending(horizon) or not all(map(asyncio.Task.done, writing))
            ):
                await asyncio.sleep(_CHECK_S)
                self._check_delays(time.time() - ahead_s)
            self._outcome.counts["TTL: keys left with a far date"] += len(self._keys.pending())

    def _check_delays(self, wall: float) -> None:
        term = max(server.term for server in self._cluster.servers.values())
        if term != self._term:
            self._term, self._calm_since = term, max(self._calm_since, time.monotonic())
        self._keys.check_delays(self._calm_since, wall)

    async def _inject_faults(self, *, restores: bool) -> None:
        rng, servers = self._rng, list(self._cluster.servers.values())
        async with asyncio.TaskGroup() as tasks:
            end = time.monotonic() + _FAULTS_S
            tasks.create_task(self._fail_servers(rng.branch("servers"), end))
            tasks.create_task(self._step_clock(rng.branch("clock"), end))
            if restores and rng.happens(0.6):
                tasks.create_task(self._restore(rng.branch("restore")))
        if outage_s := rng.choice(_OUTAGES_S):
            self._record("outage")
            for server in servers:
                server.crash()
            await asyncio.sleep(outage_s)
            for server in servers:
                server.start()

    async def _fail_servers(self, rng: SeededRandom, end: float) -> None:
        cluster = self._cluster
        faults = ServerFaults(cluster, rng).total
        while time.monotonic() < end:
            await asyncio.sleep(rng.expovariate(0.5))
            if rng.happens(0.3):
                self._record("leadership transfer")
                with contextlib.suppress(CoorddError):
                    await self._client.request(TransferRequest(), timeout=1.0)
                continue
            is_leader = cluster.has_leader and rng.happens(0.6)
            self._record(kind := rng.choice(list(faults)))
            undo = faults[kind](cluster.leader if is_leader else rng.choice(list(cluster.servers.values())))
            await asyncio.sleep(rng.choice([0.2, 1.0, 3.0]))
            undo()

    async def _step_clock(self, rng: SeededRandom, end: float) -> None:
        """Step the first leader's clock, which may stay wrong to the end."""
        clock, wrong_s = self._cluster.leader.clock, 0.0
        while time.monotonic() < end:
            await asyncio.sleep(rng.uniform(0.5, 6.0))
            step = -wrong_s if wrong_s and rng.happens(0.5) else rng.choice(_STEPS_S) * rng.choice([1, -1])
            self._record("clock step", step)
            clock.set_wall(step)
            wrong_s += step

    async def _restore(self, rng: SeededRandom) -> None:
        await asyncio.sleep(rng.uniform(2.0, 8.0))
        with contextlib.suppress(CoorddError):
            self._keys.backup_begins()
            writer = ArchiveWriter(io.BytesIO())
            backup = writer.unpacked(await self._client.follow(archives.save(writer)))
            await asyncio.sleep(rng.uniform(0.0, 6.0))
            await self._client.follow(archives.restore(backup.meta.info, backup.chunks()))
            self._record("restore")

    def _record(self, fault: str, detail: object = None) -> None:
        self._outcome.counts[f"fault: {fault}"] += 1
        self._cluster.record("", f"fault: {fault}", detail)
