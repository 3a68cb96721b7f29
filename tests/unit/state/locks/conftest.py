"""Fixtures for the tests of locks."""

import pytest

from tests.support.state.harness import StateHarness
from tests.unit.state.locks.shared_locks import with_sessions


@pytest.fixture
def many(state: StateHarness) -> StateHarness:
    """Return a state at feature level 5 with the sessions s1 to s6, which have no lock delay."""
    return with_sessions(state)
