"""A machine in memory for each test, whose digest is compared with its rows at the end."""

from collections.abc import Iterator

import pytest

from tests.unit.state.harness import StateHarness


@pytest.fixture(autouse=True)
def _close_worlds() -> Iterator[None]:
    """Whatever world a test leaves open is closed after it."""
    yield
    for world in list(StateHarness.opened):
        world.close()


@pytest.fixture
def world() -> Iterator[StateHarness]:
    world = StateHarness()
    yield world
    assert world.machine.verify(), "the digest kept while applying is not that of the rows"
