"""No order of events in a small cluster violates a property of Raft, and the search finds planted faults."""

import pytest

from tests.correctness.model_check.raft.faults import FAULTS
from tests.correctness.model_check.raft.scopes import SCOPES
from tests.correctness.model_check.raft.search import search
from tests.correctness.model_check.raft.world import World
from tests.correctness.sim.mutation import planted

SECONDS = 60.0


@pytest.mark.parametrize("name", SCOPES)
def test_every_order_of_events(name: str) -> None:
    result = search(World(SCOPES[name], SCOPES[name].short), SECONDS)
    assert not result.violation, str(result)
    assert result.complete, str(result)
    assert result.states > 20


@pytest.mark.parametrize("name", FAULTS)
def test_planted_bug_is_found(name: str) -> None:
    fault = FAULTS[name]
    with planted(fault.edit):
        result = search(World(SCOPES[fault.scope], fault.budgets), SECONDS)
    assert fault.found in result.violation, str(result)
