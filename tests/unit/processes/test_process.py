"""The setup of a process."""

import subprocess
import sys

ALLOCATE = """
import gc
from coordd.processes.process import STARTUP_OBJECTS, begin

def collections():
    return sum(generation["collections"] for generation in gc.get_stats())

usual = gc.get_threshold()
begin()
begin()
before = collections()
imports = [[] for _ in range(STARTUP_OBJECTS // 2)]
assert collections() == before
work = [[] for _ in range(STARTUP_OBJECTS)]
assert collections() > before
assert (gc.get_threshold(), gc.callbacks) == (usual, [])
"""


def test_first_collection_is_deferred_and_restores_the_thresholds() -> None:
    done = subprocess.run([sys.executable, "-c", ALLOCATE], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
