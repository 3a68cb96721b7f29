"""Servers on loopback, a client to fill them, and a meter for their costs."""

import asyncio
import contextlib
import hashlib
import itertools
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil

from coordd.client.aio import AsyncClient
from coordd.errors import CoorddError
from coordd.messages.client import InfoRequest
from coordd.messages.command import AclBootstrap, Command
from coordd.messages.levels import SUPPORTED
from coordd.processes.children import wait_for
from coordd.testing.programs import LocalAgent, LocalProgram, LocalServer
from tests.bench.scale.clock import SharedClock
from tests.bench.scale.server import Counter, open_counters
from tests.bench.shared import cpu_seconds
from tests.support.launchers import command_launcher
from tests.support.ports import own_ports

TIMEOUT = 120.0
ROOT = Path(__file__).parents[3]
_WINDOW = 64
"""Writes in flight while a cluster is filled."""


@dataclass
class Cost:
    """What a block has cost. The counters are sums over the servers."""

    cpu: dict[str, float] = field(default_factory=dict)
    """Seconds, by process name."""
    seconds: float = 0.0
    """Simulated time."""
    real_seconds: float = 0.0
    longest_turn: float = 0.0
    sent_bytes: float = 0.0
    elections: int = 0
    failed_doomed: int = 0
    failed_others: int = 0

    @property
    def total_cpu(self) -> float:
        return sum(self.cpu.values())

    @property
    def busiest_cores(self) -> float:
        return max(self.cpu.values()) / self.seconds


class MeasuredCluster(contextlib.ExitStack):
    """Servers with default settings. All processes exit with the block."""

    def __init__(self, count: int = 1, slowdown: float | None = None) -> None:
        """With `slowdown`, the servers run on simulated time."""
        super().__init__()
        self.is_simulated = slowdown is not None
        self.slowdown = slowdown or 1.0
        self.workers = itertools.count()
        """Numbers for the processes of simulated agents."""
        self.token = ""
        self._count = count
        self._agent: LocalAgent | None = None
        self._client: AsyncClient | None = None

    def __enter__(self) -> MeasuredCluster:
        with contextlib.ExitStack() as on_error:
            on_error.callback(self.close)
            self._directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="scale-")))
            self.clock = SharedClock(self._directory / "clock", self.slowdown)
            self._runner = self.enter_context(asyncio.Runner())
            names = [f"s{number}" for number in range(self._count)]
            self.servers = [LocalServer(self._directory / name, name, tuple(own_ports(2))) for name in names]
            self._counters = [open_counters(server.directory / "counters") for server in self.servers]
            entries = [server.entry for server in self.servers]
            for server in self.servers:
                server.configure("scale", {"bootstrap": server is self.servers[0], "servers": entries})
                self.start(server)
            self.leader()
            on_error.pop_all()
        return self

    def start(self, server: LocalServer) -> None:
        command = [sys.executable, "-m", "tests.bench.scale.server", str(server.directory / "counters")]
        command += [str(self.clock.path) if self.is_simulated else "", "--config", str(server.config)]
        server.launcher = command_launcher([*command, "--log-format", "json"], PYTHONPATH=str(ROOT))
        server.start()
        self.callback(server.kill)

    @property
    def timeout(self) -> float:
        """Real seconds after which a case gives up waiting."""
        return TIMEOUT * self.slowdown * (3 if self.is_simulated else 1)

    @property
    def running(self) -> list[LocalServer]:
        return [server for server in self.servers if server.running]

    def info(self, server: LocalServer) -> dict[str, Any]:
        client = self._runner.run(self._connect())
        return self._runner.run(client.request(InfoRequest(), server=server.client_address)).figures

    def leader(self) -> LocalServer:
        """Wait for a leader at the newest feature level."""

        def leads(server: LocalServer) -> bool:
            with contextlib.suppress(CoorddError):
                info = self.info(server)
                return info["role"] == "leader" and info["feature_level"] == SUPPORTED
            return False

        return wait_for("an election", lambda: next(filter(leads, self.running), None), TIMEOUT, 0.1)

    def write(self, commands: Iterable[Command]) -> int:
        """Write the commands, several at a time, and return the index of the last."""
        return self._runner.run(self._write(iter(commands)))

    async def _write(self, commands: Iterator[Command]) -> int:
        async def write_some() -> int:
            return max([(await client.write(command, numbered=False)).index for command in commands], default=0)

        client = await self._connect()
        return max(await asyncio.gather(*(write_some() for _ in range(_WINDOW))))

    async def _connect(self) -> AsyncClient:
        if self._client is None:
            self._client = AsyncClient([server.address for server in self.servers], timeout=TIMEOUT)
            self.callback(self._client.close)
        self._client.token = self.token
        return self._client

    def enable_acls(self) -> None:
        self.write([AclBootstrap("root", hashlib.sha256(b"secret").digest())])
        self.token = "secret"

    def start_agent(self, name: str = "real", **settings: Any) -> LocalAgent:
        """Start a real agent, whose CPU time is measured too."""
        agent = self._agent = LocalAgent(self._directory / f"agent-{name}", name, tuple(own_ports(2)))
        agent.configure(self.servers, settings)
        agent.start()
        self.callback(agent.kill)
        agent.wait_ready()
        return agent

    def http(self, method: str, path: str, body: bytes | None = None) -> bytes:
        """Send a request to the real agent."""
        assert self._agent is not None
        request = urllib.request.Request(self._agent.http + path, body, {"X-Consul-Token": self.token}, method=method)
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=TIMEOUT) as response:
            return response.read()

    def sleep(self, seconds: float) -> None:
        """Wait for this much simulated time."""
        end = self.clock.now() + seconds
        wait_for(f"the end of {seconds:g} simulated seconds", lambda: self.clock.now() >= end, self.timeout, 0.02)

    def delay_requests(self, seconds: float) -> None:
        """Make every request block its server for this much simulated time."""
        for counters in self._counters:
            counters[Counter.REQUEST_DELAY] = seconds * self.slowdown

    def memory(self) -> int:
        """Return the resident bytes of the largest server."""
        return max(psutil.Process(server.pid).memory_info().rss for server in self.running)

    def total(self, counter: Counter) -> float:
        return sum(counters[counter] for counters in self._counters)

    def _programs(self) -> list[LocalProgram]:
        return [*self.running, *filter(None, [self._agent])]

    @contextlib.contextmanager
    def measure(self) -> Iterator[Cost]:
        """Measure a block. The result is complete after it, and omits the CPU time of killed servers."""
        for counters in self._counters:
            counters[Counter.MAX_TURN] = 0
        before = {counter: self.total(counter) for counter in Counter}
        cpu = {program.pid: cpu_seconds(program.pid) for program in self._programs()}
        started, real_start, cost = self.clock.now(), time.monotonic(), Cost()
        yield cost
        cost.seconds, cost.real_seconds = self.clock.now() - started, time.monotonic() - real_start
        cost.cpu = {program.name: cpu_seconds(program.pid) - cpu.get(program.pid, 0) for program in self._programs()}
        cost.longest_turn = max(counters[Counter.MAX_TURN] for counters in self._counters)
        added = {counter: int(self.total(counter) - before[counter]) for counter in Counter}
        cost.sent_bytes, cost.elections = added[Counter.SENT_BYTES], added[Counter.ELECTIONS]
        cost.failed_doomed, cost.failed_others = added[Counter.FAILED_DOOMED], added[Counter.FAILED_OTHERS]
