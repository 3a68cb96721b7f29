"""`run_locked` still takes the arguments that it had in 0.3.0."""

import subprocess
import sys

import pytest

from tests.unit.cli.small_cluster import SmallCluster

pytestmark = pytest.mark.processes

PROGRAM = """
from coordd_cli.locks import locked_run
from coordd_cli.main import main

def former_call(call, name, create, arguments, *, ttl, wait, once):
    locked_run.run_locked = current
    return current(call, create(wait), arguments, ttl, {"GIVEN": "7"})

current, locked_run.run_locked = locked_run.run_locked, former_call
main()
"""


def test_run_locked_accepts_a_lock_and_an_environment(server: SmallCluster, environment: dict[str, str]) -> None:
    lock = ["lock", "former", "--ttl", "1h", "--", "sh", "-c", 'test "$COORD_LOCK_TOKEN" && echo $GIVEN']
    command = [sys.executable, "-c", PROGRAM, *server.option, *lock]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stdout) == (0, "7\n"), done.stderr
