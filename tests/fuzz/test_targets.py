"""Each target keeps its properties on recorded findings and on mutated seeds. `COORDD_SEED=7` selects other mutations."""

import pytest

from tests.fuzz.findings import FINDINGS, Finding
from tests.fuzz.mutations import mutate
from tests.fuzz.targets import TARGETS
from tests.support.costs import memory_cap
from tests.support.seeds import seeded_rng


@pytest.mark.parametrize("finding", FINDINGS, ids=lambda finding: f"{finding.target}: {finding.name}")
def test_finding_stays_fixed(finding: Finding) -> None:
    with memory_cap():
        TARGETS[finding.target].check(finding.data)


@pytest.mark.slow
@pytest.mark.parametrize("name", TARGETS)
def test_mutated_seeds_keep_the_properties(name: str) -> None:
    target, rng = TARGETS[name], seeded_rng()
    seeds = target.seeds()
    assert sum(map(target.check, seeds)) > len(seeds) / 2, "most seeds must be valid, or mutations don't get far"
    with memory_cap():
        for _ in range(target.quick_runs):
            data = mutate(rng, rng.choice(seeds), target, seeds)
            try:
                target.check(data)
            except Exception as error:
                error.add_note(f"input: {data!r}")
                raise
