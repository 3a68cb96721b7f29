"""The guard process of a locked command: deadlines, signals, and package upgrades while it waits."""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest

from coordd.client import Client
from coordd.messages.query import ListLocks, Locks
from coordd.processes import guarded
from coordd.processes.children import GUARD, program, wait_for
from coordd.processes.guarded import FORWARD_DELAY_S, SignalFilter
from tests.support import waiting
from tests.support.processes import has_ended
from tests.support.waiting import TIMEOUT_S
from tests.unit.cli.real_processes import install, start
from tests.unit.cli.small_cluster import SmallCluster

pytestmark = pytest.mark.processes

PARENT, GROUP, ALL = SignalFilter.PARENT, SignalFilter.GROUP, SignalFilter.ALL
TERM = signal.SIGTERM
LOOP = "echo $$; while :; do sleep 0.05; done"

LAUNCHER = """
import signal, subprocess, sys
signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
sys.exit(subprocess.call(sys.argv[1:], close_fds=False))
"""
"""Starts the guard as coordctl does: with all signals blocked, and not as the leader of a group."""


@pytest.fixture
def cleanup() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def client(server: SmallCluster) -> Iterator[Client]:
    with Client(f"{server.address}@{server.pair.public}", timeout=TIMEOUT_S) as opened:
        yield opened


def read_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


def wait_for_waiter(client: Client) -> None:
    def is_queued() -> bool:
        result = client.read(ListLocks("a")).value
        return isinstance(result, Locks) and any(lock.waiters for lock in result.locks)

    wait_for("a waiter", is_queued, 60)


@pytest.mark.parametrize(
    ("copies", "scope"),
    [
        ([], PARENT),
        ([(TERM, GROUP, 100.0)], GROUP),
        ([(TERM, GROUP, 98.0)], GROUP),
        ([(TERM, GROUP, 100.1), (TERM, ALL, 100.2)], ALL),
        ([(TERM, ALL, 50.0)], PARENT),
        ([(signal.SIGINT, GROUP, 100.0)], PARENT),
    ],
)
def test_scope_of_a_signal_follows_from_its_copies(copies: list[tuple[int, int, float]], scope: int) -> None:
    signals = SignalFilter()
    signals.add_report(TERM, 100.0)
    for copy in copies:
        signals.add_copy(*copy)
    assert list(signals.pop_due(100.2)) == []
    assert list(signals.pop_due(100.0 + FORWARD_DELAY_S)) == [(TERM, scope)]


@pytest.mark.parametrize(("copies", "scope"), [([100.0], PARENT), ([100.0, 100.24], GROUP)])
def test_copy_accounts_for_one_signal(copies: list[float], scope: int) -> None:
    signals = SignalFilter()
    signals.add_report(TERM, 100.0)
    for at in copies:
        signals.add_copy(TERM, GROUP, at)
    assert list(signals.pop_due(100.25)) == [(TERM, GROUP)]
    signals.add_report(TERM, 100.375)
    assert list(signals.pop_due(101.0)) == [(TERM, scope)]


class GuardProcess:
    """A guard with 1,000 s of grace whose parent is the test."""

    def __init__(self, cleanup: ExitStack, script: str) -> None:
        (orders, self._orders), (reading, reports) = os.pipe(), os.pipe()
        arguments = ["guard", str(orders), str(reports), "1000", "", "sh", "-c", script]
        launcher = [sys.executable, "-c", LAUNCHER]
        self.process = start(
            cleanup, [*launcher, sys.executable, "-I", str(GUARD), *arguments], None, (orders, reports)
        )
        os.close(orders)
        os.close(reports)
        cleanup.callback(os.close, self._orders)
        cleanup.callback(guarded.write_line, self._orders, "deadline", 0)
        self.reports = cleanup.enter_context(os.fdopen(reading))
        guarded.write_line(self._orders, "fork")
        assert self.reports.readline().split() == ["forked"]

    def set_remaining(self, seconds: float) -> None:
        guarded.write_line(self._orders, "deadline", guarded.now() + seconds)


def test_job_gets_sigterm_in_the_grace_period_and_sigkill_at_the_deadline(cleanup: ExitStack) -> None:
    guard = GuardProcess(cleanup, f"trap 'echo terminated' TERM; {LOOP}")
    guard.set_remaining(2000)
    pid = int(read_line(guard.process))
    guard.set_remaining(999)
    assert read_line(guard.process) == "terminated"
    assert not has_ended(pid)
    guard.set_remaining(0)
    assert (guard.process.wait(TIMEOUT_S), guard.reports.read().split()) == (128 + signal.SIGKILL, ["expired"])


def test_stopped_job_is_not_continued_after_the_deadline(cleanup: ExitStack) -> None:
    guard = GuardProcess(cleanup, "sh -c 'trap : TERM; echo $$; kill -STOP $$; echo continued'; :")
    guard.set_remaining(2000)
    job = psutil.Process(int(read_line(guard.process)))
    wait_for("the stop", lambda: job.status() == psutil.STATUS_STOPPED, 60)
    guard.set_remaining(0)
    assert guard.process.communicate(timeout=TIMEOUT_S)[0] == ""


