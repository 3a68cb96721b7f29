from tests.correctness.sim.agents.fixtures import *  # noqa: F403
