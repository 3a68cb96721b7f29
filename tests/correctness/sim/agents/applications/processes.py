"""The processes of applications and of `coordctl`, with what they use of the operating system.

Inside `virtual_processes`, a connection to a port of the loopback address reaches the agent on the
process's own host, and a child process is a `Command`. No real socket or process is used.
"""

import asyncio
import contextlib
import contextvars
import io
import logging
import math
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from typing import Any, NamedTuple, Protocol
from unittest import mock

from coordd.client import async_http_client
from coordd.client.background import subscription_log
from coordd.client.connections import pool
from tests.correctness.sim.agents.applications.threads import ThreadGroup, Waiters, current_thread, virtual_threading
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost
from tests.correctness.sim.agents.loop import running_loop

_TASK_PROCESS = contextvars.ContextVar["Process | None"]("process", default=None)


class Line(NamedTuple):
    at: float
    text: str


class Transport(Protocol):
    def write(self, data: bytes) -> None: ...

    def close(self) -> None: ...


class Process(ThreadGroup):
    """Threads and tasks on one host. `output` has their standard error and their logged warnings."""

    def __init__(self, cluster: SimulatedCluster, host: SimulatedHost, name: str) -> None:
        super().__init__(running_loop(), cluster.errors.append)
        assert host.settings.http is not None
        self.host = host
        self.url = f"http://{host.settings.http.address}"
        self.name = name
        self.environ: dict[str, str] = {}
        self.output: list[Line] = []
        self.on_command: Callable[[Sequence[str]], float] = lambda arguments: 0.0
        """Called when the process starts a command. Returns for how long the command runs."""
        self.command: Command | None = None
        """The last command that the process has started."""
        self._cluster = cluster
        self._stderr = _Stderr(self)
        self._is_log_disabled = False

    def print(self, text: str) -> None:
        self.output.append(Line(time.monotonic(), text))
        self._cluster.record(self.host.name, f"{self.name} prints: {text}")

    def connect(self, address: tuple[str, int], protocol: asyncio.Protocol) -> Transport:
        """Open a connection to this host's agent. Raises: ConnectionRefusedError."""
        return self.host.listener(*address).open(self.loop, protocol)

    async def run_threads(self, main: Callable[[], object]) -> None:
        """Run a blocking function as the main thread. All other threads end with it."""
        done = asyncio.Event()

        def run_main() -> None:
            try:
                main()
            finally:
                self.loop.call_soon(done.set)

        self.start(threading.Thread(target=run_main))
        try:
            await done.wait()
        finally:
            self.kill()

    async def run_task(self, main: Coroutine[None, None, None]) -> None:
        token = _TASK_PROCESS.set(self)
        try:
            await main
        finally:
            _TASK_PROCESS.reset(token)

    @contextlib.contextmanager
    def enter(self) -> Iterator[None]:
        """Switch to this process's copy of the global state that `coordctl` uses."""
        outer = os.environ, sys.stderr, subscription_log.disabled
        os.environ, sys.stderr, subscription_log.disabled = self.environ, self._stderr, self._is_log_disabled
        try:
            yield
        finally:
            self._is_log_disabled = subscription_log.disabled
            os.environ, sys.stderr, subscription_log.disabled = outer


def _current_process() -> Process | None:
    thread = current_thread()
    return thread.group if thread is not None and isinstance(thread.group, Process) else _TASK_PROCESS.get()


def _require_process() -> Process:
    process = _current_process()
    assert process is not None, "only a simulated process may do this"
    return process


class _Stderr(io.TextIOBase):
    def __init__(self, process: Process) -> None:
        self._process = process

    def write(self, text: str) -> int:
        for line in filter(None, text.splitlines()):
            self._process.print(line)
        return len(text)


class _WarningHandler(logging.Handler):
    """Prints warnings to the output of the process that logs them, as `logging.lastResort` does."""

    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno >= logging.WARNING and (process := _current_process()) is not None:
            process.print(record.getMessage())


