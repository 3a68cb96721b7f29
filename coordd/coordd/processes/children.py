"""Runs servers, agents and other programs as child processes, for `coordctl dev`, its demo and
tests.

    daemon = Daemon.start("s1", daemon_command("coordd", config), log, environment)
    daemon.wait_ready(READY_S)
    ...
    daemon.stop()

Output goes to files, because an unread pipe would block the child. Children use this process's
Python interpreter, and therefore the same installation.
"""

import contextlib
import json
import os
import random
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

from coordd.errors import CoorddError

MODULES = {"coordctl": "coordd_cli.main", "coordd": "coordd.server.main", "coordd-agent": "coordd_agent.main"}
PYTHON = (sys.executable, "-P")
"""Runs Python without the current directory in `sys.path`, where any file could shadow a module."""
GUARD = Path(__file__).with_name("guarded.py")
SINGLE_SERVER_RAFT = {"heartbeat_ms": 30, "election_ms": 100}
"""[raft] settings for a single-server cluster, where short timeouts are safe."""
READY_S = 60.0
"""Generous, because the machine may be busy. A program that exits is detected immediately."""
_POLL_S = 0.01
_LOWEST_PORT = 15_000
TEST_PORTS = range(10_000, _LOWEST_PORT)
"""Ports for test clusters, below the ranges that `free_ports` and the kernel choose from."""


class ProcessError(CoorddError):
    """A child process failed. The message ends with the last error that it logged."""


def program(name: str) -> list[str]:
    """Return the command prefix that runs coordctl, coordd or coordd-agent."""
    return [*PYTHON, "-c", f"import sys; from {MODULES[name]} import main; sys.exit(main())"]


def daemon_command(name: str, config: Path) -> list[str]:
    """Return the command line that starts a server or an agent with a log that `Daemon` can read."""
    return [*program(name), "--config", str(config), "--log-format", "json"]


def unset_environment() -> dict[str, str]:
    """Return this process's environment without coordd's variables, which would override config
    files."""
    return {key: value for key, value in os.environ.items() if not key.startswith(("COORD_", "COORDD_"))}


def clean_environment(directory: Path, **settings: str) -> dict[str, str]:
    """Return `unset_environment()` plus `settings`, isolated from the user's config files."""
    return {**unset_environment(), "XDG_CONFIG_HOME": str(directory), **settings}


def loopback() -> str:
    """Return 127.0.0.1, or ::1 on a host that only has IPv6."""
    with socket.socket(socket.AF_INET) as probe:
        try:
            probe.bind(("127.0.0.1", 0))
        except OSError:
            return "::1"
    return "127.0.0.1"


def free_ports(count: int, preferred: Iterable[int] = ()) -> list[int]:
    """Return loopback ports that are free for TCP and UDP, the preferred ones first. The others are
    below the ephemeral range, so they stay free for a server that starts later or restarts."""
    ports: list[int] = []
    below = range(_LOWEST_PORT, max(_first_ephemeral(), _LOWEST_PORT + 1000))
    host = loopback()
    candidates = random.sample(below, min(20 * count, len(below)))
    with contextlib.ExitStack() as held:
        for wanted in [*preferred, *candidates]:
            if len(ports) == count:
                break
            with contextlib.suppress(OSError):
                ports.append(_hold(held, host, wanted))
    if len(ports) < count:
        raise ProcessError(f"this host has no free ports on {host}")
    return ports


def hold_port(held: contextlib.ExitStack, ports: range = TEST_PORTS) -> int:
    """Reserve a port that is free for TCP and UDP, until `held` is closed. Other calls skip it, in
    every process that shares this network. Raises: ProcessError."""
    for port in random.sample(ports, len(ports)):
        with contextlib.suppress(OSError), contextlib.ExitStack() as attempt:
            # A name in the abstract namespace is exclusive, and leaves the port itself free.
            attempt.enter_context(socket.socket(socket.AF_UNIX)).bind(f"\0coordd-port-{port}")
            with socket.create_server(("127.0.0.1", port)), socket.socket(type=socket.SOCK_DGRAM) as datagrams:
                datagrams.bind(("127.0.0.1", port))
            held.push(attempt.pop_all())
            return port
    raise ProcessError(f"no port is free from {ports[0]} to {ports[-1]}")


def _first_ephemeral() -> int:
    try:
        return int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text(encoding="ascii").split()[0])
    except OSError, ValueError:
        return 32_768


def _hold(held: contextlib.ExitStack, host: str, wanted: int) -> int:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with contextlib.ExitStack() as attempt:
        stream = attempt.enter_context(socket.socket(family, socket.SOCK_STREAM))
        # Servers set this too. Without it, a port in TIME_WAIT would appear to be in use.
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        stream.bind((host, wanted))
        port = int(stream.getsockname()[1])
        datagrams = attempt.enter_context(socket.socket(family, socket.SOCK_DGRAM))
        datagrams.bind((host, port))
        held.push(attempt.pop_all())
    return port


