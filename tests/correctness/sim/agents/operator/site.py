"""The hosts of a simulated installation, with their files, their logs and the network between them."""

import asyncio
import contextlib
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
from coordd_agent.internal_errors import INTERNAL_ERRORS
from coordd_agent.settings import AgentSettings
from tests.correctness.sim.agents import http
from tests.correctness.sim.agents.host import SimulatedHost
from tests.correctness.sim.agents.loop import VirtualLoop
from tests.correctness.sim.agents.operator.daemon import ServerProcess
from tests.correctness.sim.agents.operator.seams import virtual_platform
from tests.correctness.sim.agents.switch import Switch
from tests.correctness.sim.agents.system import virtual_system
from tests.correctness.sim.randomness import SeededRandom
from tests.correctness.sim.simulation import memory_directory
from tests.correctness.sim.virtual.network import Link, Network
from tests.correctness.sim.virtual.partitions import between

CLUSTER_NAME = "prod"
AGENT_NAME = "h1"
_POLL_S = 0.1
_TUNING = """
raft = { heartbeat_ms = 400, election_ms = 1200 }
clients = { heartbeat_interval_ms = 5000, heartbeat_timeout_ms = 15000 }
storage = { reserve_mib = 0, scrub_interval_s = 3600, state_checkpoint_ms = 60000 }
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
        self.agent: SimulatedHost | None = None
        self.agent_unread: list[str] = []
        self.errors: list[BaseException] = []
        self.on_start: Callable[[Host], None] = lambda host: None
        self._trace_file = trace_file
        self._machines = self._starts = 0
        secret = rng.branch("secret").randbytes(32).hex()
        self.cluster_key = ClusterSecret(secret).pair.public
        self.secret_file = self.write_secret("cluster.secret", secret)

    @property
    def now(self) -> float:
        return self.schedule.now

    def record(self, who: str, what: str) -> None:
        if self._trace_file is not None:
            self._trace_file.write(f"{self.now:9.3f} {who:<8} {what}\n".replace(str(self.directory), ""))

    def sleep(self, seconds: float) -> None:
        self.schedule.run(self.now + seconds)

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

    def join_address(self, host: Host) -> str:
        """Return the value of COORD_SERVERS for one server."""
        return f"{host.ip}:{JOIN_PORT}@{self.cluster_key}"

    # --- the agent ----------------------------------------------------------------------------------------------------

    def start_agent(self, join_token_file: Path) -> None:
        """Start the agent, or restart it, with all servers in its `join`."""
        self.record(AGENT_NAME, f"starts with {[host.ip for host in self.hosts]}")
        config = self.directory / "agent.toml"
        own = {"node": AGENT_NAME, "address": "198.51.100.1", "http": {"address": "127.0.0.1:8500"}}
        files = {"data_dir": self.directory / AGENT_NAME, "local_socket": self.directory / "agent.sock"}
        cluster = {"join": [host.ip for host in self.hosts], "cluster_key": self.cluster_key}
        config.write_text(_toml({**own, **files, **cluster, "join_token_file": join_token_file}))
        settings = load_settings(AgentSettings, config, AGENT, {})
        if self.agent is None:
            self.agent = SimulatedHost(settings, self.switch, self.rng.branch(AGENT_NAME), self.errors.append)
        else:
            self.loop.run_until_complete(self.agent.stop())
            self.agent.settings = settings
        self.agent_unread.clear()
        self.loop.run_until_complete(self.agent.start())

    def http(self, method: str, target: str, body: object = b"", token: str = "") -> http.Response:
        assert self.agent is not None
        return self.loop.run_until_complete(self.agent.http(method, target, body, token=token))

    def ask_agent_for_problem(self) -> str:
        """Return what `coordctl info problem` prints."""
        assert self.agent is not None
        with contextlib.closing(self.agent.client()) as client:
            return str(self.loop.run_until_complete(client.info()).figures["problem"])

    @property
    def forwarded_requests(self) -> int:
        """Count the agent's requests that a follower has answered on behalf of its leader."""
        assert self.agent is not None
        return self.agent.agent._client.forwarded_requests

    def close(self) -> None:
        for host in self.running:
            host.process.discard()
        if self.agent is not None:
            self.loop.run_until_complete(self.agent.close())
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
        is_agent = site.agent is not None and asyncio._get_running_loop() is site.agent.loop
        site.record(AGENT_NAME if is_agent else "coordctl", f"warning: {line}")
        if is_agent:
            site.agent_unread.append(line)


@contextlib.contextmanager
def open_site(rng: SeededRandom, trace_file: TextIO | None = None) -> Iterator[Site]:
    """Yield a site without hosts. At the end, an exception that the agent did not expect is raised again."""
    internal_errors = INTERNAL_ERRORS.count
    with contextlib.closing(VirtualLoop()) as loop, virtual_system(loop, rng), memory_directory() as directory:
        site = Site(loop, rng, directory, trace_file)
        handler = _AgentLog(site)
        logging.getLogger().addHandler(handler)
        try:
            with virtual_platform(loop, site.switch), contextlib.closing(site):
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
