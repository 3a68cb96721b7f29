"""Checks that no order of events in a small cluster violates Raft's safety, and that planted bugs are found."""

import pytest

from tests.correctness.model_check.raft.bugs import BUGS
from tests.correctness.model_check.raft.model import RaftModel
from tests.correctness.model_check.raft.scopes import SCOPES
from tests.correctness.model_check.raft.search import search
from tests.correctness.sim.mutation import planted

pytestmark = pytest.mark.slow

SECONDS = 60.0


@pytest.mark.parametrize("name", SCOPES)
def test_every_order_of_events(name: str) -> None:
    result = search(RaftModel(SCOPES[name], SCOPES[name].short), SECONDS)
    assert not result.violation, str(result)
    assert result.complete, str(result)
    assert result.states > 20


@pytest.mark.parametrize("name", BUGS)
def test_planted_bug_is_found(name: str) -> None:
    bug = BUGS[name]
    with planted(bug.edit):
        result = search(RaftModel(SCOPES[bug.scope], bug.budgets), SECONDS)
    assert bug.violation in result.violation, str(result)
