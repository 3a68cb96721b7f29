"""`coordctl lock` and `coordctl elect` inside the command of another one."""

import json
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from coordd.client import Client
from tests.support.waiting import TIMEOUT_S, wait_for
from tests.unit.cli.small_cluster import SmallCluster, small_cluster
from tests.unit.cli.support import COORDCTL, Cli

pytestmark = pytest.mark.processes

SHOW = ["sh", "-c", "echo $COORD_LOCK_NAME $COORD_LOCK_TOKEN"]


def nested(server: SmallCluster, *levels: str) -> list[str]:
    """Return the arguments that run a command inside these commands of coordctl."""
    options = ("--ttl", "1h", "--pass-exit", "--")
    return [word for level in levels for word in (*COORDCTL, *server.option, *level.split(), *options)]


@contextmanager
def started(cli: Cli, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    pipe = subprocess.PIPE
    with subprocess.Popen(arguments, env=cli.environment, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def run(cli: Cli, *arguments: str) -> tuple[int, str, str]:
    with started(cli, *arguments) as process:
        stdout, stderr = process.communicate(timeout=TIMEOUT_S)
    return process.returncode, stdout, stderr


def lock_row(cli: Cli, name: str) -> dict[str, object]:
    return next((row for row in json.loads(cli.stdout("lock", "list", "-o", "json")) if row["name"] == name), {})


@pytest.mark.parametrize(
    "levels",
    [
        "lock a | lock a",
        "lock a | lock a --wait 1h --conflict-exit-code 0",
        "lock a | lock b | lock a",
        "lock b --also a | lock c --also a",
        "lock a --shared | lock a",
        "lock a | lock a --shared",
        "lock b --also a | lock c --also a --shared",
        "lock a --shared | lock a --shared | lock a --once today",
        "lock a | lock a --limit 2",
        "lock a --limit 2 | lock a --shared",
        "lock a --limit 2 | lock a --limit 2 | lock a --limit 2",
        "lock a --limit 2 --fenced | lock a --limit 2 --fenced | lock a --limit 2 --fenced",
        "elect a | elect a",
    ],
)
def test_lock_that_would_wait_for_its_own_holder_is_refused(cli: Cli, server: SmallCluster, levels: str) -> None:
    status, stdout, stderr = run(cli, *nested(server, *levels.split("|")), *SHOW)
    assert (status, stdout) == (2, ""), stderr
    assert "'a' is held by process" in stderr


def test_nesting_is_detected_without_the_variables(cli: Cli, server: SmallCluster) -> None:
    clear = ("env", "-u", "COORD_LOCK_NAME", "-u", "COORD_LOCK_TOKEN", "setsid", "--wait")
    assert run(cli, *nested(server, "lock a"), *clear, *nested(server, "lock a"), "true")[0] == 2


def test_background_reader_does_not_run_beside_its_writer(cli: Cli, server: SmallCluster) -> None:
    script = f"{shlex.join([*nested(server, 'lock a --shared'), 'echo', 'read'])} & wait; echo written"
    assert run(cli, *nested(server, "lock a"), "sh", "-c", script)[1] == "written\n"


@pytest.mark.parametrize(("options", "status"), [("", 1), ("--shared", 1), ("--conflict-exit-code 75", 75)])
def test_wait_0_reports_a_held_lock(cli: Cli, server: SmallCluster, options: str, status: int) -> None:
    assert run(cli, *nested(server, "lock a", f"lock a --wait 0 {options}"), *SHOW)[:2] == (status, "")


@pytest.mark.parametrize(
    "levels",
    [
        "lock a --shared | lock a --shared",
        "lock b --also a --shared | lock c | lock a --also b --shared",
        "lock a --shared | lock a --also b --shared",
    ],
)
def test_shared_lock_runs_inside_a_covering_hold_although_a_writer_waits(
    cli: Cli, server: SmallCluster, levels: str
) -> None:
    outer, *inner = levels.split("|")
    script = f"read line; {shlex.join([*nested(server, *inner), *SHOW])}"
    with started(cli, *nested(server, outer), "sh", "-c", script) as holder:
        token = wait_for(lambda: lock_row(cli, "a").get("token"))
        with started(cli, *nested(server, "lock a"), "true") as writer:
            wait_for(lambda: lock_row(cli, "a")["waiting"])
            assert holder.communicate("\n", TIMEOUT_S)[0] == f"a {token}\n"
            assert (holder.returncode, writer.wait(TIMEOUT_S)) == (0, 0)


@pytest.mark.needs("root", "setpriv")
@pytest.mark.parametrize(("capabilities", "holders"), [("+kill", 1), ("-kill", 2)])
def test_shared_command_that_the_outer_guard_cannot_kill_holds_the_lock_itself(
    cli: Cli, server: SmallCluster, capabilities: str, holders: int
) -> None:
    """Without CAP_KILL, the outer command is like an ordinary user whose job calls `sudo`."""
    lock = nested(server, "lock a --shared")
    reads_files = ("--inh-caps=+dac_override", "--ambient-caps=+dac_override")
    outer = ("setpriv", f"--bounding-set={capabilities}", *lock)
    inner = ("setpriv", "--reuid=65534", *reads_files, *lock)
    with started(cli, *outer, *inner, "sh", "-c", "echo started; cat") as process:
        assert process.stdout
        assert process.stdout.readline() == "started\n"
        assert len(json.loads(cli.stdout("lock", "info", "a", "-o", "json"))["holders"]) == holders
        process.communicate("", TIMEOUT_S)


def test_locks_that_are_not_covered_are_acquired(cli: Cli, server: SmallCluster) -> None:
    script = f"{SHOW[2]}; cat"
    with started(cli, *nested(server, "lock a --shared", "lock b --also a --shared"), "sh", "-c", script) as process:
        token = wait_for(lambda: lock_row(cli, "b").get("token"))
        assert process.communicate("", TIMEOUT_S)[0] == f"b {token}\n"


def test_covered_command_has_the_usual_exit_codes(cli: Cli, server: SmallCluster) -> None:
    outer, inner = nested(server, "lock a --shared"), nested(server, "lock a --shared")
    assert run(cli, *outer, *inner, "sh", "-c", "exit 7")[0] == 7
    inner.remove("--pass-exit")
    assert run(cli, *outer, *inner, "sh", "-c", "exit 7")[0] == 1


@pytest.mark.parametrize("level", ["lock a --limit 2", "lock a --limit 2 --fenced"])
def test_nested_semaphore_takes_a_free_slot(cli: Cli, server: SmallCluster, level: str) -> None:
    assert run(cli, *nested(server, level, level), "true")[0] == 0


def test_same_name_in_another_cluster_is_not_nested(cli: Cli, server: SmallCluster) -> None:
    with small_cluster() as other:
        assert run(cli, *nested(server, "lock a"), *nested(other, "lock a"), "true")[0] == 0


def test_process_that_only_has_the_variables_waits(cli: Cli, server: SmallCluster) -> None:
    """`at` and a tmux server pass the variables on to processes that outlive the lock."""
    with started(cli, *nested(server, "lock a"), "cat") as holder:
        token = wait_for(lambda: lock_row(cli, "a").get("token"))
        variables = ("env", "COORD_LOCK_NAME=a", f"COORD_LOCK_TOKEN={token}")
        with started(cli, *variables, *nested(server, "lock a --shared"), "true") as waiter:
            wait_for(lambda: lock_row(cli, "a")["waiting"])
            assert "can't see" in cli("lock", "graph")
            holder.communicate("", TIMEOUT_S)
            assert waiter.wait(TIMEOUT_S) == 0


def test_child_of_a_python_holder_waits(cli: Cli, server: SmallCluster) -> None:
    """Unlike coordctl, a program may release its lock while its child runs."""
    with (
        Client(server.option[1], timeout=TIMEOUT_S) as client,
        client.lock("a", ttl=3600) as lock,
        started(cli, *nested(server, "lock a"), "true") as waiter,
    ):
        wait_for(lambda: lock_row(cli, "a")["waiting"])
        lock.release()
        assert waiter.wait(TIMEOUT_S) == 0
