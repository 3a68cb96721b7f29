"""The hosts of a simulated installation, with their files, their logs and the network between them."""

import asyncio
import contextlib
import itertools
import json
import logging
import shutil
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TextIO

from coordd.settings.environment import AGENT, load_settings
from coordd.settings.formats import JOIN_PORT, split_seed
from coordd.transport.security import ClusterSecret
from coordd_agent.runtime.internal_errors import INTERNAL_ERRORS
from coordd_agent.settings import AgentSettings
from tests.correctness.sim.agents import http
from tests.correctness.sim.agents.host import SimulatedHost
from tests.correctness.sim.agents.loop import VirtualLoop
from tests.correctness.sim.agents.operator.daemon import ServerProcess
from tests.correctness.sim.agents.operator.seams import Machine, virtual_machines, virtual_platform
from tests.correctness.sim.agents.switch import Switch
from tests.correctness.sim.agents.system import virtual_system
from tests.correctness.sim.randomness import SeededRandom
from tests.correctness.sim.simulation import memory_directory
from tests.correctness.sim.virtual.network import Link, Network
from tests.correctness.sim.virtual.partitions import between

CLUSTER_NAME = "prod"
HEARTBEAT_TIMEOUT_S = 6
_POLL_S = 0.1
_TUNING = f"""
raft = {{ heartbeat_ms = 400, election_ms = 1200 }}
clients = {{ heartbeat_interval_ms = 2000, heartbeat_timeout_ms = {HEARTBEAT_TIMEOUT_S * 1000} }}
storage = {{ reserve_mib = 0, scrub_interval_s = 3600, state_checkpoint_ms = 60000 }}
"""
"""Idle virtual time is most of a run's CPU time."""

Settings = dict[str, Any]


def ips_in(settings: Settings) -> set[str]:
    """Return the addresses in `join`."""
    return {split_seed(seed)[1].rpartition(":")[0] for seed in settings["join"]}


@dataclass(eq=False)
class Host:
    """A server's machine."""

    name: str
    ip: str
    directory: Path
    settings: Settings
    """The content of its settings file, which is written at each start."""
    process: ServerProcess = field(init=False)
    """The last process. It may have exited."""
    unread: list[str] = field(default_factory=list)
    """The warnings and errors of that process that the operator has not dealt with."""

    @property
    def up(self) -> bool:
        return hasattr(self, "process") and self.process.up

    @property
    def config(self) -> Path:
        return self.directory / "server.toml"

    @property
    def data_dir(self) -> Path:
        return self.directory / "data"

    @property
    def seed(self) -> str:
        """Return its entry for `join`."""
        return f"{self.name}={self.ip}"

    def read_disk(self) -> bytes:
        """Return the content of the files that a server would start from."""
        return b"".join(path.read_bytes() for path in self.data_dir.glob("*") if path.is_file())


@dataclass(eq=False)
class AgentHost(Machine):
    """An agent's machine, which runs one instance of the service `web`."""

    ip: str
    directory: Path
    settings: Settings
    """What the operator edits in its settings file, which is written at each start."""
    port: int = 0
    """The port of its service. Each start changes it, so an outdated catalog entry or cache can't pass a check."""
    process: SimulatedHost = field(init=False)
    unread: list[str] = field(default_factory=list)

    @property
    def name(self) -> str:
        """Return the name that its node should have."""
        return str(self.settings.get("node", self.hostname))

    @property
    def up(self) -> bool:
        return hasattr(self, "process") and self.process.up

    @property
    def data_dir(self) -> Path:
        return self.directory / "data"

    @property
    def join_token_file(self) -> Path:
        return self.directory / "join.token"

    def rename(self, hostname: str) -> None:
        self.hostname = hostname
        self.settings.pop("node", None)


