"""The demo's cluster: its directory, its processes on free local ports, and helpers that run
coordctl."""

import contextlib
import json
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

from coordd.processes.advice import command_line, shell_command
from coordd.processes.children import (
    PYTHON,
    Daemon,
    ProcessError,
    clean_environment,
    free_ports,
    program,
    wait_for,
)
from coordd.resolver.dns_query import DnsAnswer, query
from coordd.testing.programs import LocalAgent, LocalProgram, LocalServer
from coordd_cli.demo.report import Report

T = TypeVar("T")

_COMMAND_S = 20.0
_POLL_S = 0.1
INITIAL_SERVERS = ("s1", "s2", "s3")
ROOT = "root"
"""Name of the management token."""


class UnmetError(ProcessError):
    """The step was done, but its expectation does not hold."""


class CommandError(ProcessError):
    """A command took too long, or ended with an exit code with which the step can't continue."""


@dataclass(frozen=True)
class Finished:
    status: int
    output: str
    errors: str
    seconds: float

    def json(self) -> Any:
        return json.loads(self.output)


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
    commands: "list[subprocess.Popen[str]]" = field(default_factory=list)
    notes: dict[str, Any] = field(default_factory=dict)
    """What a step keeps for later steps."""
    broken: bool = False
    """Whether the present step must expect the opposite."""

    def __post_init__(self) -> None:
        self.environment = clean_environment(self.folder)
        self.http_port, *self._ports = free_ports(13)
        for name in ("h1", "h2"):
            self.agents[name] = LocalAgent(self.folder / name, name, (self._ports.pop(), self._ports.pop()))

    def add_servers(self, *names: str) -> list[LocalServer]:
        hosts = {name: self.folder / name for name in names}
        for directory in hosts.values():
            directory.mkdir()
        self.run_all(*(("keygen", "generate", "--out", str(directory / "key")) for directory in hosts.values()))
        added = [
            LocalServer(directory, name, (self._ports.pop(), self._ports.pop())) for name, directory in hosts.items()
        ]
        self.servers |= {program.name: program for program in added}
        return added

    # --- commands

    def run(self, *arguments: str, status: int | None = 0) -> Finished:
        """Run coordctl. Raises: CommandError for another exit code than `status`; None: any."""
        self.report.command(["coordctl", *arguments])
        return self._run(arguments, status)

    def run_all(self, *commands: Sequence[str]) -> list[Finished]:
        """Run commands at the same time. Raises: CommandError if one does not end with 0."""
        for arguments in commands:
            self.report.command(["coordctl", *arguments])
        with ThreadPoolExecutor(len(commands)) as threads:
            return list(threads.map(lambda arguments: self._run(arguments, 0), commands))

    def _run(self, arguments: Sequence[str], status: int | None) -> Finished:
        started = time.monotonic()
        try:
            process = subprocess.run(
                [*program("coordctl"), *arguments],
                env=self.environment,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=_COMMAND_S,
            )
        except subprocess.TimeoutExpired as error:
            raise CommandError(f"{command_line(['coordctl', *arguments])} took longer than {_COMMAND_S} s") from error
        finished = Finished(process.returncode, process.stdout, process.stderr, time.monotonic() - started)
        if status is not None and finished.status != status:
            raise CommandError(f"exit code {finished.status} instead of {status}: {finished.errors.strip()}")
        return finished

    def start(self, *arguments: str) -> "subprocess.Popen[str]":
        self.report.command(["coordctl", *arguments])
        process = subprocess.Popen(
            [*program("coordctl"), *arguments],
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        self.commands.append(process)
        return process

    def finish(self, process: "subprocess.Popen[str]") -> Finished:
        try:
            output, errors = process.communicate(timeout=_COMMAND_S)
        except subprocess.TimeoutExpired as error:
            raise CommandError(f"a command took longer than {_COMMAND_S} s") from error
        self.commands.remove(process)
        return Finished(process.returncode, output, errors, 0.0)

    def poll(self, what: str, look: Callable[[Any], T | None], timeout: float, *arguments: str) -> T:
        """Run coordctl until `look` finds something in its JSON output, and return that."""
        arguments = (*arguments, "--output", "json")
        self.report.command(["coordctl", *arguments])

        def attempt() -> T | None:
            finished = self._run(arguments, None)
            return look(finished.json()) if finished.status == 0 else None

        return wait_for(what, attempt, timeout, _POLL_S)

    # --- who is asked, and as whom

    def export_servers(self) -> None:
        """Let all later commands find the cluster by its first three servers."""
        servers = ",".join(self.servers[name].address for name in INITIAL_SERVERS)
        self.report.command(["export", f"COORD_SERVERS={servers}"])
        self.environment["COORD_SERVERS"] = servers

    def via_agent(self, host: str, token: str = ROOT) -> list[str]:
        return ["--agent", str(self.agents[host].socket), *self.as_token(token)]

    def as_token(self, token: str = ROOT) -> list[str]:
        return ["--token-file", str(self.folder / f"{token}.token")]

    def ask_dns(self, host: str, name: str, record_type: str, *, printed: bool = True) -> DnsAnswer:
        port = self.agents[host].dns_port
        if printed:
            self.report.command(["dig", "@127.0.0.1", "-p", str(port), record_type, name])
        return query("127.0.0.1", port, name, record_type, 2.0)

    # --- processes

    def start_daemon(self, host: LocalProgram) -> None:
        """Start a server or an agent. Its configuration file must have been written."""
        self.report.command([host.command, "--config", str(host.config)])
        host.start(guarded=not self.keep)

    def start_http(self) -> Daemon:
        """Start a small HTTP server, which the check of the service asks."""
        command = [*PYTHON, "-m", "http.server", str(self.http_port), "--bind", "127.0.0.1"]
        self.report.command(command)
        site = self.folder / "site"
        site.mkdir()
        (site / "index.html").write_text("well\n", encoding="ascii")
        helper = Daemon.start(
            "http",
            [*command, "--directory", str(site)],
            self.folder / "http.log",
            self.environment,
            guarded=not self.keep,
        )
        self.helpers.append(helper)
        return helper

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
        for process in self.commands:
            process.kill()
            process.communicate()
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
