"""Fixtures of the simulated cluster."""

from tests.unit.agent.support.fixtures import *  # noqa: F403
