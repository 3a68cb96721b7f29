"""An interactive bash on a pseudo-terminal, and a job that records the signals that it receives."""

import contextlib
import os
import re
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path

import psutil

TIMEOUT = 60.0
PROMPT = "prompt> "
JOB = """
import os, signal
signals = {signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGWINCH}
signal.pthread_sigmask(signal.SIG_BLOCK, signals)
os.symlink(str(os.getpid()), "pid")
received = []
while (number := signal.sigwait(signals)) != signal.SIGWINCH:
    received.append(number.name)
    open("signalled", "w").close()
os.symlink(" ".join(received) or "none", "signals")
"""
"""Runs until SIGWINCH. It writes symbolic links, because they appear together with their content."""


class Shell:
    """A bash session. In its command lines, $JOB runs `JOB`, $PYTHON is Python, and $LOCK is `wrapper`."""

    def __init__(self, directory: Path, wrapper: list[str], environment: Mapping[str, str]) -> None:
        self.directory = directory
        self.wrapper = wrapper
        directory.mkdir()
        (directory / "job.py").write_text(JOB)
        self._output = ""
        self._jobs: list[psutil.Process] = []
        self._terminal, other_end = os.openpty()
        own = {"TERM": "dumb", "HISTFILE": "", "LESS": "-d", "LESSHISTFILE": "-", "LC_ALL": "C.UTF-8"}
        own |= {"PYTHON": sys.executable, "JOB": f"{sys.executable} -S job.py", "LOCK": " ".join(wrapper)}
        # A session leader acquires the first terminal that it opens. The test run itself may ignore signals.
        start = (
            f"exec env --default-signal PS1='{PROMPT}' bash --norc --noediting -i <>{os.ttyname(other_end)} >&0 2>&0"
        )
        self._process = subprocess.Popen(
            ["bash", "-c", start], cwd=directory, env={**environment, **own}, start_new_session=True
        )
        self.pid = self._process.pid
        self.expect(PROMPT)
        os.close(other_end)
        self.run("stty -echo; ulimit -c 0")

    def close(self) -> None:
        with contextlib.suppress(psutil.Error):
            self._jobs += psutil.Process(self.pid).children(recursive=True)
        for process in self._jobs:
            with contextlib.suppress(psutil.Error):
                process.kill()
        self._process.kill()
        self._process.wait()
        if self._terminal >= 0:
            os.close(self._terminal)

    def close_terminal(self) -> None:
        os.close(self._terminal)
        self._terminal = -1

    def hang_up(self) -> None:
        """Close the terminal, and wait until the shell has exited."""
        self.close_terminal()
        self._process.wait(TIMEOUT)

    def type(self, keys: str) -> None:
        os.write(self._terminal, keys.encode())

    def wait_for(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + TIMEOUT
        while not condition():
            assert time.monotonic() < deadline, f"timed out; the terminal shows {self._output!r}"
            if select.select([self._terminal] if self._terminal >= 0 else [], [], [], 0.01)[0]:
                with contextlib.suppress(OSError):  # no process has the terminal open any more
                    self._output += os.read(self._terminal, 4096).decode(errors="replace").replace("\r", "")

    def expect(self, text: str) -> str:
        """Wait for `text`, and return the output before it."""
        self.wait_for(lambda: text in self._output)
        before, _, self._output = self._output.partition(text)
        return before

    def run(self, line: str) -> str:
        self.type(f"{line}\n")
        return self.expect(PROMPT)

    def status(self) -> int:
        """Wait until the foreground job has exited or stopped, and return its status."""
        self.expect(PROMPT)
        return int(re.findall(r"status=(\d+)", self.run("echo status=$?"))[0])

    def read_link(self, name: str) -> str:
        self.wait_for((self.directory / name).is_symlink)
        return os.readlink(self.directory / name)

    def start_job(self, line: str) -> psutil.Process:
        """Type a line that runs $JOB, and return that process once it is ready for signals."""
        self.type(f"{line}\n")
        job = psutil.Process(int(self.read_link("pid")))
        self._jobs += [job, *psutil.Process(self.pid).children(recursive=True)]
        return job

    def wrapper_of(self, job: psutil.Process) -> psutil.Process:
        """Return the process of flock or coordctl."""
        return next(parent for parent in job.parents() if parent.cmdline()[1:3] == self.wrapper[1:3])

    def wait_stopped(self, job: psutil.Process, *, stopped: bool = True) -> None:
        self.wait_for(lambda: (job.status() == psutil.STATUS_STOPPED) == stopped)

    def finish(self, job: psutil.Process) -> int:
        """Let the foreground job exit, and return its status."""
        job.send_signal(signal.SIGWINCH)
        return self.status()