def test_command_does_not_start_if_the_lock_is_about_to_expire(cleanup: ExitStack) -> None:
    guard = GuardProcess(cleanup, "echo started")
    guard.set_remaining(999)
    assert guard.process.communicate(timeout=TIMEOUT_S)[0] == ""
    assert guard.reports.read().split() == ["expired"]


@pytest.mark.parametrize("command", [[], ["timeout", "600"]], ids=["plain", "own-group"])
def test_stop_by_systemd_is_clean_and_releases_the_lock(
    cleanup: ExitStack, server: SmallCluster, client: Client, environment: dict[str, str], command: list[str]
) -> None:
    elect = [*program("coordctl"), *server.option, "elect", "a", "--ttl", "1h", "--", *command, "sh", "-c", LOOP]
    leader = start(cleanup, elect, environment)
    read_line(leader)
    standby = start(cleanup, elect, environment)
    wait_for_waiter(client)
    for process, status in ((standby, 128 + TERM), (leader, -TERM)):
        helpers = psutil.Process(process.pid).children(recursive=True)
        guarded.send_signal(TERM, [process.pid, *(helper.pid for helper in helpers)])
        assert process.wait(TIMEOUT_S) == status
        assert all(has_ended(helper.pid) for helper in helpers)
    client.lock("a", ttl=3600, wait=0).acquire()


def test_group_signal_reaches_a_command_that_has_left_the_group(
    cleanup: ExitStack, server: SmallCluster, environment: dict[str, str]
) -> None:
    lock = [*program("coordctl"), *server.option, "lock", "a", "--ttl", "1h", "--"]
    holder = start(cleanup, [*lock, "timeout", "600", "sh", "-c", LOOP], environment)
    pid = int(read_line(holder))
    os.killpg(holder.pid, TERM)
    assert (holder.wait(TIMEOUT_S), has_ended(pid)) == (-TERM, True)


def test_interrupted_turn_is_not_marked_as_done(
    cleanup: ExitStack, server: SmallCluster, environment: dict[str, str]
) -> None:
    once = [*program("coordctl"), *server.option, "lock", "a", "--ttl", "1h", "--once", "monday", "--", "sh", "-c"]
    first = start(cleanup, [*once, f"trap 'exit 0' TERM; {LOOP}"], environment)
    read_line(first)
    first.terminate()
    errors = first.communicate(timeout=TIMEOUT_S)[1]
    assert start(cleanup, [*once, "echo again"], environment).communicate(timeout=TIMEOUT_S)[0] == "again\n"
    assert "monday is not marked as done: the command was interrupted by SIGTERM" in errors


def test_waiter_whose_guard_was_killed_releases_the_lock(
    cleanup: ExitStack, server: SmallCluster, client: Client, environment: dict[str, str]
) -> None:
    with client.lock("a", ttl=3600):
        lock = [*program("coordctl"), *server.option, "lock", "a", "--ttl", "1h", "--", "true"]
        waiter = start(cleanup, lock, environment)
        wait_for_waiter(client)
        for helper in psutil.Process(waiter.pid).children():
            helper.kill()
    assert "its guard process has exited (signal 9)" in waiter.communicate(timeout=TIMEOUT_S)[1]
    assert waiter.returncode == 1
    client.lock("a", ttl=3600, wait=0).acquire()


@pytest.mark.parametrize("verb", [["elect", "a"], ["lock", "a", "--once", "monday"]], ids=["elect", "once"])
def test_waiter_needs_no_file_of_the_package(
    cleanup: ExitStack,
    server: SmallCluster,
    client: Client,
    environment: dict[str, str],
    tmp_path: Path,
    verb: list[str],
) -> None:
    packages = install(tmp_path / "packages")
    with client.lock("a", ttl=3600):
        command = [*program("coordctl"), *server.option, *verb, "--ttl", "1h", "--", "echo", "ran"]
        waiter = start(cleanup, command, environment | {"PYTHONPATH": str(packages)})
        wait_for_waiter(client)
        shutil.rmtree(packages)
    output, errors = waiter.communicate(timeout=TIMEOUT_S)
    assert (waiter.returncode, output) == (0, "ran\n"), errors


@pytest.mark.parametrize("error", [FileNotFoundError, PermissionError])
def test_locale_is_kept_if_the_original_is_unreadable(monkeypatch: pytest.MonkeyPatch, error: type[OSError]) -> None:
    monkeypatch.setattr(guarded, "open", Mock(side_effect=error), raising=False)
    environment = {"LC_CTYPE": "C.UTF-8"}
    guarded.restore_locale(environment)
    assert environment == {"LC_CTYPE": "C.UTF-8"}


def test_process_scan_includes_a_process_whose_main_thread_has_exited(cleanup: ExitStack) -> None:
    code = (
        "import ctypes, threading, time\n"
        "threading.Thread(target=time.sleep, args=(600,)).start()\n"
        "ctypes.CDLL(None).pthread_exit(None)"
    )
    threaded, exited = start(cleanup, [sys.executable, "-c", code]), start(cleanup, ["true"])
    for process in (threaded, exited):
        waiting.wait_for(lambda pid=process.pid: psutil.Process(pid).status() == psutil.STATUS_ZOMBIE)
    assert guarded.processes_below(os.getpid()).keys() & {threaded.pid, exited.pid} == {threaded.pid}
