"""One run: rounds of concurrent writes, each followed by a comparison with the model.

In most rounds the leader is killed while writes are in flight. It returns after the round, and catches up
from the log or from a snapshot. The first writes precede `EnableVersions`, so keys have initial values.
"""

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable
from typing import TextIO

from coordd.messages.command import AclPutToken, Command
from coordd.messages.key_versions import DisableVersions, EnableVersions, PurgeVersions
from tests.correctness.sim.agents.applications.processes import virtual_processes
from tests.correctness.sim.agents.cluster import MANAGEMENT_TOKEN, TUNING, SimulatedCluster, accessor_of
from tests.correctness.sim.agents.faults import ServerFaults
from tests.correctness.sim.agents.runs import Outcome, run_virtually, tracing
from tests.correctness.sim.agents.server import ServerOptions
from tests.correctness.sim.agents.versions.checks import Checker, MismatchError
from tests.correctness.sim.agents.versions.model import NS_PER_MS, Model
from tests.correctness.sim.agents.versions.replay import Replay
from tests.correctness.sim.agents.versions.tokens import KEY_RULES, TOKENS
from tests.correctness.sim.agents.versions.workload import (
    APIS,
    CONFIG,
    KEYS,
    LARGE,
    NESTED,
    SHORT_LIVED,
    TREE,
    Workload,
)
from tests.correctness.sim.randomness import SeededRandom
from tests.support.waiting import eventually

_ROUNDS, _WRITERS, _WRITES = 8, 5, 10
_TREE_ROUND, _LARGE_ROUND = 5, 6
"""These come late, because they make each further check more expensive."""
_MAX_AGE_MS = 4_000
_CLEANUP_MS = 2_000
"""How long a leader may take to drop versions that are due."""
_CHECK_MS = 500
"""An upper bound on the duration of one token's check."""
_TUNING = dataclasses.replace(TUNING, checkpoint_entries=40, compact_after_entries=80, trailing_entries=20)
_OPTIONS = ServerOptions(tick_s=0.25)


def run(seed: int, trace_file: TextIO | None = None) -> Outcome:
    async def simulate(outcome: Outcome) -> None:
        async with SimulatedCluster(3, seed=seed, options=_OPTIONS, tuning=_TUNING, trace_file=trace_file) as cluster:
            with tracing(cluster, frames=trace_file is not None), virtual_processes():
                try:
                    await _Simulation(cluster, seed, outcome).run()
                except MismatchError as error:
                    outcome.violations["the history"] = f"differs in {error} (at {cluster.schedule.now:.1f} s)"

    return run_virtually(simulate)


