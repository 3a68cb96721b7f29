"""The contract for partial failures, checked through the agents.

If one server of three or its links crash, stall, slow down or drop traffic:

- small writes and check results resume within 5 s,
- a lock with the default TTL is kept: a native lock, a Consul session on a node, and an etcd lease,
- no healthy node is marked as failed, and no healthy instance leaves DNS.

    async with Contract(cluster) as contract:
        cluster.leader.pause()
        await asyncio.sleep(OBSERVE_S)
    assert contract.violations == {}
"""

import asyncio
import contextlib
import itertools
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, Self

from coordd.access.authorizer import ALLOW_ALL
from coordd.messages.query import ListChecks
from coordd.state.machine import Machine
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.grpc import GrpcError
from tests.correctness.sim.agents.host import SimulatedHost
from tests.correctness.sim.agents.http import Response
from tests.correctness.sim.agents.switch import Undo
from tests.support.waiting import eventually

RESUME_S = 5.0
TTL_S = 15
OBSERVE_S = TTL_S + 3.0
"""Long enough for a lock to be lost."""
_RENEW_S = TTL_S / 3
_PAUSE_S = 0.5
"""The time between two writes, check results or DNS queries of a host."""
_RETRY_S = 0.1
_CHECK = "flapping"


class _ExpiredError(Exception):
    """The cluster no longer has the session or lease."""


async def lasting_problems(cluster: SimulatedCluster, undo: Undo = lambda: None) -> dict[str, str]:
    """End a fault, and return the problems that agents still report after `OBSERVE_S`, by host."""
    undo()
    clients = {name: host.client(cluster.token) for name, host in cluster.hosts.items()}
    deadline = time.monotonic() + OBSERVE_S
    while True:
        reports = {name: str((await client.info()).figures["problem"]) for name, client in clients.items()}
        if not any(reports.values()) or time.monotonic() >= deadline:
            return {name: problem for name, problem in reports.items() if problem}
        await asyncio.sleep(_PAUSE_S)


