"""A machine in memory for each test, whose digest is compared with its rows at the end."""

from collections.abc import Iterator

import pytest

from tests.unit.state.harness import StateHarness


@pytest.fixture(autouse=True)
def _close_harnesses() -> Iterator[None]:
    """Whatever state a test leaves open is closed after it."""
    yield
    for state in list(StateHarness.opened):
        state.close()


@pytest.fixture
def state() -> Iterator[StateHarness]:
    state = StateHarness()
    yield state
    assert state.machine.verify(), "the digest kept while applying is not that of the rows"
