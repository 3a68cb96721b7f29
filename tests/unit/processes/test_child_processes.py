"""Tests the settings, ports and termination of the child processes that `dev` and `demo` start."""

import os
import signal
import socket
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from coordd.processes import guarded
from coordd.processes.children import Daemon, ProcessError, clean_environment, free_ports, toml_lines, wait_for
from tests.support.processes import has_ended

READY = 'import sys, time; print(\'{"event": "ready"}\', file=sys.stderr, flush=True); time.sleep(60)'


def python(script: str) -> list[str]:
    return [sys.executable, "-c", script]


def test_settings_round_trip_through_toml() -> None:
    values = {
        "text": 'quote " backslash \\ newline \n ü \x7f',
        "number": 3,
        "yes": True,
        "strings": ["a", "b"],
        "none": [],
        "a key": 1,
        "list": [{"a": 1, "b": "x"}, {"a": 2, "b": "y"}],
        "table": {"ratio": 0.5, "inner": {"x y": "z"}, "rows": [{"a": 1}, {"a": 2}]},
    }
    assert tomllib.loads("\n".join(toml_lines({**values, "path": Path("/x y")}))) == {**values, "path": "/x y"}


def test_preferred_ports_are_used_if_free() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        busy = taken.getsockname()[1]
        free = free_ports(20)  # others may take some of them meanwhile
        assert free_ports(3, [busy, *free])[0] in free
        assert busy not in free_ports(3, [busy])
    assert len(set(free_ports(20))) == 20


def test_users_settings_do_not_reach_children(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("COORD_AGENT", "/somewhere")
    monkeypatch.setenv("COORDD_NAME", "s1")
    assert {"COORD_AGENT", "COORDD_NAME"}.isdisjoint(clean_environment(tmp_path))


@pytest.mark.processes
def test_daemon_becomes_ready_and_stops(tmp_path: Path) -> None:
    daemon = Daemon.start("d", python(READY), tmp_path / "d.log", os.environ)
    daemon.wait_ready(60)
    assert daemon.alive
    assert daemon.stop(60) == -signal.SIGTERM
    again = Daemon.start("d", python("import time; time.sleep(60)"), tmp_path / "d.log", os.environ)
    with pytest.raises(ProcessError, match=r"becoming ready did not happen within 0\.1 s"):
        again.wait_ready(0.1)  # the line of the first run does not count
    again.kill()


@pytest.mark.processes
@pytest.mark.parametrize(
    ("script", "error"),
    [
        ("import sys; sys.exit('no such port')", "d ended with exit code 1: no such port"),
        (
            """print('{"event": "full", "level": "error"}\\n{"event": "stopped", "level": "info"}')""",
            "d ended with exit code 0: full",
        ),
        ("import os; os.kill(os.getpid(), 9)", "d ended with signal 9"),
    ],
)
def test_early_exit_is_reported_in_one_line(tmp_path: Path, script: str, error: str) -> None:
    daemon = Daemon.start("d", python(script), tmp_path / "d.log", os.environ)
    with pytest.raises(ProcessError) as raised:
        daemon.wait_ready(60)
    assert str(raised.value) == error


@pytest.mark.processes
def test_lines_logged_before_start_returns_are_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class SlowParent(subprocess.Popen):
        def __init__(self, *arguments, **options) -> None:
            super().__init__(*arguments, **options)
            self.wait(60)

    monkeypatch.setattr(subprocess, "Popen", SlowParent)
    for line in ("first run", "second run"):
        assert Daemon.start("d", python(f"print({line!r})"), tmp_path / "d.log", os.environ).lines() == [line]


@pytest.mark.processes
def test_process_that_ignores_sigterm_is_killed(tmp_path: Path) -> None:
    ignoring = f"import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN); {READY}"
    daemon = Daemon.start("d", python(ignoring), tmp_path / "d.log", os.environ)
    daemon.wait_ready(60)
    assert daemon.stop(0.1) == -signal.SIGKILL


@pytest.mark.processes
def test_children_die_with_their_parent(tmp_path: Path) -> None:
    """A child that is started with `guarded=False` survives its parent, which `coordctl demo --keep` relies on."""
    script = (
        "import os, sys, time\n"
        "from pathlib import Path\n"
        "from coordd.processes.children import Daemon\n"
        "command = [sys.executable, '-c', 'import time; time.sleep(600)']\n"
        "log = Path(sys.argv[1])\n"
        "both = [Daemon.start('d', command, log, os.environ, guarded=guarded) for guarded in (True, False)]\n"
        "print(*(daemon.process.pid for daemon in both), flush=True)\n"
        "time.sleep(60)\n"
    )
    parent = subprocess.Popen([*python(script), str(tmp_path / "log")], stdout=subprocess.PIPE, text=True)
    assert parent.stdout is not None
    guarded, kept = map(int, parent.stdout.readline().split())

    def runs_python(pid: int) -> bool:
        return Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")[1:2] == [b"-c"]

    wait_for("the guard becoming the command", lambda: runs_python(guarded), 60)
    parent.kill()
    parent.communicate()

    wait_for("the death of the guarded one", lambda: has_ended(guarded), 60)
    assert not has_ended(kept)
    os.kill(kept, signal.SIGKILL)


def test_wait_for_times_out() -> None:
    with pytest.raises(ProcessError, match=r"the moon did not happen within 0\.05 s"):
        wait_for("the moon", lambda: None, 0.05)


@pytest.mark.processes
def test_command_is_killed_before_its_descendants_are_searched() -> None:
    """On a busy host the search may outlast the lock."""
    command = subprocess.Popen(["sleep", "60"])
    guarded.Watch(command.pid, guarded.ControlGroup(os.getpid()))._kill()
    assert command.wait(60) == -signal.SIGKILL