class Contract:
    """Runs its clients on all hosts of a cluster, whose agents are started and stay healthy."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.violations: dict[str, str] = {}
        """The first violation for each subject, such as "the etcd lease on h1"."""
        self.counts: Counter[str] = Counter()
        self.longest_wait_s: dict[str, float] = {}
        """For each host's writes and check results."""
        self.saturated: set[str] = set()
        """Hosts whose own link is full. Their writes and check results have no deadline."""
        self._cluster = cluster
        self._rng = cluster.rng.branch("contract")
        self._hosts = list(cluster.hosts.values())
        self._statuses: dict[tuple[str, str], str] = {}
        """The checks in the newest state, by node and ID."""
        self._applied = 0
        self._on_applied = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        await asyncio.gather(*map(self._register, self._hosts))
        self._cluster.on_applied = self._observe
        await asyncio.gather(*map(self._start_clients, self._hosts))
        return self

    async def __aexit__(self, *exception: object) -> None:
        self._cluster.on_applied = lambda machine: None
        for task in self._tasks:
            task.cancel()
        for result in await asyncio.gather(*self._tasks, return_exceptions=True):
            if isinstance(result, Exception):
                raise result

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` until the end of the `async with` block, which raises its exception."""
        self._tasks.append(asyncio.create_task(work))

    def fail(self, subject: str, violation: str) -> None:
        if subject not in self.violations:
            self.violations[subject] = f"{violation} (at {self._cluster.schedule.now:.1f} s)"
            self._cluster.record("FAIL", f"{subject} {violation}")

    async def _put(self, host: SimulatedHost, target: str, body: object = b"") -> Response:
        return await host.http("PUT", target, body, token=self._cluster.token)

    async def _register(self, host: SimulatedHost) -> None:
        assert (await self._put(host, "/v1/agent/service/register", {"Name": f"web-{host.name}"})).status == 200
        service = {"Name": _CHECK, "Check": {"CheckID": _CHECK, "TTL": "1h", "Status": "passing"}}
        assert (await self._put(host, "/v1/agent/service/register", service)).status == 200

    async def _start_clients(self, host: SimulatedHost) -> None:
        await eventually(partial(self._resolves_next, host))
        await self._hold_native_lock(host)
        await self._hold_consul_lock(host)
        await self._hold_etcd_lease(host)
        for work in (self._write, self._report_checks, self._resolve):
            self.spawn(work(host))

    # --- writes and check results -------------------------------------------------------------------------------------

    async def _write(self, host: SimulatedHost) -> None:
        while True:
            await self._pause()
            async with self._timed("writes", host) as errors:
                while (response := await self._put(host, f"/v1/kv/small/{host.name}", b"1")).status != 200:
                    errors.append(response.text)
                    await asyncio.sleep(_RETRY_S)

    async def _report_checks(self, host: SimulatedHost) -> None:
        for verb, status in itertools.cycle([("fail", "critical"), ("pass", "passing")]):
            await self._pause()
            async with self._timed("check results", host) as errors:
                while (response := await self._put(host, f"/v1/agent/check/{verb}/{_CHECK}")).status != 200:
                    errors.append(response.text)
                    await asyncio.sleep(_RETRY_S)
                while self._statuses.get((host.name, _CHECK)) != status:
                    self._on_applied.clear()
                    await self._on_applied.wait()

    async def _pause(self) -> None:
        await asyncio.sleep(_PAUSE_S * self._rng.uniform(0.5, 1.5))

    @contextlib.asynccontextmanager
    async def _timed(self, what: str, host: SimulatedHost) -> AsyncIterator[list[str]]:
        """Require that the block ends within `RESUME_S`. It adds its errors to the yielded list."""
        subject, began, errors = f"{what} on {host.name}", time.monotonic(), list[str]()
        try:
            yield errors
            self.counts[what] += 1
        finally:
            waited_s = time.monotonic() - began
            self.longest_wait_s[subject] = max(waited_s, self.longest_wait_s.get(subject, 0.0))
            if waited_s > RESUME_S and host.name not in self.saturated:
                self.fail(subject, f"waited {waited_s:.1f} s" + (f": {errors[-1]}" if errors else ""))

    # --- locks --------------------------------------------------------------------------------------------------------

    async def _hold_native_lock(self, host: SimulatedHost) -> None:
        on_lost = partial(self.fail, f"the native lock on {host.name}", "was lost")
        await host.client(self._cluster.token).lock(f"native/{host.name}", on_lost=on_lost).acquire()

    async def _hold_consul_lock(self, host: SimulatedHost) -> None:
        session = (await self._put(host, "/v1/session/create", {"TTL": f"{TTL_S}s"})).json["ID"]
        assert (await self._put(host, f"/v1/kv/consul/{host.name}?acquire={session}")).json is True

        async def renew() -> bool:
            status = (await self._put(host, f"/v1/session/renew/{session}")).status
            if status == 404:
                raise _ExpiredError
            return status == 200

        self.spawn(self._keep_alive(f"the Consul session on {host.name}", renew))

    async def _hold_etcd_lease(self, host: SimulatedHost) -> None:
        token = self._cluster.token
        lease = (await host.etcd("etcdserverpb.Lease/LeaseGrant", token, TTL=TTL_S)).ID

        async def renew() -> bool:
            try:
                reply = await host.etcd("etcdserverpb.Lease/LeaseKeepAlive", token, ID=lease)
            except GrpcError:
                return False
            if reply.TTL <= 0:
                raise _ExpiredError
            return True

        self.spawn(self._keep_alive(f"the etcd lease on {host.name}", renew))

    async def _keep_alive(self, subject: str, renew: Callable[[], Awaitable[bool]]) -> None:
        """Renew as a holder does, which gives up one TTL after it sent the last successful renewal."""
        try:
            async with asyncio.timeout(TTL_S) as ttl:
                await asyncio.sleep(self._rng.uniform(0, _RENEW_S))
                while True:
                    sent_at = time.monotonic()
                    if await renew():
                        self.counts["renewals"] += 1
                        ttl.reschedule(sent_at + TTL_S)
                        await asyncio.sleep(sent_at + _RENEW_S - time.monotonic())
                    else:
                        await asyncio.sleep(_RETRY_S)
        except TimeoutError:
            self.fail(subject, f"was lost: no renewal succeeded for {TTL_S} s")
        except _ExpiredError:
            self.fail(subject, "was lost: the cluster has ended it")

    # --- nodes and DNS ------------------------------------------------------------------------------------------------

    def _observe(self, machine: Machine) -> None:
        if machine.applied <= self._applied:
            return
        result: Any = machine.query(ListChecks(), ALLOW_ALL).value
        self._applied = machine.applied
        statuses = {(info.node, info.check.id): info.check.status for info in result.checks}
        if statuses != self._statuses:
            self._statuses = statuses
            self._on_applied.set()
        for host in self._hosts:
            if statuses[host.name, "serfHealth"] != "passing":
                self.fail(f"the node {host.name}", "was marked as failed")

    async def _resolve(self, host: SimulatedHost) -> None:
        while True:
            await self._pause()
            if not await self._resolves_next(host):
                self.fail(f"DNS on {host.name}", "lacks a healthy instance of another host")

    async def _resolves_next(self, host: SimulatedHost) -> bool:
        """Return whether this host's DNS has the instance on the next host."""
        other = self._hosts[(self._hosts.index(host) + 1) % len(self._hosts)]
        return await host.resolve(f"web-{other.name}.service.coord") == [other.settings.address]