class Site:
    def __init__(self, loop: VirtualLoop, rng: SeededRandom, directory: Path, trace_file: TextIO | None) -> None:
        self.loop = loop
        self.rng = rng
        self.directory = directory
        self.schedule = loop.schedule
        self.network = Network(self.schedule, rng.branch("network"), lambda receiver, message: None)
        self.switch = Switch(self.schedule, self.network, rng.branch("switch"))
        self.hosts: list[Host] = []
        """The machines that exist. Each is meant to be a member."""
        self.retired: list[Host] = []
        self.agents: list[AgentHost] = []
        self.wall_offset_s = 0
        self.errors: list[BaseException] = []
        self.on_start: Callable[[Host], None] = lambda host: None
        self._trace_file = trace_file
        self._machines = self._starts = 0
        self._agent_numbers, self._hostnames, self._ports = (
            itertools.count(1),
            itertools.count(1),
            itertools.count(8080),
        )
        self._secrets = rng.branch("secret")
        self.cluster_keys: list[str] = []
        """The public key of the secret, and during a rotation also that of the previous one."""
        self.generate_secret()

    @property
    def now(self) -> float:
        return self.schedule.now

    def record(self, who: str, what: str) -> None:
        if self._trace_file is not None:
            self._trace_file.write(f"{self.now:9.3f} {who:<8} {what}\n".replace(str(self.directory), ""))

    def sleep(self, seconds: float) -> None:
        self.schedule.run(self.now + seconds)

    def step_wall_clock(self, seconds: int) -> None:
        self.record("all", f"wall clocks advance by {seconds} s")
        self.wall_offset_s += seconds

    def run_until(self, condition: Callable[[], object], seconds: float) -> bool:
        """Return True as soon as the condition holds, or False after `seconds`."""
        deadline = self.now + seconds
        while not condition():
            if self.now >= deadline:
                return False
            self.sleep(_POLL_S)
        return True

    def write_secret(self, name: str, text: str) -> Path:
        path = self.directory / name
        path.touch(mode=0o600)
        path.write_text(text)
        return path

    def generate_secret(self) -> None:
        """Write a new cluster secret, which each server reads at its next start."""
        secret = self._secrets.randbytes(32).hex()
        self.cluster_keys.insert(0, ClusterSecret(secret).pair.public)
        self.secret_file = self.write_secret(f"{secret[:8]}.secret", secret)

    # --- servers ------------------------------------------------------------------------------------------------------

    @property
    def running(self) -> list[Host]:
        return [host for host in self.hosts if host.up]

    def named(self, name: str) -> Host | None:
        return next((host for host in self.hosts if host.name == name), None)

    def new_ip(self) -> str:
        self._machines += 1
        return f"192.0.2.{self._machines}"

    def add_host(self, name: str, ip: str, settings: Settings) -> Host:
        host = Host(name, ip, self.directory / f"{name}-{len(self.hosts) + len(self.retired)}", dict(settings))
        host.directory.mkdir()
        self.hosts.append(host)
        return host

    def start(self, host: Host) -> None:
        def on_log(level: str, event: str, fields: dict[str, object]) -> None:
            line = _log_line(event, fields)
            if level != "debug":
                self.record(host.name, f"{level}: {line}")
            if level in ("warning", "error"):
                host.unread.append(line)

        assert not host.up
        self.record(host.name, f"starts at {host.ip} with {host.settings}")
        own = {"name": host.name, "data_dir": host.data_dir, "secret_file": self.secret_file}
        host.config.write_text(_toml({"cluster_name": CLUSTER_NAME, **own, **host.settings}) + _TUNING)
        self._starts += 1
        host.process = ServerProcess(host.config, host.ip, self.switch, self.rng.branch(self._starts), on_log)
        self.on_start(host)

    def stop(self, host: Host) -> None:
        """Stop a server as systemd does, if it runs."""
        if host.up:
            host.process.terminate()
            assert self.run_until(lambda: not host.up, 5.0), f"{host.name} ignores SIGTERM"
        host.unread.clear()

    def kill(self, host: Host) -> None:
        if host.up:
            self.record(host.name, "is killed")
            host.process.kill()
        host.unread.clear()

    def wipe(self, host: Host) -> None:
        """Kill a server, and empty its disk."""
        self.record(host.name, "loses its data directory")
        if host.up:
            host.process.discard()
        host.unread.clear()
        shutil.rmtree(host.data_dir, ignore_errors=True)

    def retire(self, host: Host) -> None:
        self.wipe(host)
        self.hosts.remove(host)
        self.retired.append(host)

    def isolate(self, host: Host) -> list[Link]:
        """Cut a host off from the other servers. Return the links for `network.reconnect`."""
        self.record(host.name, "is cut off")
        links = between([host.ip], [other.ip for other in self.hosts if other is not host])
        self.network.cut(links)
        return links

    def join_addresses(self, host: Host) -> list[str]:
        """Return the entries of COORD_SERVERS for one server."""
        return [f"{host.ip}:{JOIN_PORT}@{key}" for key in self.cluster_keys]

    # --- agents -------------------------------------------------------------------------------------------------------

    @property
    def agent(self) -> AgentHost:
        """Return the oldest agent, through which keys are written and read."""
        return self.agents[0]

    def current_agent(self) -> AgentHost | None:
        """Return the agent whose code is running."""
        loop = asyncio._get_running_loop()
        return next((agent for agent in self.agents if agent.up and agent.process.loop is loop), None)

    def new_hostname(self) -> str:
        return f"h{next(self._hostnames)}"

    def _new_id(self) -> str:
        return self._secrets.randbytes(16).hex()

    def add_agent(self, hostname: str, settings: Settings) -> AgentHost:
        ip = f"198.51.100.{next(self._agent_numbers)}"
        agent = AgentHost(hostname, self._new_id(), self._new_id(), ip, self.directory / ip, dict(settings))
        (agent.directory / "services.d").mkdir(parents=True)
        self.agents.append(agent)
        return agent

    def start_agent(self, agent: AgentHost) -> None:
        """Start an agent with the files of docs/install.md, plus its address and paths."""
        assert not agent.up
        self.record(agent.name, f"starts at {agent.ip} with {agent.settings}")
        manual = {"join_token_file": "join.token", "services_dir": "services.d", "http": {"address": "127.0.0.1:8500"}}
        own = {"address": agent.ip, "data_dir": agent.data_dir, "local_socket": agent.directory / "agent.sock"}
        config = agent.directory / "agent.toml"
        config.write_text(_toml(agent.settings | manual | own))
        self._write_service(agent)
        settings = load_settings(AgentSettings, config, AGENT, {})
        agent.process = SimulatedHost(settings, self.switch, self.rng.branch(f"agent/{agent.port}"), self.errors.append)
        agent.process.name = agent.ip  # the host on the network, whatever its node is called
        self.loop.run_until_complete(agent.process.start())

    def stop_agent(self, agent: AgentHost, *, power_cut: bool = False) -> None:
        if agent.up:
            self.record(agent.name, "loses power" if power_cut else "stops")
            self.loop.run_until_complete(agent.process.kill() if power_cut else agent.process.stop())
        if power_cut:
            agent.boot_id = self._new_id()
        agent.unread.clear()

    def redeploy(self, agent: AgentHost) -> None:
        """Move the host's service to another port, and reload the agent."""
        self._write_service(agent)
        agent.process.loop.call_soon(agent.process.agent.reload)

    def _write_service(self, agent: AgentHost) -> None:
        agent.port = next(self._ports)
        (agent.directory / "services.d/web.toml").write_text(f'[[services]]\nname = "web"\nport = {agent.port}\n')

    def resolve(self, agent: AgentHost) -> set[tuple[str, int]]:
        """Return the node and port of each instance in an agent's DNS."""
        try:
            records = self.loop.run_until_complete(agent.process.dns("web.service.coord", "SRV")).rr
        except ConnectionError, TimeoutError:  # an agent reopens its listeners when it gets a new id
            return set()
        return {(str(record.rdata.target).partition(".")[0].lower(), record.rdata.port) for record in records}

    def http(self, method: str, target: str, body: object = b"", token: str = "") -> http.Response:
        return self.loop.run_until_complete(self.agent.process.http(method, target, body, token=token))

    def ask_for_problem(self, agent: AgentHost) -> str:
        """Return what `coordctl info problem` prints."""
        with contextlib.closing(agent.process.client()) as client:
            return str(self.loop.run_until_complete(client.info()).figures["problem"])

    @property
    def forwarded_requests(self) -> int:
        """Count the agent's requests that a follower has answered on behalf of its leader."""
        return self.agent.process.agent._client.forwarded_requests

    def close(self) -> None:
        for host in self.running:
            host.process.discard()
        for agent in self.agents:
            self.stop_agent(agent, power_cut=True)
        while tasks := asyncio.all_tasks(self.loop):
            for task in sorted(tasks, key=hash):
                task.cancel()
            self.sleep(_POLL_S)


