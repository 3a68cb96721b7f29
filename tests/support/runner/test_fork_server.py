"""Programs of the fork server don't outlive the tests."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes import has_ended
from tests.support.waiting import wait_for

pytestmark = pytest.mark.processes

ROOT = Path(__file__).parents[3]
STARTS = """
from tests.support import fork_server
print(fork_server.start("coordctl", [], first="import time; time.sleep(600)").pid, flush=True)
input()
"""


def test_program_exits_when_the_test_process_is_killed() -> None:
    with subprocess.Popen([sys.executable, "-c", STARTS], cwd=ROOT, stdin=-1, stdout=-1) as tests:
        assert tests.stdout is not None
        program = int(tests.stdout.readline())
        assert not has_ended(program)
        tests.kill()
    wait_for(lambda: has_ended(program), "the program to end")
