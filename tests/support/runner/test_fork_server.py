"""What the tests start ends with them, also if they are killed."""

import subprocess
import sys
from pathlib import Path

from tests.e2e.cluster import wait_for
from tests.support.ended import has_ended

ROOT = Path(__file__).parents[3]
STARTS = """
from tests.support import fork_server
print(fork_server.start("coordctl", [], first="import time; time.sleep(600)").pid, flush=True)
input()
"""


def test_a_program_ends_with_tests_that_were_killed() -> None:
    with subprocess.Popen([sys.executable, "-c", STARTS], cwd=ROOT, stdin=-1, stdout=-1) as tests:
        assert tests.stdout is not None
        program = int(tests.stdout.readline())
        assert not has_ended(program)
        tests.kill()
    wait_for(lambda: has_ended(program), "the program to end")
