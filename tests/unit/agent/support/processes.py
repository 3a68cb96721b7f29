"""Agents and a server as real processes, for tests of signals, exit codes and resource limits."""

import contextlib
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

from coordd.client import Client, request_types
from coordd.messages.client import Body, InfoRequest, ReplyBody
from coordd.messages.command import AclBootstrap
from coordd.messages.local import ListLocalChecks, ListLocalServices, LocalBody
from coordd.testing.programs import LocalServer
from coordd.transport.security import generate
from tests.support import fork_server
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for
from tests.unit.agent.support.cluster import secret_hash

HOST = "127.0.0.1"


class AgentProcess:
    """An agent's configuration file, and the process that runs with it."""

    first = ""
    """Python code that runs before a forked program."""
    fork = True
    """Whether the fork server starts the agent. A forked agent's memory includes the server's and the CLI's modules."""

    def __init__(self, directory: Path, port: int, servers_port: int, extra: str = "") -> None:
        self.directory, self.port = directory, port
        self.config = directory / "agent.toml"
        self.log = directory / "log"
        self.socket = directory / "agent.sock"
        (directory / "services.d").mkdir()
        self.config.write_text(
            f'node = "h1"\naddress = "{HOST}"\ndata_dir = "data"\nlocal_socket = "agent.sock"\n'
            f'services_dir = "services.d"\n{extra}\n'
            f"[[servers]]\naddress = \"{HOST}:{servers_port}\"\npublic_key = '''{generate().public}'''\n"
            f'[http]\naddress = ""\n[dns]\naddress = "{HOST}:{port}"\nmax_wait_ms = 200\n'
        )

    @property
    def options(self) -> list[str]:
        return ["--config", str(self.config), "--log-format", "json"]

    def command(self) -> list[str]:
        return [sys.executable, "-m", "coordd_agent.main", *self.options]

    def start(self, log: int) -> subprocess.Popen[bytes] | fork_server.Program:
        if not self.fork:
            return subprocess.Popen(self.command(), stderr=log)
        return fork_server.start("coordd-agent", self.options, stderr=log, first=self.first)

    def fail(self) -> tuple[int, str]:
        """Run an agent that must fail to start, and return its exit code and last log message."""
        done = fork_server.run("coordd-agent", self.options, timeout=TIMEOUT_S)
        return done.returncode, json.loads(done.stderr.splitlines()[-1])["event"]

    @contextlib.contextmanager
    def running(self) -> Iterator[subprocess.Popen[bytes] | fork_server.Program]:
        with self.log.open("wb") as log:
            process = self.start(log.fileno())
        try:
            wait_for(lambda: process.poll() is not None or any(line["event"] == "ready" for line in self.lines()))
            assert process.poll() is None, self.log.read_text()
            yield process
        finally:
            process.kill()
            process.wait()

    def lines(self) -> list[dict[str, Any]]:
        """Return the complete lines of the log, decoded."""
        return [json.loads(line) for line in self.log.read_text().splitlines(keepends=True) if line.endswith("}\n")]

    def ask(self, body: Body | LocalBody) -> ReplyBody:
        with Client(agent=f"ipc://{self.socket}", timeout=60) as client:
            return client.ask(request_types.request(cast(Body, body)))

    def checks(self) -> dict[str, str]:
        reply = self.ask(ListLocalChecks())
        return {info.check.id: info.check.status for info in reply.value.checks}

    def services(self) -> set[str]:
        reply = self.ask(ListLocalServices())
        return {info.service.id for info in reply.value.entries[0].services}

    def metrics(self) -> dict[str, Any]:
        return self.ask(InfoRequest()).figures


class ServerProcess(LocalServer):
    """A single-server cluster, started by the fork server."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, "s1", tuple(own_ports(2)))
        self.configure("test", {"bootstrap": True, "bootstrap_wait_ms": 0, "servers": [self.entry]})

    def client(self, token: str = "") -> Client:
        return Client([self.address], token=token, timeout=TIMEOUT_S)

    @contextlib.contextmanager
    def serving(self) -> Iterator[fork_server.Program]:
        with self.log_file.open("ab") as log:
            process = fork_server.start(
                "coordd", ["--config", str(self.config)], stdout=log.fileno(), stderr=log.fileno()
            )
        try:
            with self.client() as client:
                client.servers()
            assert process.poll() is None, self.log
            yield process
        finally:
            process.kill()
            process.wait()


def new_agent(tmp_path: Path, name: str, server: ServerProcess, extra: str = "") -> AgentProcess:
    directory = tmp_path / name
    directory.mkdir()
    agent = AgentProcess(directory, own_ports(1)[0], server.ports[1], extra)
    lines = agent.config.read_text().replace('"h1"', f'"{name}"').splitlines()
    lines = [f"public_key = '''{server.public_key}'''" if line.startswith("public_key") else line for line in lines]
    agent.config.write_text("\n".join(lines) + "\n")
    return agent


def bootstrap_acls(server: ServerProcess) -> str:
    """Bootstrap ACLs, and return the management token."""
    secret = "the-management-tokens-secret"
    with server.client() as client:
        client.write(AclBootstrap("accessor", secret_hash(secret)))
    return secret
