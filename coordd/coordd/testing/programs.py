"""Servers and agents as child processes, each with a directory for its settings, data and log."""

import signal
import subprocess
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any, ClassVar

from coordd.processes.children import (
    READY_S,
    Daemon,
    ProcessError,
    clean_environment,
    daemon_command,
    write_toml,
)
from coordd.processes.file_access import exists
from coordd.transport.security import generate, load_key_file, write_key_file

LOOPBACK = "127.0.0.1"

Launcher = Callable[["LocalProgram"], Daemon]
"""Starts the process of a program in place of the default command, for example to run another version."""


class LocalProgram:
    """A server or an agent on this host. Its process can be started several times."""

    command: ClassVar[str]
    role: ClassVar[str]

    def __init__(
        self,
        directory: Path,
        name: str,
        host: str = LOOPBACK,
        *,
        shared: bool = False,
        launcher: Launcher | None = None,
    ) -> None:
        """`host` is the listen address (IPv6 in brackets). `shared` means that another program also
        uses the directory."""
        self.name = name
        self.directory = directory
        self.host = host
        self.config = directory / f"{self.role}.toml"
        self.data = directory / (self.role if shared else "data")
        self.log_file = directory / (f"{self.role}.log" if shared else "log")
        self._display_name = self.role if shared else name
        """The name used in error messages."""
        self.wrapper: list[str] = []
        """A prefix for the command line, such as `ip netns exec site1`."""
        self.launcher = launcher
        """If set, `start` calls it, and ignores `wrapper` and `guarded`."""
        self._daemon: Daemon | None = None
        directory.mkdir(parents=True, exist_ok=True)

    @property
    def started(self) -> bool:
        """Whether it runs or has run."""
        return self._daemon is not None

    @property
    def running(self) -> bool:
        return self._daemon is not None and self._daemon.alive

    @property
    def daemon(self) -> Daemon:
        """The most recently started daemon. Raises: ProcessError if there was none."""
        if self._daemon is None:
            raise ProcessError(f"{self._display_name} was never started")
        return self._daemon

    @property
    def process(self) -> subprocess.Popen[bytes]:
        """The process that was started last. Raises: ProcessError if there was none."""
        return self.daemon.process

    @property
    def pid(self) -> int:
        """The process id. Raises: ProcessError if the program was never started."""
        return self.process.pid

    @property
    def log(self) -> str:
        """The log so far, with one JSON document in each line."""
        return self.log_file.read_text(encoding="utf-8", errors="replace") if exists(self.log_file) else ""

    def start(self, *, guarded: bool = True) -> None:
        """Start or restart the program, keeping its data. Do nothing if it is running. With
        `guarded`, it exits when this process does, even if this process is killed."""
        if self.running:
            return
        if self.launcher is not None:
            self._daemon = self.launcher(self)
        else:
            command = [*self.wrapper, *daemon_command(self.command, self.config)]
            environment = clean_environment(self.directory)
            self._daemon = Daemon.start(self._display_name, command, self.log_file, environment, guarded=guarded)

    def wait_ready(self, timeout: float = READY_S) -> None:
        """Wait until the program serves requests. Raises: ProcessError on timeout or if it
        exits."""
        self.daemon.wait_ready(timeout)

    def kill(self) -> None:
        """Kill the program without a graceful shutdown."""
        self.daemon.kill()

    def stop(self, timeout: float = 60.0) -> int:
        """Shut the program down; a leader hands over first. Returns the exit status, which is
        negative if the process had to be killed."""
        return self.daemon.stop(timeout)

    def pause(self) -> None:
        """Suspend the process with SIGSTOP, as if the host had stalled. Its connections stay
        open."""
        self.process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Continue the process after `pause`."""
        self.process.send_signal(signal.SIGCONT)

    def check_alive(self) -> None:
        """Raise ProcessError, with the last logged error, if the process has exited."""
        self.daemon.check_alive()


class LocalServer(LocalProgram):
    """A server on this host. Its key pair is generated when the directory is first used."""

    command, role = "coordd", "server"

    def __init__(
        self, directory: Path, name: str, ports: tuple[int, int], host: str = LOOPBACK, *, shared: bool = False
    ) -> None:
        super().__init__(directory, name, host, shared=shared)
        self.ports = ports
        """The ports for other servers and for clients."""
        self.raft_address = f"{host}:{ports[0]}"
        """The address for other servers."""
        self.client_address = f"{host}:{ports[1]}"
        """The address for clients."""
        self.key_file = directory / ("server.key" if shared else "key")
        if not exists(self.key_file):
            write_key_file(self.key_file, generate())
        self.keys = load_key_file(self.key_file)

    @property
    def public_key(self) -> str:
        return self.keys.public

    @property
    def address(self) -> str:
        """`host:port@KEY`, as `Client` and `AsyncClient` take it."""
        return f"{self.client_address}@{self.public_key}"

    @property
    def entry(self) -> dict[str, str]:
        """The server as a table of [[servers]] in a configuration file."""
        names = ("name", "raft_address", "client_address", "public_key")
        return {name: getattr(self, name) for name in names}

    def configure(self, cluster_name: str, settings: Mapping[str, Any]) -> None:
        """Write the configuration file, with these settings besides the server's own."""
        own = {
            "name": self.name,
            "cluster_name": cluster_name,
            "data_dir": self.data,
            "key_file": self.key_file,
            "raft_address": self.raft_address,
            "client_address": self.client_address,
            "storage": {"reserve_mib": 0},
        }
        write_toml(self.config, own | dict(settings))


class LocalAgent(LocalProgram):
    """An agent on this host, with its own node."""

    command, role = "coordd-agent", "agent"

    def __init__(
        self, directory: Path, name: str, ports: tuple[int, int], host: str = LOOPBACK, *, shared: bool = False
    ) -> None:
        super().__init__(directory, name, host, shared=shared)
        self.socket = directory / "agent.sock"
        """The path for `Client` and `AsyncClient`, as `agent`."""
        self.dns_port = ports[0]
        """The port of its DNS server, for UDP and TCP."""
        self.http_port = ports[1]

    @property
    def http(self) -> str:
        """Where Consul's HTTP API is, such as `http://127.0.0.1:10500`."""
        return f"http://{self.host}:{self.http_port}"

    def configure(self, servers: Iterable[LocalServer], settings: Mapping[str, Any] = MappingProxyType({})) -> None:
        """Write the configuration file for an agent of these servers, with these settings besides
        its own."""
        own = {
            "node": self.name,
            "address": self.host.strip("[]"),
            "data_dir": self.data,
            "local_socket": self.socket,
            "servers": [{"address": server.client_address, "public_key": server.public_key} for server in servers],
            "dns": {"address": f"{self.host}:{self.dns_port}"},
            "http": {"address": f"{self.host}:{self.http_port}"},
        }
        write_toml(self.config, own | dict(settings))
