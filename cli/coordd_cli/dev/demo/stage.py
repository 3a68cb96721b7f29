"""The demo's cluster: its directory, and its processes on free local ports."""

import contextlib
import shutil
import subprocess
import tempfile
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from coordd.processes.advice import command_line, shell_command
from coordd.processes.children import PYTHON, Daemon, ProcessError, free_ports, wait_for
from coordd.resolver.dns_query import DnsAnswer, query
from coordd.testing.programs import LocalAgent, LocalProgram, LocalServer
from coordd_cli.dev.demo.report import Report
from coordd_cli.dev.demo.shell import CommandError, Shell

__all__ = ["CommandError", "Stage", "UnmetError"]

_DNS_S = 5.0


class UnmetError(ProcessError):
    """The step was done, but its expectation does not hold."""


@dataclass
class Stage:
    """The environment of the steps. Unless `keep` is set, `close` stops all processes and removes
    the directory."""

    report: Report
    keep: bool
    folder: Path = field(default_factory=lambda: Path(tempfile.mkdtemp(prefix="coordd-demo-")))
    servers: dict[str, LocalServer] = field(default_factory=dict)
    """The servers that have a key pair."""
    agents: dict[str, LocalAgent] = field(default_factory=dict)
    """Each agent simulates a separate host."""
    helpers: list[Daemon] = field(default_factory=list)
    notes: dict[str, Any] = field(default_factory=dict)
    """What a step keeps for later steps."""
    broken: bool = False
    """Whether the present step must expect the opposite."""

    def __post_init__(self) -> None:
        self.shell = Shell(self.folder, self.report)
        self.http_port, *self._ports = free_ports(13)
        for name in ("h1", "h2"):
            self.agents[name] = LocalAgent(self.folder / name, name, (self._ports.pop(), self._ports.pop()))

    def add_servers(self, *names: str) -> list[LocalServer]:
        hosts = {name: self.folder / name for name in names}
        self.shell.run(command_line(["mkdir", *names]))
        generate = "coordctl keygen generate --out {}/key > {}/key.pub"
        self.shell.run_all(*(shell_command(generate, name, name) for name in names))
        added = [
            LocalServer(directory, name, (self._ports.pop(), self._ports.pop())) for name, directory in hosts.items()
        ]
        self.servers |= {program.name: program for program in added}
        return added

    def dig(
        self, name: str, kind: str = "A", until: Callable[[DnsAnswer], object] = bool, timeout: float = _DNS_S
    ) -> DnsAnswer:
        """Query h2's DNS until an answer meets the condition, and print it as dig would. The host may lack dig."""
        port = self.agents["h2"].dns_port
        self.report.command(["dig", "+short", "@127.0.0.1", "-p", str(port), kind, name])

        def attempt() -> DnsAnswer | None:
            answer = query("127.0.0.1", port, name, kind, 2.0)
            return answer if until(answer) else None

        answer = wait_for(f"the expected answer to {name} {kind} on h2", attempt, timeout, 0.05)
        self.report.output("\n".join(record.data for record in answer.answers) or f"# {answer.status}")
        return answer

    # --- processes

    def start_daemon(self, host: LocalProgram) -> None:
        """Start a server or an agent. Its configuration file must have been written."""
        config, log = (path.relative_to(self.folder) for path in (host.config, host.log_file))
        self.report.line(shell_command("{} --config {} 2>> {} &", host.command, config, log))
        host.start(guarded=not self.keep)

    def start_http(self) -> Daemon:
        """Start a small HTTP server, which the check of the service asks."""
        arguments = ["-m", "http.server", str(self.http_port), "--bind", "127.0.0.1", "--directory"]
        self.shell.run("mkdir site && echo well > site/index.html")
        self.report.line(command_line(["python3", *arguments, "site"]) + " &")
        helper = Daemon.start(
            "http",
            [*PYTHON, *arguments, str(self.folder / "site")],
            self.folder / "http.log",
            self.shell.environment,
            guarded=not self.keep,
        )
        self.helpers.append(helper)
        return helper

    def terminate(self, process: subprocess.Popen[Any]) -> None:
        self.report.command(["kill", str(process.pid)])
        process.terminate()

    def kill(self, host: LocalProgram) -> None:
        """Kill the process with SIGKILL, so that it can't leave the cluster gracefully."""
        self.report.command(["kill", "-KILL", str(host.pid)])
        host.kill()

    def revive_agents(self) -> None:
        """Start the agents that a step has killed, for a cluster that is kept."""
        for agent in self.agents.values():
            if agent.started and not agent.running:
                agent.start(guarded=False)
                agent.wait_ready()

    def until_logged(self, host: LocalServer, event: str, timeout: float) -> dict[str, Any]:
        def look() -> dict[str, Any] | None:
            return next((line for line in host.daemon.events() if line.get("event") == event), None)

        return wait_for(f"{host.name} logging {event!r}", look, timeout)

    # --- what is shown

    def show(self, text: str) -> None:
        self.report.show(text)

    def expect(self, condition: bool, sentence: str) -> None:
        """Check what the step is meant to show, as its last act. Raises: UnmetError."""
        self.report.steps[-1].expected = sentence
        if bool(condition) is not self.broken:
            return
        raise UnmetError(f"did not hold: {'NOT: ' if self.broken else ''}{sentence}")

    def close(self) -> dict[str, Any]:
        """Stop all processes and remove the directory. If the cluster is kept, return how to reach
        it."""
        self.shell.close()
        hosts: list[LocalProgram] = [*self.agents.values(), *self.servers.values()]
        daemons = [host.daemon for host in hosts if host.started] + self.helpers
        if self.keep:
            return self._left(daemons)
        for daemon in daemons:
            with contextlib.suppress(OSError):
                daemon.process.terminate()
        for daemon in daemons:
            daemon.stop()
        shutil.rmtree(self.folder, ignore_errors=True)
        return {}

    def _left(self, daemons: list[Daemon]) -> dict[str, Any]:
        return {
            "folder": str(self.folder),
            "servers": [host.address for host in self.servers.values() if host.running],
            "agents": [f"{a.socket} (DNS 127.0.0.1:{a.dns_port})" for a in self.agents.values() if a.started],
            "root token": str(self.folder / "root.token"),
            "to end it": shell_command("kill {}; rm -r {}", [d.process.pid for d in daemons if d.alive], self.folder),
        }
