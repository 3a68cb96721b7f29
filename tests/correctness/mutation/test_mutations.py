"""Checks that every mutation still matches the source, without running its tests."""

import pytest

from tests.correctness.mutation import REMOVALS, Removal
from tests.correctness.sim.mutation import planted


@pytest.mark.parametrize("mutation", REMOVALS, ids=lambda mutation: f"{mutation.rule} {mutation.edits[0].where}")
def test_mutation_matches_the_source(mutation: Removal) -> None:
    with planted(*mutation.edits):
        pass