def toml_lines(values: Mapping[str, Any], outer: str = "") -> Iterator[str]:
    """Yield these values as lines of TOML, with tables last."""
    tables = {
        key: value
        for key, value in values.items()
        if isinstance(value, dict) or (isinstance(value, list) and value and isinstance(value[0], dict))
    }
    for key, value in values.items():
        if key not in tables:
            yield f"{_toml_key(key)} = {_toml_value(value)}"
    for key, value in tables.items():
        name = outer + _toml_key(key)
        for item in value if isinstance(value, list) else [value]:
            yield ""
            yield f"[[{name}]]" if isinstance(value, list) else f"[{name}]"
            yield from toml_lines(item, f"{name}.")


def _toml_key(key: str) -> str:
    return key if re.fullmatch("[A-Za-z0-9_-]+", key) else _toml_value(key)


def _toml_value(value: object) -> str:
    """Return a value in which every character that is not printable is escaped. TOML writes most values like JSON."""
    if isinstance(value, datetime):
        return value.isoformat().replace("+00:00", "Z")
    shown = json.dumps(str(value) if isinstance(value, Path) else value, ensure_ascii=False)
    return "".join(
        char if char.isprintable() else f"\\u{ord(char):04x}" if char <= "\uffff" else f"\\U{ord(char):08x}"
        for char in shown
    )


def write_toml(path: Path, values: Mapping[str, Any]) -> Path:
    path.write_text("\n".join(toml_lines(values)) + "\n", encoding="utf-8")
    return path


def wait_for[T](what: str, poll: Callable[[], T | None], timeout: float, interval: float = _POLL_S) -> T:
    """Return the first result of `poll` that is neither None nor False. Raises: ProcessError after
    `timeout` seconds."""
    deadline = time.monotonic() + timeout
    while True:
        result = poll()
        if result is not None and result is not False:
            return result
        if time.monotonic() >= deadline:
            raise ProcessError(f"{what} did not happen within {timeout:g} s")
        time.sleep(interval)


@dataclass
class Daemon:
    """A running server, agent or other program."""

    name: str
    process: subprocess.Popen[bytes]
    log: Path
    log_start: int
    """File offset of this run's first line. Later runs append to the same file."""

    @classmethod
    def start(
        cls, name: str, command: list[str], log: Path, environment: Mapping[str, str], *, guarded: bool = True
    ) -> Daemon:
        """Start a program. If `guarded` is true, the kernel kills it when this process exits."""
        prefix = [sys.executable, "-I", "-S", str(GUARD), "become", str(os.getpid())] if guarded else []
        with log.open("ab") as file:
            log_start = file.tell()  # the child shares this offset, and moves it
            process = subprocess.Popen(
                [*prefix, *command],
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                env=dict(environment),
                # Ctrl-C must only reach the parent, which stops its children in order.
                start_new_session=True,
            )
        return cls(name, process, log, log_start)

    def lines(self) -> list[str]:
        """Return the complete lines that this run has logged."""
        text = self.log.read_bytes()[self.log_start :].decode(errors="replace")
        return text[: text.rfind("\n") + 1].splitlines()

    def events(self) -> Iterator[dict[str, Any]]:
        """Yield this run's JSON log events, skipping any other output."""
        for line in self.lines():
            if (event := _as_event(line)) is not None:
                yield event

    def wait_ready(self, timeout: float) -> None:
        """Wait until the program logs that it is ready. Raises: ProcessError on timeout or if it
        exits."""

        def is_ready() -> bool:
            self.check_alive()
            return any(event.get("event") == "ready" for event in self.events())

        wait_for(f"{self.name}: becoming ready", is_ready, timeout)

    def check_alive(self) -> None:
        """Raise ProcessError if the program has exited."""
        if (status := self.process.poll()) is not None:
            raise ProcessError(f"{self.name} ended with {describe_exit(status)}{self._last_error()}")

    @property
    def alive(self) -> bool:
        return self.process.poll() is None

    def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit."""
        self.process.kill()
        self.process.wait()

    def stop(self, timeout: float = 5.0) -> int:
        """Send SIGTERM, then SIGKILL after `timeout` seconds, and return the exit status."""
        if self.alive:
            self.process.send_signal(signal.SIGTERM)
        try:
            return self.process.wait(timeout)
        except subprocess.TimeoutExpired:
            self.kill()
            return self.process.returncode

    def _last_error(self) -> str:
        """Return ": " plus the last error event or non-JSON line, or ""."""
        for line in reversed(self.lines()):
            event = _as_event(line)
            if event is None:
                return f": {line}"
            if event.get("level") == "error":
                return f": {event.get('event')}"
        return ""


def describe_exit(status: int) -> str:
    """Describe a child's return code, which is negative if a signal killed it."""
    return f"exit code {status}" if status >= 0 else f"signal {-status}"


def _as_event(line: str) -> dict[str, Any] | None:
    try:
        event = json.loads(line)
    except ValueError:
        return None
    return event if isinstance(event, dict) else None
