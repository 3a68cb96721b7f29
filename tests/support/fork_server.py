"""Starts coordd's programs by forking a process that has already imported their modules, which saves 80 % of a
start.

Don't use it in tests of startup or of total memory. A forked program holds the modules of all programs, has another
parent and another command line in `ps`, and ignores environment variables that take effect before Python runs, except
LD_PRELOAD.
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

from coordd.access.logins import preload_libraries
from coordd.processes.children import MODULES
from coordd.processes.guarded import on_death_of

__all__ = ["Program", "run", "start"]

PRELOADED = (
    "coordd.server.daemon",
    "coordd_agent.agent",
    "coordd_cli.program",
    "coordd_cli.core.connect",
    "coordd_cli.keys.commands.kv",
)
"""The modules that the programs import lazily."""
MAX_REQUEST_BYTES = 1 << 17
_NUMBER = struct.Struct("i")


class Program:
    """A running program, with the part of `subprocess.Popen`'s interface that tests use."""

    def __init__(self, pid: int, status: int) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._status = status
        self._exit_poll = select.poll()  # select() fails for descriptors above 1023
        self._exit_poll.register(status, select.POLLIN)

    def poll(self) -> int | None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            if not self._exit_poll.poll(None if timeout is None else timeout * 1000):
                raise subprocess.TimeoutExpired(str(self.pid), timeout or 0)
            (self.returncode,) = _NUMBER.unpack(os.read(self._status, _NUMBER.size))
            os.close(self._status)
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):  # it has just exited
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
    """Start a program after the Python code in `first`. Standard input and output default to /dev/null."""
    status, status_writer = os.pipe()
    request = pickle.dumps((name, tuple(arguments), dict(environment), os.getcwd(), first))
    assert len(request) <= MAX_REQUEST_BYTES
    with open(os.devnull, "r+b") as devnull:
        streams = [devnull.fileno() if stream is None else stream for stream in (stdin, stdout, stderr)]
        socket.send_fds(_server(environment.get("LD_PRELOAD", "")), [request], [*streams, status_writer])
    os.close(status_writer)
    return Program(*_NUMBER.unpack(os.read(status, _NUMBER.size)), status)


def run(
    name: str,
    arguments: Sequence[str],
    environment: Mapping[str, str] = os.environ,
    stdin: bytes = b"",
    timeout: float = 60,
    first: str = "",
) -> subprocess.CompletedProcess[str]:
    """Run a program until it exits. Invalid UTF-8 in its output is kept as surrogates."""
    with TemporaryFile() as stdin_file, TemporaryFile() as stdout_file, TemporaryFile() as stderr_file:
        stdin_file.write(stdin)
        stdin_file.seek(0)
        program = start(
            name, arguments, environment, stdin_file.fileno(), stdout_file.fileno(), stderr_file.fileno(), first
        )
        try:
            status = program.wait(timeout)
        finally:
            program.kill()
        stdout_file.seek(0)
        stderr_file.seek(0)
        stdout, stderr = (file.read().decode("utf-8", "surrogateescape") for file in (stdout_file, stderr_file))
    return subprocess.CompletedProcess([name, *arguments], status, stdout, stderr)


@functools.cache
def _server(libraries: str) -> socket.socket:
    """Return the socket of the fork server for this LD_PRELOAD. The server exits with this process."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        theirs.set_inheritable(True)
        devnull = [(os.POSIX_SPAWN_OPEN, number, os.devnull, os.O_RDWR, 0) for number in (0, 1)]
        command = [sys.executable, "-P", __file__, str(theirs.fileno())]
        pid = os.posix_spawn(sys.executable, command, os.environ | {"LD_PRELOAD": libraries}, file_actions=devnull)

    @atexit.register
    def stop() -> None:
        """Wait for the server, so that the CPU time of this process includes that of the programs."""
        ours.shutdown(socket.SHUT_RDWR)  # a forked test may hold a copy
        ours.close()
        with contextlib.suppress(ChildProcessError):
            os.waitpid(pid, 0)

    return ours


# --- in the fork server -----------------------------------------------------------------------------------------------


def _serve(listener: socket.socket) -> None:
    """Serve requests forever. This function returns only in a forked process, which then runs the program."""
    for module in (*MODULES.values(), *PRELOADED):
        importlib.import_module(module)
    preload_libraries()
    gc.freeze()
    signal.signal(signal.SIGCHLD, _reap)
    server = os.getpid()
    while True:
        request, descriptors, _, _ = socket.recv_fds(listener, MAX_REQUEST_BYTES, 4)
        if not request:
            os._exit(0)
        if os.fork() == 0:
            on_death_of(server, signal.SIGKILL)
            listener.close()
            _watch(pickle.loads(request), descriptors[:3], descriptors[3])
            return
        for descriptor in descriptors:
            os.close(descriptor)


def _reap(*_: object) -> None:
    """Collect the children that have exited. With SIG_IGN the kernel would discard their CPU time."""
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def _watch(request: tuple[str, tuple[str, ...], dict[str, str], str, str], streams: list[int], status: int) -> None:
    """Fork, and return in the child. The parent writes the child's pid to `status`, and later its exit status.

    The child dies with the tests, even if they are killed.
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
    _, wait_status = os.waitpid(pid, 0)
    with contextlib.suppress(BrokenPipeError):  # the test has closed the pipe
        os.write(status, _NUMBER.pack(os.waitstatus_to_exitcode(wait_status)))
    os._exit(0)


def _main() -> None:
    statuses: list[int] = []

    @atexit.register
    def skip_teardown() -> None:
        """Exit after the program's threads and exit handlers. Freeing the preloaded modules would copy all their
        pages, which takes longer than a command of coordctl."""
        if statuses:
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(statuses[0])

    _serve(socket.socket(fileno=int(sys.argv[1])))
    name = sys.argv[0]
    try:
        sys.exit(importlib.import_module(MODULES[name]).main())
    except SystemExit as error:
        if name == "coordctl" and isinstance(error.code, int | None):
            statuses.append(error.code or 0)
        raise


if __name__ == "__main__":
    _main()