class _Simulation:
    def __init__(self, cluster: SimulatedCluster, seed: int, outcome: Outcome) -> None:
        self._cluster = cluster
        self._rng = SeededRandom(f"versions/{seed}")
        self._tree_api = APIS[seed % len(APIS)]  # so that a few seeds cover all
        self._counts = outcome.counts
        self._model = Model(self._counts)
        self._replay = Replay(self._model, self._counts)
        self._term = 0
        cluster.on_entry = self._replay.on_entry

    async def run(self) -> None:
        await self._provision()
        for number in range(_ROUNDS):
            self._cluster.record("", f"round {number}")
            await self._round(number)
            await self._check_digests()
            for token in TOKENS:
                await self._check_history(token)

    async def _provision(self) -> None:
        cluster = self._cluster
        await cluster.enable_acls()
        for token in TOKENS[1:]:
            await cluster.put_token(token, {"key_prefix": KEY_RULES[token], "session_prefix": {"": "write"}})
        for name in ("h1", "h2"):
            await cluster.start_agent(name)
        self._operator = cluster.client(timeout=60)
        await self._operator.write(AclPutToken(accessor_of(MANAGEMENT_TOKEN), b"", (), "operators", management=True))
        self._workload = Workload(cluster, self._model, self._replay, self._rng.branch("workload"), self._counts)
        await _repeat(self._workload.write_randomly, 2 * _WRITES)

    async def _round(self, number: int) -> None:
        workload, rng = self._workload, self._rng
        await self._prepare(number)
        work = [self._operate(number), *(_repeat(workload.write_randomly, _WRITES) for _ in range(_WRITERS))]
        if number == _TREE_ROUND:
            work.append(workload.delete_tree(self._tree_api))
            work += (_repeat(workload.write_into_tree, _WRITES) for _ in range(_WRITERS))
        if number == _LARGE_ROUND:
            work.append(_repeat(workload.write_large_value, 20))
        writes = asyncio.gather(*work)
        await asyncio.sleep(rng.uniform(0, 0.012 if number == _TREE_ROUND else 0.06))
        if rng.happens(0.3) or not self._cluster.has_leader:
            await writes
            return
        self._counts["leader kills"] += 1
        restart = ServerFaults(self._cluster, rng).total[rng.choice(("crash", "power cut"))](self._cluster.leader)
        await writes
        restart()

    async def _prepare(self, number: int) -> None:
        """Make the changes whose result would depend on the timing of the cleanup if writes overlapped them."""
        if number and self._rng.happens(0.3):
            await self._settle()
            await self._operator.write(self._toggle(SHORT_LIVED, _MAX_AGE_MS))
        if number == _TREE_ROUND:
            await self._workload.fill_tree()
        if number == _LARGE_ROUND + 1:
            await self._operator.write(EnableVersions(LARGE, max_bytes=4 << 20))
            await asyncio.sleep(_CLEANUP_MS / 1000)
            await self._settle()  # a write would renew the model's copy of a deletion that has expired meanwhile

    async def _operate(self, number: int) -> None:
        """Change settings, purge a key and rename a token, among the writes."""
        rng, token = self._rng, self._rng.choice(TOKENS[1:])
        commands: list[Command] = [
            self._toggle(rng.choice((CONFIG, NESTED, NESTED)) if number else CONFIG),
            AclPutToken(accessor_of(token), b"", (token,), f"{token} of round {number}"),
            PurgeVersions(rng.choice(KEYS)),
        ]
        if not number:
            commands += [
                self._toggle(SHORT_LIVED, _MAX_AGE_MS),
                EnableVersions(TREE),
                EnableVersions(LARGE, max_bytes=5 << 20),
            ]
        for command in commands:
            await asyncio.sleep(rng.uniform(0, 0.02))
            await self._operator.write(command)

    def _toggle(self, prefix: str, max_age_ms: int | None = None) -> Command:
        if self._model.prefix_of(prefix) == prefix and self._rng.happens(0.5):
            return DisableVersions(prefix)
        return EnableVersions(prefix, self._rng.choice((2, 3, 8, 20)), max_age_ms)

    async def _settle(self) -> None:
        """Wait until no version has just expired or is about to, so that the contract allows only one history."""
        model = self._model
        while True:
            await self._workload.barrier()
            remaining_ms = [(deadline - model.now) / NS_PER_MS for deadline in model.deadlines().values()]
            is_new_leader = self._term != self._cluster.leader.term
            self._term = self._cluster.leader.term
            if not is_new_leader and not any(-_CLEANUP_MS < each < _CHECK_MS for each in remaining_ms):
                model.expire()
                return
            await asyncio.sleep(0.5)

    async def _check_history(self, token: str) -> None:
        while True:
            await self._settle()
            sessions = len(self._replay.sessions)
            try:
                await self._workload.with_library(token, Checker(self._model, token, self._rng, self._counts).check)
            except MismatchError:
                if len(self._replay.sessions) == sessions:  # otherwise one has expired during the check
                    raise
            else:
                return

    async def _check_digests(self) -> None:
        servers = self._cluster.servers.values()
        await eventually(lambda: len({server.machine.applied for server in servers}) == 1, "the servers to catch up")
        digests = {server.name: server.machine.digest for server in servers}
        if len(set(digests.values())) > 1:
            raise MismatchError(f"the digests: {digests}")


async def _repeat(write: Callable[[], Awaitable[None]], times: int) -> None:
    for _ in range(times):
        await write()
