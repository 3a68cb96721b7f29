"""Fixtures of the simulated cluster."""

import pytest

from tests.unit.agent.support.fixtures import *  # noqa: F403


@pytest.fixture
def _long_timeout() -> None:
    """Keep the clients' default timeout, since virtual time does not depend on the machine's load."""
