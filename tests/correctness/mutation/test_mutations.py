"""Checks that every mutation still matches the source, without running its tests."""

import pytest

from tests.correctness.mutation import MUTATIONS, Mutation
from tests.correctness.sim.mutation import Edit, planted


@pytest.mark.slow
@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: f"{mutation.rule} {mutation.edits[0].where}")
def test_mutation_matches_the_source(mutation: Mutation) -> None:
    with planted(*mutation.edits):
        pass


def test_edit_with_an_undefined_name_is_rejected() -> None:
    edit = Edit("coordd.raft.quorum:agreed", "map(value_of, voters)", "value_of(renamed) for voter in voters")
    with pytest.raises(LookupError, match="undefined names: renamed"), planted(edit):
        pass
