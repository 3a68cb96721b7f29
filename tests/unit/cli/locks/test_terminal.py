"""A locked command on a terminal without a shell. Ctrl-Z must not stop it, since no shell could resume it."""

import os
import pty
import select
import subprocess
import time

import pytest

from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import COORDCTL

pytestmark = pytest.mark.processes

SCRIPT = """
trap 'echo interrupted; exit 3' INT
stty -echo; echo ready; read line; echo got $line
while :; do echo tick; sleep 0.1; done
"""
TICKS = 15


class Terminal:
    """The master side of a pseudo-terminal."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._seen = b""

    def type(self, keys: bytes) -> None:
        os.write(self._descriptor, keys)

    def read_until(self, word: bytes, count: int = 1, seconds: float = 60.0) -> None:
        """Wait until the word has appeared `count` times since the last call."""
        deadline = time.monotonic() + seconds
        while self._seen.count(word) < count:
            assert time.monotonic() < deadline, self._seen
            if select.select([self._descriptor], [], [], 0.1)[0]:
                self._seen += os.read(self._descriptor, 4096)
        self._seen = self._seen[self._seen.rindex(word) + len(word) :]


def test_processes_left_by_a_shell_can_be_interrupted(server: SmallCluster, environment: dict[str, str]) -> None:
    """An interactive shell moves the terminal to its own process group, and its jobs to others."""
    command = [*COORDCTL, *server.option, "lock", "a", "--ttl", "1h", "--"]
    pid, descriptor = pty.fork()
    if pid == 0:
        os.execve(command[0], [*command, "bash", "--norc", "-i"], environment)
    terminal = Terminal(descriptor)
    try:
        terminal.type(b"echo rea''dy\n")
        terminal.read_until(b"ready")
        terminal.type(b"sleep 60 & disown; exit\n")
        terminal.read_until(b"the lock is held until then")
        terminal.type(b"\x03")
        deadline = time.monotonic() + 60
        while (ended := os.waitpid(pid, os.WNOHANG))[0] == 0:
            assert time.monotonic() < deadline, "Ctrl-C had no effect"
            time.sleep(0.05)
        assert os.waitstatus_to_exitcode(ended[1]) == 0
    finally:
        os.close(descriptor)


def test_waiter_on_a_terminal_prints_what_it_waits_for(server: SmallCluster, environment: dict[str, str]) -> None:
    command = [*COORDCTL, *server.option, "lock", "a", "--ttl", "1h", "--"]
    with subprocess.Popen(
        [*command, "sh", "-c", "echo held; read line"], env=environment, stdin=-1, stdout=-1
    ) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"held\n"
        pid, descriptor = pty.fork()
        if pid == 0:
            os.execve(command[0], [*command, "true"], environment)
        try:
            Terminal(descriptor).read_until(b"waiting for lock 'a'")
            holder.communicate(b"\n")
            assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
        finally:
            os.close(descriptor)


def test_command_reads_the_terminal_and_ignores_ctrl_z(server: SmallCluster, environment: dict[str, str]) -> None:
    command = [*COORDCTL, *server.option, "lock", "a", "--ttl", "1h", "--pass-exit", "--"]
    pid, descriptor = pty.fork()
    if pid == 0:
        os.execve(command[0], [*command, "sh", "-c", SCRIPT], environment)
    terminal = Terminal(descriptor)
    try:
        terminal.read_until(b"ready")
        terminal.type(b"word\n")
        terminal.read_until(b"got word")
        terminal.type(b"\x1a")
        terminal.read_until(b"tick", TICKS)
        terminal.type(b"\x03")
        terminal.read_until(b"interrupted")
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 3
    finally:
        os.close(descriptor)
