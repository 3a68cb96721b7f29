"""The simulated cluster for tests of an agent's components: one real server, and a real client behind
a `Proxy`.

    async def test_own_token_is_resolved(cluster: UnitCluster) -> None:
        cluster.state.done(KvPut("a", b"1"))
        component = Component(cluster.agent_client)
"""

import asyncio
import dataclasses
import hashlib
from collections.abc import Coroutine
from typing import Any, Self
from unittest import mock

from coordd.errors import request_error
from coordd.messages.client import Error, ReplyBody, Written
from coordd.messages.command import Command, CommandResult, Register, ServiceDefinition
from coordd.messages.query import Catalog, CatalogEntry, Health, NodeCatalog, ServiceHealth
from coordd.raft.settings import RaftSettings
from coordd.server.settings import ClientSettings
from coordd.state.limits import Limits
from coordd.state.machine import Machine
from tests.correctness.sim.agents.cluster import CLIENT_HOST, TUNING, SimulatedCluster
from tests.correctness.sim.agents.connections import VirtualConnector
from tests.correctness.sim.agents.loop import DeadlockError, running_loop
from tests.correctness.sim.agents.server import ServerOptions, SocketServer
from tests.correctness.sim.virtual.machine import WatchedMachine
from tests.correctness.sim.virtual.network import Conditions
from tests.support.state.empty import empty_state_file
from tests.support.state.harness import StateHarness
from tests.support.waiting import eventually
from tests.unit.agent.support.proxy import Proxy

SERVER = "here"
SETTLE_S = 0.01
"""Enough for a change to reach the subscribers."""
_TUNING = dataclasses.replace(
    TUNING,
    raft=RaftSettings(heartbeat_interval=10.0, election_timeout=30.0, max_election_timeout=60.0, lease_duration=24.0),
    write_latency=1e-5,
    loop_latency=1e-5,
)
"""An idle server costs almost no CPU time, and a request takes a fraction of a millisecond."""
_FIRST_TICK_S = 0.015
_MAX_TICKS = 600
"""Five minutes by default, so a blocking query that misses its change fails instead of timing out."""
_BOOKKEEPING = ("meta", "clients")
_NO_NODE_FAILURES = ClientSettings(heartbeat_timeout_ms=10**9, reap_after_s=10**9)
"""Most tests register nodes that send no heartbeats."""


def secret_hash(secret: str) -> bytes:
    return hashlib.sha256(secret.encode()).digest()


class UnitCluster(SimulatedCluster):
    """One server on the host `here`. `options` are fields of `ServerOptions`."""

    def __init__(
        self,
        *,
        seed: int = 0,
        tick_s: float = 0.5,
        address: str = "10.0.0.1",
        state_limits: Limits | None = None,
        **options: Any,
    ) -> None:
        options = {"clients": _NO_NODE_FAILURES, "tick_s": _FIRST_TICK_S, **options}
        self._tick_s = tick_s
        super().__init__(seed=seed, options=ServerOptions(**options), tuning=_TUNING)
        self.network.usual = Conditions(min_delay=1e-5, mean_delay=0.0)
        self._addresses = {SERVER: f"{address}:8311"}
        self._limits = state_limits or Limits()
        self.proxy = Proxy(VirtualConnector(self.switch, CLIENT_HOST))
        self.loop = running_loop()
        self.state = _ServerState(self)
        self._tasks: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> Self:
        with mock.patch.object(WatchedMachine, "open", self._create_state):
            await super().__aenter__()
        self.schedule.after(_MAX_TICKS * self._tick_s, self._abort)
        self.agent_client = self.client(connector=self.proxy)
        """The client for the components under test."""
        await self.agent_client.servers()
        return self

    async def bootstrap(self) -> None:
        await super().bootstrap()
        await asyncio.sleep(2 * _FIRST_TICK_S)  # for the new leader's own entries
        self.server.tick_s = self.server.loop.tick_s = self._tick_s

    def _abort(self) -> None:
        """Fail a test that hangs. Virtual time would pass forever."""
        if self.server.up:
            raise DeadlockError(f"the test is still running after {self.schedule.now:.0f} s of virtual time")

    def _create_state(self, path: str, *, examined: bool) -> WatchedMachine:
        return WatchedMachine(empty_state_file(path, self._limits), path)

    async def _close(self) -> None:
        while self._tasks:
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(self._tasks)
        await super()._close()

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task that is cancelled with the cluster. Its exception fails the test."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._task_done)
        return task

    def _task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.errors.append(error)

    @property
    def server(self) -> SocketServer:
        return self.servers[SERVER]

    async def apply(self, command: Command) -> Any:
        """Commit a command, wait until subscribers have the change, and return the result."""
        result = self.state.run(command)
        await asyncio.sleep(SETTLE_S)
        return result

    def digests(self) -> dict[str, int]:
        """Return the digest of each table, without those that even a failed write changes."""
        machine = self.server.machine
        machine.commit()
        return {table: digest for table, digest in machine.digests.items() if table not in _BOOKKEEPING}

    def register(self, service: str, address: str = "10.0.0.1", node: str = "h1") -> Health:
        """Register or move an instance, and return all instances of its service."""
        self.state.done(Register(node, "10.0.0.1", services=(ServiceDefinition(service, service, address=address),)))
        return self.state.get(Health, ServiceHealth(service))

    def entry(self, node: str) -> CatalogEntry | None:
        return next(iter(self.state.get(Catalog, NodeCatalog(node)).entries), None)

    async def disconnect(self) -> None:
        """Close the server's connections and refuse new ones. `state` still works."""
        self.server.socket.close()
        await eventually(lambda: not self.agent_client.connected)

    async def reconnect(self) -> None:
        self.switch.listeners[self.server.address] = self.server.socket
        await eventually(lambda: self.agent_client.connected)


class _ServerState(StateHarness):
    """The server's state. A command is committed without authorization, while the test's loop is
    blocked."""

    def __init__(self, cluster: UnitCluster) -> None:
        self._cluster = cluster

    @property
    def machine(self) -> Machine:
        return self._cluster.server.machine

    @property
    def term(self) -> int:
        return self._cluster.server.term

    def run(self, command: Command) -> CommandResult:
        replies: list[ReplyBody] = []
        self._cluster.server.propose(command, replies.append)
        loops = [self._cluster.loop, *(host.loop for host in self._cluster.hosts.values() if host.up)]
        running = [loop for loop in loops if not loop.is_paused]
        for loop in running:
            loop.pause()
        try:
            self._cluster.schedule.run_until(lambda: bool(replies))
        finally:
            for loop in running:
                loop.resume()
        (reply,) = replies
        if isinstance(reply, Error):
            raise request_error(reply.code, reply.text)
        assert isinstance(reply, Written)
        return reply.result

    def content(self) -> dict[str, list[tuple[Any, ...]]]:
        self.machine.commit()
        return {table: rows for table, rows in super().content().items() if table not in _BOOKKEEPING}
