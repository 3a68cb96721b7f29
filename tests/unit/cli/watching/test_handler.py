"""Running the command of a watch or template."""

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest

from coordd.client.protocol import progress
from coordd_cli.watching import handler
from tests.support.waiting import TIMEOUT_S, wait_for

pytestmark = pytest.mark.processes


def has_exited(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_timeout_kills_children_that_ignore_sigterm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handler, "_GRACE_S", 0.1)
    pid = tmp_path / "pid"
    script = f"(trap '' TERM; sh -c 'echo $$ > {pid}; exec sleep 1000') & wait"
    error = handler.run_handler(
        ["sh", "-c", script],
        bytes(1 << 20),
        timeout_s=0.2,
        meanwhile=lambda: wait_for(lambda: pid.exists() and pid.read_text(), "the child"),
    )
    assert str(error) == "sh was killed after 0.2 s (--command-timeout)"
    wait_for(lambda: has_exited(int(pid.read_text())), "the child's exit")


@pytest.mark.parametrize("timeout_s", [0.0, 3600.0])
@pytest.mark.parametrize("script", ["STEP; true", "setsid STEP & wait", "(trap '' TERM; STEP; true); true"])
def test_stop_ends_the_descendants_of_the_running_command_only(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, timeout_s: float, script: str
) -> None:
    def stop() -> None:
        wait_for(lambda: step.exists() and step.read_text(), "the step")
        raise SystemExit

    monkeypatch.setattr(handler, "_GRACE_S", 0.1)
    daemon, step = tmp_path / "daemon", tmp_path / "step"
    assert handler.run_handler(["sh", "-c", f"sleep 100 & echo $! > {daemon}"], timeout_s=timeout_s) is None
    script = script.replace("STEP", f"sh -c 'echo $$ > {step}; exec sleep 100'")
    with pytest.raises(SystemExit):
        handler.run_handler(["sh", "-c", script], timeout_s=timeout_s, meanwhile=stop)
    wait_for(lambda: has_exited(int(step.read_text())), "the step's exit")
    assert not has_exited(int(daemon.read_text()))
    psutil.Process(int(daemon.read_text())).kill()


def test_stop_ends_a_step_whose_shell_died_of_the_same_signal(tmp_path: Path) -> None:
    def stop() -> None:
        if pids.exists() and pids.read_text():
            seen.append(True)
        if len(seen) > 1:  # the handler has had a turn since the step began
            shell = int(pids.read_text().split()[0])
            psutil.Process(shell).terminate()
            wait_for(lambda: has_exited(shell), "the shell's exit")
            raise KeyboardInterrupt

    pids, seen = tmp_path / "pids", list[bool]()
    with pytest.raises(KeyboardInterrupt):
        handler.run_handler(["sh", "-c", f"sleep 100 & echo $$ $! > {pids}; wait"], meanwhile=stop)
    wait_for(lambda: has_exited(int(pids.read_text().split()[1])), "the step's exit")


@pytest.mark.parametrize(("timeout_s", "is_own_group"), [(0.0, False), (TIMEOUT_S, True)])
def test_slow_command_gets_all_input(monkeypatch: pytest.MonkeyPatch, timeout_s: float, is_own_group: bool) -> None:
    monkeypatch.setattr(handler, "_CHECK_S", 0.001)
    code = f"import os, sys; assert (len(sys.stdin.read()), os.getpgrp() == os.getpid()) == (1 << 20, {is_own_group})"
    assert handler.run_handler([sys.executable, "-c", code], bytes(1 << 20), timeout_s=timeout_s) is None


def test_blocked_pipe_is_reported_once_and_gets_all_output(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "WARN_S", 0.001)
    size, (reading, writing) = 1 << 20, os.pipe()
    notes: list[str] = []
    with open(writing, "w") as stdout, ThreadPoolExecutor(1) as pool, open(reading, "rb") as reader:
        monkeypatch.setattr(sys, "stdout", stdout)
        pool.submit(handler.print_when_possible, b"x" * size, notes.append)
        wait_for(lambda: notes, "the warning")
        assert reader.read(size) == b"x" * size
    assert ["output is blocked" in note for note in notes] == [True]


def test_script_without_a_shebang_runs_in_the_shell(tmp_path: Path) -> None:
    (script := tmp_path / "script").write_text('test "$1 $(cat)" = "a b input"\n')
    script.chmod(0o700)
    assert handler.run_handler([str(script), "a b"], b"input") is None
