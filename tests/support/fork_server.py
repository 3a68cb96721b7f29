"""Programs of coordd, forked from a process that has loaded their modules: that is four fifths of what a start costs.

For tests that are not about the start itself. A program that is started here has another parent and another line in `ps` than
one that is started by its command, and variables that count before Python runs have no effect, but for LD_PRELOAD.
"""

import atexit
import contextlib
import functools
import gc
import importlib
import os
import pickle
import select
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Mapping, Sequence
from tempfile import TemporaryFile

from coordd.processes.children import MODULES
from coordd.processes.guarded import on_death_of

__all__ = ["Program", "run", "start"]

LOADED = ("coordd.server.daemon", "coordd_agent.agent", "coordd_cli.connect", "coordd_cli.commands.keys.kv")
"""What the programs load when they run."""
MAX_BYTES = 1 << 17
"""Of a request."""
_NUMBER = struct.Struct("i")


class Program:
    """A running program, with what tests use of subprocess.Popen."""

    def __init__(self, pid: int, status: int) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._status = status
        self._ended = select.poll()  # `select` takes no descriptor above 1023
        self._ended.register(status, select.POLLIN)

    def poll(self) -> int | None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            if not self._ended.poll(None if timeout is None else timeout * 1000):
                raise subprocess.TimeoutExpired(str(self.pid), timeout or 0)
            (self.returncode,) = _NUMBER.unpack(os.read(self._status, _NUMBER.size))
            os.close(self._status)
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):  # it has just ended
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def start(
    name: str,
    arguments: Sequence[str],
    environment: Mapping[str, str] = os.environ,
    stdin: int | None = None,
    stdout: int | None = None,
    stderr: int = 2,
    first: str = "",
) -> Program:
    """Standard input and output are /dev/null if no descriptor is given. `first`: Python code that runs before the program."""
    status, its_status = os.pipe()
    request = pickle.dumps((name, tuple(arguments), dict(environment), os.getcwd(), first))
    assert len(request) <= MAX_BYTES
    with open(os.devnull, "r+b") as nothing:
        streams = [nothing.fileno() if stream is None else stream for stream in (stdin, stdout, stderr)]
        socket.send_fds(_server(environment.get("LD_PRELOAD", "")), [request], [*streams, its_status])
    os.close(its_status)
    return Program(*_NUMBER.unpack(os.read(status, _NUMBER.size)), status)


def run(
    name: str,
    arguments: Sequence[str],
    environment: Mapping[str, str] = os.environ,
    stdin: bytes = b"",
    timeout: float = 60,
    first: str = "",
) -> "subprocess.CompletedProcess[str]":
    """To its end. Output that is no UTF-8 keeps its bytes as surrogates."""
    with TemporaryFile() as given, TemporaryFile() as printed, TemporaryFile() as told:
        given.write(stdin)
        given.seek(0)
        program = start(name, arguments, environment, given.fileno(), printed.fileno(), told.fileno(), first)
        try:
            status = program.wait(timeout)
        finally:
            program.kill()
        printed.seek(0)
        told.seek(0)
        stdout, stderr = (file.read().decode("utf-8", "surrogateescape") for file in (printed, told))
    return subprocess.CompletedProcess([name, *arguments], status, stdout, stderr)


@functools.cache
def _server(libraries: str) -> socket.socket:
    """One for this process and these libraries. It ends with it."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        theirs.set_inheritable(True)
        nothing = [(os.POSIX_SPAWN_OPEN, number, os.devnull, os.O_RDWR, 0) for number in (0, 1)]
        command = [sys.executable, "-P", __file__, str(theirs.fileno())]
        os.posix_spawn(sys.executable, command, os.environ | {"LD_PRELOAD": libraries}, file_actions=nothing)
    atexit.register(ours.close)
    return ours


# --- in the process that forks ----------------------------------------------------------------------------------------


def _serve(door: socket.socket) -> None:
    """Returns in each process that is to run a program."""
    for module in (*MODULES.values(), *LOADED):
        importlib.import_module(module)
    gc.freeze()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    server = os.getpid()
    while True:
        request, descriptors, _, _ = socket.recv_fds(door, MAX_BYTES, 4)
        if not request:
            os._exit(0)
        if os.fork() == 0:
            on_death_of(server, signal.SIGKILL)
            door.close()
            _watch(pickle.loads(request), descriptors[:3], descriptors[3])
            return
        for descriptor in descriptors:
            os.close(descriptor)


def _watch(request: tuple[str, tuple[str, ...], dict[str, str], str, str], streams: list[int], status: int) -> None:
    """Returns in a child that is to run the program. Tells its process id and, when it has ended, its exit status.

    The program ends with the tests, also if these were killed.
    """
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    watcher = os.getpid()
    pid = os.fork()
    if pid == 0:
        on_death_of(watcher, signal.SIGKILL)
        os.close(status)
        for number, stream in enumerate(streams):
            os.dup2(stream, number)
            os.close(stream)
        name, arguments, environment, directory, first = request
        os.chdir(directory)
        os.environ.clear()
        os.environ.update(environment)
        sys.argv = [name, *arguments]
        exec(first, {})
        return
    for stream in streams:
        os.close(stream)
    os.write(status, _NUMBER.pack(pid))
    _, ended = os.waitpid(pid, 0)
    with contextlib.suppress(BrokenPipeError):  # nobody wants to know
        os.write(status, _NUMBER.pack(os.waitstatus_to_exitcode(ended)))
    os._exit(0)


if __name__ == "__main__":
    _serve(socket.socket(fileno=int(sys.argv[1])))
    sys.exit(importlib.import_module(MODULES[sys.argv[0]]).main())