class _AgentLog(logging.Handler):
    def __init__(self, site: Site) -> None:
        super().__init__(logging.WARNING)
        self._site = site

    def emit(self, record: logging.LogRecord) -> None:
        site, line = self._site, _log_line(record.getMessage(), getattr(record, "facts", {}))
        agent = site.current_agent()
        site.record(agent.name if agent else "coordctl", f"warning: {line}")
        if agent:
            agent.unread.append(line)


@contextlib.contextmanager
def open_site(rng: SeededRandom, trace_file: TextIO | None = None) -> Iterator[Site]:
    """Yield a site without hosts. At the end, an exception that the agent did not expect is raised again."""
    internal_errors = INTERNAL_ERRORS.count
    with contextlib.closing(VirtualLoop()) as loop, virtual_system(loop, rng), memory_directory() as directory:
        site = Site(loop, rng, directory, trace_file)
        handler = _AgentLog(site)
        logging.getLogger().addHandler(handler)
        try:
            machines = virtual_machines(site.current_agent, lambda: site.wall_offset_s)
            with virtual_platform(loop, site.switch), machines, contextlib.closing(site):
                yield site
        finally:
            logging.getLogger().removeHandler(handler)
    if site.errors:
        raise site.errors[0]
    assert INTERNAL_ERRORS.count == internal_errors, "the agent has logged an internal error"


def _log_line(event: str, fields: dict[str, object]) -> str:
    return " ".join([event, *(f"{name}={value}" for name, value in fields.items())])


def _toml(settings: Settings) -> str:
    return "".join(f"{name} = {_toml_value(value)}\n" for name, value in settings.items())


def _toml_value(value: object) -> str:
    if isinstance(value, dict):
        return "{ " + ", ".join(_toml(value).splitlines()) + " }"
    return json.dumps(value, default=str)
