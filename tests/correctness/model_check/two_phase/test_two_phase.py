"""No order of events splits a transaction across Raft groups, and the search finds planted bugs."""

import pytest

from tests.correctness.model_check.search import search
from tests.correctness.model_check.two_phase.model import BUGS, SCOPES, TwoPhaseModel

pytestmark = pytest.mark.slow

SECONDS = 60.0


@pytest.mark.parametrize("scope", SCOPES)
def test_every_order_of_events(scope: str) -> None:
    result = search(TwoPhaseModel(SCOPES[scope]), SECONDS)
    assert not result.violation, str(result)
    assert result.complete, str(result)


@pytest.mark.parametrize("bug", BUGS)
def test_planted_bug_is_found(bug: str) -> None:
    scope, violation = BUGS[bug]
    result = search(TwoPhaseModel(SCOPES[scope], bug), SECONDS)
    assert violation in result.violation, str(result)
