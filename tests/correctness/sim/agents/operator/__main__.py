"""Simulate an operator who follows the manual and all advice, through changes of membership and accidents."""

import sys

from tests.correctness.sim.agents.command import main
from tests.correctness.sim.agents.operator.coordctl import preload
from tests.correctness.sim.agents.operator.simulation import run
from tests.correctness.sim.agents.system import fix_hash_seed

if __name__ == "__main__":
    fix_hash_seed()
    preload()
    sys.exit(main("python -m tests.correctness.sim.agents.operator", __doc__, {"operator": run}))
