"""Real `coordd-agent` processes for the clusters of end-to-end tests, and helpers that run coordctl."""

import json
import os
import shutil
import signal
import subprocess
import tomllib
from pathlib import Path
from typing import Any, Self, cast

from coordd.client import Client, request_types
from coordd.errors import CoorddError
from coordd.messages.client import Body, Info, InfoRequest, ReadResult, ReplyBody
from coordd.messages.command import CheckStatus, ServiceDefinition
from coordd.messages.local import CheckSpec, ListLocalServices, LocalBody, RegisterService
from coordd.messages.query import Registered, RegisteredService
from coordd.testing.cluster import Cluster
from coordd.testing.programs import LocalAgent
from tests.support import fork_server
from tests.support.cluster import ServerCluster
from tests.support.launchers import python_launcher
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_until_ready


def coordctl(
    cluster: ServerCluster | Cluster, *arguments: str, agent: AgentProcess | None = None
) -> subprocess.CompletedProcess[str]:
    """Run coordctl against the servers, or against `agent`."""
    environment = {**cluster.environment, "COORD_TIMEOUT_S": f"{TIMEOUT_S:g}"}
    if agent is not None:
        environment = {**environment, "COORD_SERVERS": "", "COORD_AGENT": f"ipc://{agent.socket}"}
    return fork_server.run("coordctl", arguments, environment, timeout=2 * TIMEOUT_S)


def run_coordctl(cluster: ServerCluster | Cluster, *arguments: str | Path, agent: AgentProcess | None = None) -> str:
    """Run a command that must succeed, and return its standard output."""
    result = coordctl(cluster, *map(str, arguments), agent=agent)
    assert result.returncode == 0, result.stderr
    return result.stdout


def coordctl_output(cluster: ServerCluster | Cluster, *arguments: str | Path, status: int = 0) -> str:
    """Run a command that must exit with `status`, and return its standard output and standard error."""
    result = coordctl(cluster, *map(str, arguments))
    assert result.returncode == status, result
    return result.stdout + result.stderr


class AgentProcess(LocalAgent):
    """An agent with its own directory and ports. Its node name defaults to `name`, and a `with` block kills it on exit."""

    def __init__(
        self,
        cluster: ServerCluster | Cluster,
        name: str,
        *,
        node: str = "",
        address: str = "127.0.0.1",
        sync_interval_s: int = 5,
        source: str = "",
        python: str = "",
    ) -> None:
        """Configure the agent. `source` is the PYTHONPATH of another version of coordd.

        `python` is an interpreter to start it in. By default it is forked, and holds the modules of all programs.
        """
        self.source, self._python = source, python
        dns_port, http_port = own_ports(2)
        super().__init__(cluster.directory / f"agent-{name}", name, (dns_port, http_port))
        self.cluster = cluster
        self.node, self.address = node or name, address
        self.sync_interval_s = sync_interval_s
        self.services_dir = self.directory / "services.d"
        self.services_dir.mkdir()
        self.configure()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self.started:
            self.kill()

    def configure(self, extra: str = "") -> None:
        own = {"node": self.node, "address": self.address, "services_dir": self.services_dir}
        super().configure(
            self.cluster.servers, own | {"sync": {"interval_s": self.sync_interval_s}} | tomllib.loads(extra)
        )

    def copy_data_of(self, other: AgentProcess) -> None:
        """Copy another agent's data, as if its disk were cloned. Temporary files may vanish during the copy, and are
        skipped.
        """
        shutil.copytree(other.data, self.data, ignore=shutil.ignore_patterns("*.new"))

    def start(self, first: str = "", *, registers: bool = True) -> None:
        """Start the agent after the Python code in `first`, and wait until it has registered its node.

        Its modules may already be imported. Without `registers`, as in an outage, wait only until it listens.
        """
        assert not self.running, f"{self.name} is already running"
        launcher = python_launcher(os.environ, preload=[first], source=self.source, python=self._python)
        self.launcher = None if self.wrapper else launcher
        super().start()
        self.wait_ready()
        if registers:
            wait_until_ready(agents=lambda: [self.metrics()])

    def reload(self) -> None:
        self.process.send_signal(signal.SIGHUP)

    def events(self, level: str = "") -> list[str]:
        """Return the logged events of this level, or of all levels, oldest first."""
        complete_lines, _, _ = self.log.rpartition("\n")
        lines = [json.loads(line) for line in complete_lines.splitlines() if line.startswith("{")]
        return [line["event"] for line in lines if level in ("", line["level"])]

    def ask(self, body: Body | LocalBody, timeout: float = TIMEOUT_S) -> ReplyBody:
        with Client(agent=f"ipc://{self.socket}", timeout=timeout) as client:
            return client.ask(request_types.request(cast(Body, body)))

    def register(self, service: str, *checks: CheckSpec, port: int = 0, status: CheckStatus | None = None) -> ReplyBody:
        """Register a service. With `status`, add a TTL check that has this initial status."""
        specs = (CheckSpec(ttl_ms=3_600_000, status=status),) if status else ()
        return self.ask(RegisterService(ServiceDefinition(service, service, port=port), (*specs, *checks)))

    def services(self) -> dict[str, RegisteredService]:
        """Return the agent's local services by id."""
        reply = self.ask(ListLocalServices(with_owners=True))
        assert isinstance(reply, ReadResult)
        assert isinstance(reply.value, Registered)
        return {entry.service.id: entry for entry in reply.value.services}

    def metrics(self) -> dict[str, Any]:
        try:
            reply = self.ask(InfoRequest())
        except CoorddError:
            return {}
        assert isinstance(reply, Info)
        return dict(reply.figures)
