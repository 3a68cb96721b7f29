"""A reload signal to `coordctl lock` reaches only the command, but a hangup of the terminal reaches the whole job."""

import signal
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import psutil
import pytest

from tests.support.processes import has_ended
from tests.unit.cli.locks.shell import Shell
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import COORDCTL, Cli

pytestmark = pytest.mark.processes

SERVER = """
import os, signal, subprocess, sys
signals = {signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGWINCH, signal.SIGTERM}
worker = subprocess.Popen([sys.executable, "-S", "job.py"], stdin=subprocess.DEVNULL)
signal.pthread_sigmask(signal.SIG_BLOCK, signals)
os.symlink("ready", "server")
while (number := signal.sigwait(signals)) != signal.SIGTERM:
    os.symlink("received", number.name)
worker.wait()
"""


@pytest.fixture
def shell(server: SmallCluster, environment: dict[str, str], tmp_path: Path) -> Iterator[Shell]:
    wrapper = [*COORDCTL, *server.option, "lock", "a", "--ttl", "1h", "--"]
    with closing(Shell(tmp_path / "shell", wrapper, environment)) as opened:
        (opened.directory / "server.py").write_text(SERVER)
        yield opened


def start_server(shell: Shell, line: str) -> tuple[psutil.Process, psutil.Process]:
    """Return the server's worker, and coordctl."""
    worker = shell.start_job(line.replace("$SERVER", "$PYTHON -S server.py"))
    shell.read_link("server")
    return worker, shell.wrapper_of(worker)


@pytest.mark.parametrize("line", ["$LOCK $SERVER", "exec $LOCK $SERVER", "setsid -w $LOCK $SERVER"])
def test_reload_signals_reach_only_the_command(shell: Shell, line: str) -> None:
    worker, coordctl = start_server(shell, line)
    for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGWINCH):
        coordctl.send_signal(number)
        shell.read_link(number.name)
    coordctl.terminate()
    shell.wait_for(lambda: (shell.directory / "signalled").exists() or has_ended(worker.pid))
    worker.send_signal(signal.SIGWINCH)
    assert shell.read_link("signals") == "SIGTERM"


@pytest.mark.parametrize("line", ["$LOCK $SERVER", "exec $LOCK $SERVER"])
def test_hangup_of_the_terminal_reaches_the_workers(shell: Shell, line: str) -> None:
    worker, _ = start_server(shell, line)
    shell.close_terminal()
    shell.wait_for((shell.directory / "signalled").exists)
    worker.send_signal(signal.SIGWINCH)
    assert shell.read_link("signals").startswith("SIGHUP")


def test_reload_of_a_disowned_job_is_no_hangup(shell: Shell) -> None:
    worker, coordctl = start_server(shell, "$LOCK $SERVER & disown")
    shell.hang_up()
    coordctl.send_signal(signal.SIGHUP)
    shell.read_link("SIGHUP")
    coordctl.terminate()
    shell.wait_for((shell.directory / "signalled").exists)
    worker.send_signal(signal.SIGWINCH)
    assert shell.read_link("signals") == "SIGTERM"


def test_workers_are_terminated_under_the_lock_if_sighup_kills_the_command(shell: Shell, cli: Cli) -> None:
    worker = shell.start_job("$LOCK sh -c '$JOB; :'")
    shell.wrapper_of(worker).send_signal(signal.SIGHUP)
    shell.wait_for((shell.directory / "signalled").exists)
    cli("lock", "a", "--wait", "0", "--", "true", status=1)
    assert shell.finish(worker) == 128 + signal.SIGHUP
    assert shell.read_link("signals") == "SIGTERM"
