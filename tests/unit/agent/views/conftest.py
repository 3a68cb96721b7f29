"""Fixtures of the simulated cluster."""

from tests.correctness.sim.agents.fixtures import *  # noqa: F403
