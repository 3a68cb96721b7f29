"""Checks that run a program: a user's script, or `systemctl`."""

import asyncio
import contextlib
import os
import signal
from collections.abc import Sequence
from typing import NamedTuple

from coordd.messages.check import CheckSpec
from coordd.messages.command import CheckStatus
from coordd.services.check_kinds import IN_CONTAINER
from coordd_agent.checks.network import Network
from coordd_agent.checks.schedule import MAX_OUTPUT_BYTES, Outcome, captured_header

_MAX_WRITTEN_BYTES = 16 * 1024 * 1024
"""A program that writes more is killed, because reading its output costs the agent time."""
_READ_BYTES = 64 * 1024
_KILL_WAIT_S = 1.0
"""How long to wait for a killed program to exit and close its output."""

_STATUSES: dict[int, CheckStatus] = {0: "passing", 1: "warning"}
_SERVING = ("active", "reloading", "refreshing")


async def script(spec: CheckSpec, network: Network) -> Outcome:
    """Run a script: exit code 0 is passing, 1 is warning, any other is critical. `docker exec` also
    exits with 1 if the container is not running, which is critical."""
    result = await run_program(spec.script)
    ended = f"ended by signal {-result.code}" if result.code < 0 else f"exit code {result.code}"
    status = _STATUSES.get(result.code, "critical")
    container = spec.script[2] if spec.script[:2] == IN_CONTAINER and len(spec.script) > 2 else ""
    # An option in this position means a hand-written command, with the container's name in an
    # unknown position.
    if status == "warning" and container and not container.startswith("-") and not await _is_running(container):
        status = "critical"
    return Outcome(status, result.output or ended)


async def _is_running(container: str) -> bool:
    # `.State.Running` is also true for a paused or restarting container.
    result = await run_program(("docker", "inspect", "--format", "{{.State.Status}}", container))
    return result.code == 0 and "running" in result.output.splitlines()  # other lines are the client's warnings


async def systemd(spec: CheckSpec, network: Network) -> Outcome:
    """Check that the systemd unit is active. A unit that is still starting is critical."""
    result = await run_program(["systemctl", "show", "--property=LoadState,ActiveState,SubState", "--", spec.unit])
    state = dict(line.split("=", 1) for line in result.output.splitlines() if "=" in line)
    if result.code != 0 or "ActiveState" not in state:
        return Outcome("critical", f"systemctl show failed: {result.output.strip() or f'exit code {result.code}'}")
    is_serving = state["ActiveState"] in _SERVING
    if state.get("LoadState") == "not-found" and not is_serving:  # a unit keeps running after its file is deleted
        return Outcome("critical", f"{spec.unit}: there is no such unit")
    text = f"{spec.unit}: {state['ActiveState']} ({state.get('SubState', '')})"
    return Outcome("passing" if is_serving else "critical", text)


class Result(NamedTuple):
    code: int
    """The exit code, or the negated number of the signal that killed the program."""
    output: str
    """Standard output and standard error. Only the end of long output is kept, as in Consul."""


async def run_program(arguments: Sequence[str]) -> Result:
    """Run a program. Its whole process group is killed when it exits or this call is cancelled.
    Raises: OSError if the program can't be started."""
    program = _Program()
    starting = asyncio.ensure_future(_start(arguments, program))
    try:
        await asyncio.shield(starting)
        await program.done.wait()
    finally:
        # Wait for the start even if cancelled. asyncio would kill only the program, not the processes that it has started.
        transport, pipe = await starting
        # The program may exit before the rest of its process group. The group id is not reused
        # while it has members.
        with contextlib.suppress(ProcessLookupError):
            os.killpg(transport.get_pid(), signal.SIGKILL)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_KILL_WAIT_S):
                await program.exited.wait()
                await program.output_closed.wait()
        pipe.close()
        transport.close()
    code = transport.get_returncode()
    return Result(-signal.SIGKILL if code is None else code, program.output())


async def _start(arguments: Sequence[str], program: _Program) -> tuple[asyncio.SubprocessTransport, _Output]:
    """Start a program with a pipe as its output. For `subprocess.PIPE`, uvloop would pass a socket,
    which a script can't open as /dev/stdout or /dev/stderr. Raises: OSError."""
    read_end, write_end = os.pipe()
    pipe = _Output(read_end, program)
    try:
        transport, _ = await asyncio.get_running_loop().subprocess_exec(
            lambda: program,
            *arguments,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=write_end,
            stderr=write_end,
            start_new_session=True,
        )
    except BaseException as error:
        pipe.close()
        if isinstance(error, OSError):  # uvloop does not name the program
            raise OSError(error.errno, f"can't run {arguments[0]}: {error.strerror}") from error
        raise
    finally:
        os.close(write_end)
    return transport, pipe


class _Output:
    """Reads a program's output from a pipe. uvloop's `connect_read_pipe` closes its descriptor twice,
    and another thread may have reused the number in between."""

    def __init__(self, descriptor: int, program: _Program) -> None:
        self._descriptor = descriptor
        self._program = program
        self._loop = asyncio.get_running_loop()
        os.set_blocking(descriptor, False)
        self._loop.add_reader(descriptor, self._read)

    def close(self) -> None:
        if not self._program.output_closed.is_set():
            self._program.output_closed.set()
            self._loop.remove_reader(self._descriptor)
            os.close(self._descriptor)

    def _read(self) -> None:
        with contextlib.suppress(BlockingIOError):
            if data := os.read(self._descriptor, _READ_BYTES):
                self._program.add_output(data)
            else:
                self.close()


class _Program(asyncio.SubprocessProtocol):
    def __init__(self) -> None:
        self.done = asyncio.Event()
        """Set when the program has exited or has written too much."""
        self.exited = asyncio.Event()
        self.output_closed = asyncio.Event()
        """Set once every process has closed the output pipe."""
        self._kept = bytearray()
        self._written = 0

    def add_output(self, data: bytes) -> None:
        self._written += len(data)
        self._kept += data
        del self._kept[:-MAX_OUTPUT_BYTES]
        if self._written > _MAX_WRITTEN_BYTES:
            self.done.set()

    def process_exited(self) -> None:
        self.exited.set()
        self.done.set()

    def output(self) -> str:
        text = self._kept.decode(errors="replace")
        if self._written > len(self._kept):
            return captured_header(len(self._kept), self._written) + text
        return text
