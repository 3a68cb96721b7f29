"""Checks that every mutation still matches the source, without running its tests."""

import pytest

from tests.correctness.mutation import MUTATIONS, Mutation
from tests.correctness.sim.mutation import planted


@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: f"{mutation.rule} {mutation.edits[0].where}")
def test_mutation_matches_the_source(mutation: Mutation) -> None:
    with planted(*mutation.edits):
        pass
