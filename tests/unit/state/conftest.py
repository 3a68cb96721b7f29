"""Fixtures that provide an in-memory state machine, and verify its digest after the test."""

from collections.abc import Iterator

import pytest

from tests.support.state.harness import StateHarness


@pytest.fixture(autouse=True)
def _close_harnesses() -> Iterator[None]:
    yield
    for state in list(StateHarness.opened):
        state.close()


@pytest.fixture
def state() -> Iterator[StateHarness]:
    state = StateHarness()
    yield state
    assert state.machine.verify(), "the incremental digest differs from the digest of the rows"