class _Socket(asyncio.Protocol):
    """A connected socket, with the methods that the HTTP clients call."""

    def __init__(self, address: tuple[str, int], timeout: float | None = None, *source: object) -> None:
        process = _require_process()
        self._timeout = timeout
        self._received = bytearray()
        self._is_at_end = False
        self._waiters = Waiters()
        self._changed = asyncio.Event()
        self._stream = process.connect(address, self)

    def data_received(self, data: bytes) -> None:
        self._received += data
        self._changed.set()
        self._waiters.wake()

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_at_end = True
        self._changed.set()
        self._waiters.wake()

    def _is_readable(self) -> bool:
        return bool(self._received) or self._is_at_end

    async def wait_readable(self) -> None:
        while not self._is_readable():
            self._changed.clear()
            await self._changed.wait()

    def recv(self, size: int) -> bytes:
        if not self._is_readable() and self._timeout == 0:
            raise BlockingIOError
        if not self._is_readable() and not self._waiters.wait_until(self._is_readable, self._timeout):
            raise TimeoutError("timed out")
        data = bytes(self._received[:size])
        del self._received[:size]
        return data

    def send(self, data: bytes) -> int:
        self._stream.write(bytes(data))
        return len(data)

    sendall = send

    def fileno(self) -> int:
        return -1

    def settimeout(self, timeout: float | None) -> None:
        self._timeout = timeout

    def setsockopt(self, *option: int) -> None:
        pass

    def shutdown(self, how: int) -> None:
        self._stream.close()

    def close(self) -> None:
        self._stream.close()


async def _open_socket(host: str, port: int) -> _Socket:
    return _Socket((host, port))


async def _wait_ready(connection: Any, *, writes: bool) -> None:
    assert not writes, "a simulated socket is always writable"
    await connection.socket.wait_readable()


class Command:
    """A child process, with the methods of `subprocess.Popen`."""

    pid = 1 << 30
    """Above any real process ID."""

    def __init__(self, arguments: Sequence[str], **options: object) -> None:
        process = _require_process()
        self.args = arguments
        self.started_at = time.monotonic()
        self.returncode: int | None = None
        self._waiters = Waiters()
        process.command = self
        if (seconds := process.on_command(arguments)) < math.inf:
            process.loop.call_later(seconds, self.exit, 0)

    def exit(self, code: int) -> None:
        if self.returncode is None:
            self.returncode = code
            self._waiters.wake()

    def poll(self) -> int | None:
        return self.returncode

    def wait(self, timeout: float | None = None) -> int | None:
        if not self._waiters.wait_until(lambda: self.returncode is not None, timeout):
            raise subprocess.TimeoutExpired(self.args, timeout or 0.0)
        return self.returncode

    def communicate(self, input: bytes | None = None, timeout: float | None = None) -> tuple[None, None]:
        self.wait(timeout)
        return None, None


def _kill(pid: int, number: int) -> None:
    """Signal the calling process's command, or its process group."""
    command = _require_process().command
    if command is None or abs(pid) != command.pid or command.returncode is not None:
        raise ProcessLookupError
    if number:
        command.exit(-number)


@contextlib.contextmanager
def virtual_processes() -> Iterator[None]:
    """Put processes on the running loop. Use this inside a `SimulatedCluster`."""
    logging.getLogger().addHandler(handler := _WarningHandler())
    try:
        with (
            virtual_threading(running_loop()),
            mock.patch.object(subscription_log, "disabled", False),
            mock.patch.object(socket, "create_connection", _Socket),
            mock.patch.object(socket.socket, "shutdown", _Socket.shutdown),
            mock.patch.multiple(async_http_client, _open_socket=_open_socket, _wait_ready=_wait_ready),
            mock.patch.object(pool, "_idle", {}),
            mock.patch.object(subprocess, "Popen", Command),
            mock.patch.object(os, "kill", _kill),
            mock.patch.object(signal, "signal"),
        ):
            yield
    finally:
        logging.getLogger().removeHandler(handler)
