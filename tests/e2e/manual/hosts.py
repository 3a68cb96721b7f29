"""The hosts of a `ManualCluster`. A host's directory stands for /etc/coordd, and its `data` for /var/lib/…."""

import signal
import tomllib
from pathlib import Path
from typing import Any

import dns.message
import dns.query

from coordd.processes.children import write_toml
from coordd.testing.programs import LocalProgram
from coordd.transport.security import load_key_file
from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster, ServerProcess
from tests.support.waiting import TIMEOUT_S, wait_for

RAFT_PORT, CLIENT_PORT, JOIN_PORT = 8310, 8311, 8312


class Host(LocalProgram):
    hostname: str
    """What the host's programs get from `gethostname`, from their next start on."""

    @property
    def preload(self) -> str:
        return f"import socket; socket.gethostname = lambda: {self.hostname!r}"

    @property
    def settings(self) -> dict[str, Any]:
        return tomllib.loads(self.config.read_text())

    def edit(self, **changes: Any) -> None:
        """Replace settings or whole tables in the host's file. None removes one."""
        write_toml(self.config, {key: value for key, value in (self.settings | changes).items() if value is not None})

    def systemctl(self, *arguments: str) -> None:
        """Do what systemd would. A start returns once the program listens."""
        *words, unit = arguments
        action = " ".join(words)
        assert unit == self.command, f"{self.name} has no unit {unit}"
        assert action in ("reload", "restart", "stop", "disable --now", "start", "enable --now")
        if action == "reload":
            self.process.send_signal(signal.SIGHUP)
        if action in ("restart", "stop", "disable --now") and self.running:
            assert self.stop() == 0
        if action in ("restart", "start", "enable --now") and not self.running:
            self.start_unit()

    def restart(self) -> None:
        self.systemctl("restart", self.command)

    def start_unit(self) -> None:
        raise NotImplementedError


class ServerHost(Host, ServerProcess):
    """A server with the default ports, at a loopback address of its own."""

    def __init__(self, directory: Path, name: str, ip: str) -> None:
        super().__init__(directory, name, RAFT_PORT, CLIENT_PORT)
        self.hostname = name
        self.key_file.unlink()
        self.key_file = self.data / "server.key"
        self.config.touch()
        self.listen_at(ip)

    def listen_at(self, ip: str) -> None:
        """Write this address to the file. The default, 0.0.0.0, would collide with the other hosts."""
        self.host, self.raft_address, self.client_address = ip, f"{ip}:{RAFT_PORT}", f"{ip}:{CLIENT_PORT}"
        self.edit(raft_address=self.raft_address, client_address=self.client_address)

    def start(self, preload: list[str] | None = None) -> None:
        """Start the server, and wait until it listens. It generates a key pair if it has none."""
        start = len(self.log)
        super().start([self.preload, *(preload or ())])
        wait_for(lambda: "event=ready" in self.log[start:] or self.check_alive(), f"{self.name} to listen")
        self.keys = load_key_file(self.key_file)

    def start_unit(self) -> None:
        self.start()


class AgentHost(Host, AgentProcess):
    """An agent that takes its name from the host. It advertises `address`, and listens on free ports of 127.0.0.1."""

    def __init__(self, cluster: ServerCluster, name: str, ip: str) -> None:
        super().__init__(cluster, name, address=ip)
        self.hostname = name

    def start(self, first: str = "", *, registers: bool = True) -> None:
        super().start(f"{self.preload}\n{first}", registers=registers)

    def start_unit(self) -> None:
        self.start(registers=False)

    def resolve(self, service: str = "web") -> set[str]:
        """Return a service's addresses in this agent's DNS."""
        query = dns.message.make_query(f"{service}.service.coord", "A")
        reply = dns.query.tcp(query, self.host, TIMEOUT_S, self.dns_port)
        return {record.to_text() for records in reply.answer for record in records}
