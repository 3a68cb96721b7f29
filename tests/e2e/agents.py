"""Real `coordd-agent` processes beside the servers of `cluster.py`. Each has a folder, and ports of its own on loopback."""

import json
import os
import shutil
import signal
import subprocess
import tomllib
from typing import Any, cast

from coordd.client import Client, request_types
from coordd.errors import CoorddError
from coordd.messages.client import Body, Info, InfoRequest, ReadResult, ReplyBody
from coordd.messages.command import CheckStatus, ServiceDefinition
from coordd.messages.local import CheckSpec, ListLocalServices, LocalBody, RegisterService
from coordd.messages.query import Registered, RegisteredService
from coordd.testing.cluster import Cluster
from coordd.testing.programs import LocalAgent
from tests.e2e.cluster import ServerCluster
from tests.e2e.launchers import python_launcher
from tests.support import fork_server
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S


def coordctl(
    cluster: ServerCluster | Cluster, *arguments: str, agent: "AgentProcess | None" = None
) -> "subprocess.CompletedProcess[str]":
    """Of the servers, or of an agent."""
    environment = {**cluster.environment, "COORD_TIMEOUT_S": f"{TIMEOUT_S:g}"}
    if agent is not None:
        environment = {**environment, "COORD_SERVERS": "", "COORD_AGENT": f"ipc://{agent.socket}"}
    return fork_server.run("coordctl", arguments, environment, timeout=2 * TIMEOUT_S)


class AgentProcess(LocalAgent):
    """`name` tells agents apart in a test; `node` is what the agent calls itself."""

    def __init__(
        self,
        cluster: ServerCluster | Cluster,
        name: str,
        *,
        node: str = "",
        address: str = "127.0.0.1",
        compare_s: int = 5,
    ) -> None:
        """`compare_s`: how often it compares itself with the catalog."""
        dns_port, http_port = own_ports(2)
        super().__init__(cluster.directory / f"agent-{name}", name, (dns_port, http_port))
        self.cluster = cluster
        self.node, self.address = node or name, address
        self.compare_s = compare_s
        self.services_dir = self.directory / "services.d"
        self.services_dir.mkdir()
        self.configure()

    def configure(self, extra: str = "") -> None:  # type: ignore[override]
        own = {"node": self.node, "address": self.address, "services_dir": self.services_dir}
        super().configure(self.cluster.servers, own | {"sync": {"interval_s": self.compare_s}} | tomllib.loads(extra))

    def copy_data_of(self, other: "AgentProcess") -> None:
        """As when a host's disk is copied while it runs. A file that is just being written may be gone before its turn comes."""
        shutil.copytree(other.data, self.data, ignore=shutil.ignore_patterns("*.new"))

    def start(self, first: str = "") -> None:  # type: ignore[override]
        """`first`: Python code that runs in its process before the agent. Its modules may be loaded already."""
        assert not self.running, f"{self.name} runs already"
        self.launcher = None if self.wrapper else python_launcher(os.environ, preload=[first])
        super().start()
        self.wait_ready()

    def reload(self) -> None:
        self.process.send_signal(signal.SIGHUP)

    def events(self, level: str = "") -> list[str]:
        """What the log says, oldest first."""
        whole, _, _ = self.log.rpartition("\n")
        lines = [json.loads(line) for line in whole.splitlines() if line.startswith("{")]
        return [line["event"] for line in lines if level in ("", line["level"])]

    def ask(self, body: Body | LocalBody, timeout: float = TIMEOUT_S) -> ReplyBody:
        with Client(agent=f"ipc://{self.socket}", timeout=timeout) as client:
            return client.ask(request_types.request(cast(Body, body)))

    def register(self, service: str, *checks: CheckSpec, port: int = 0, status: CheckStatus | None = None) -> ReplyBody:
        """`status`: with a TTL check that begins so."""
        specs = (CheckSpec(ttl_ms=600_000, status=status),) if status else ()
        return self.ask(RegisterService(ServiceDefinition(service, service, port=port), (*specs, *checks)))

    def services(self) -> dict[str, RegisteredService]:
        """What it has itself, by id."""
        reply = self.ask(ListLocalServices(with_owners=True))
        assert isinstance(reply, ReadResult)
        assert isinstance(reply.value, Registered)
        return {one.service.id: one for one in reply.value.services}

    def metrics(self) -> dict[str, Any]:
        try:
            reply = self.ask(InfoRequest())
        except CoorddError:
            return {}
        assert isinstance(reply, Info)
        return dict(reply.figures)
