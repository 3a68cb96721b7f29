"""Compare key versions with a model, with random writes through every API while leaders are killed."""

import sys

from tests.correctness.sim.agents.command import main
from tests.correctness.sim.agents.system import fix_hash_seed
from tests.correctness.sim.agents.versions.simulation import run

if __name__ == "__main__":
    fix_hash_seed()
    sys.exit(main("python -m tests.correctness.sim.agents.versions", __doc__, {"versions": run}))
