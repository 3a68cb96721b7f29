"""Tests that the parallel map survives children that crash, raise or hang."""

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.correctness.sim.summary import LONG, Summary

ROOT = Path(__file__).parents[3]


def python(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run Python in a new process, because pytest has threads and so must not fork."""
    environment = os.environ | {"PYTHONPATH": str(ROOT / "coordd")}
    return subprocess.run(
        [sys.executable, *arguments], cwd=ROOT, env=environment, capture_output=True, text=True, timeout=600
    )


@pytest.mark.parametrize(("jobs", "hangs"), [(1, False), (3, False), (2, True)])
def test_failed_and_hung_children_yield_none(jobs: int, hangs: bool) -> None:
    """The test advances the clock past the deadline once only the hung child is left."""
    text = (
        "import os, time\n"
        "from tests.correctness.sim.parallel import map_forked\n"
        "def work(n):\n"
        "    if n == 3: os._exit(7)\n"
        "    if n == 4: raise ValueError('four')\n"
        f"    if n == 5 and {hangs}: time.sleep(3600)\n"
        "    return 'x' * 200_000 + str(n * n)\n"
        "clock, results = time.monotonic, []\n"
        f"for result in map_forked(work, range(8), {jobs}, 3000.0):\n"
        "    results.append(result)\n"
        f"    if {hangs} and len(results) == 7: time.monotonic = lambda: clock() + 3000.0\n"
        "print(sorted((n, result and int(result[200_000:])) for n, result in results))\n"
    )
    done = python("-W", "error", "-c", text)
    assert done.returncode == 0, done.stderr
    lost = {3, 4} | ({5} if hangs else set())
    assert done.stdout.strip() == str([(n, None if n in lost else n * n) for n in range(8)])
    assert "ValueError: four" in done.stderr


def test_early_exit_leaves_no_child_process() -> None:
    text = (
        "import os, time\n"
        "from tests.correctness.sim.parallel import map_forked\n"
        "def work(n):\n"
        "    if n: time.sleep(3600)\n"
        "    return n\n"
        "for _ in map_forked(work, range(3), 3): break\n"
        "try: os.wait()\n"
        "except ChildProcessError: print('none')\n"
    )
    assert python("-c", text).stdout.strip() == "none"


def test_event_that_never_occurs_in_a_long_series_is_a_shortfall() -> None:
    short = Summary(Counter({"fault zombie": 0}), 1, LONG / 2)
    long = Summary(Counter({"fault zombie": 0}), 1, LONG)
    assert "fault zombie: never" not in short.shortfalls()
    assert "fault zombie: never" in long.shortfalls()
