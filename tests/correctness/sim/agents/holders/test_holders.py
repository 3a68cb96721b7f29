"""A run with holders is reproducible, even with threads."""

import io

import pytest

from tests.correctness.sim.agents.holders.simulation import run

SEED = 17


@pytest.mark.slow
def test_seed_reproduces_its_run() -> None:
    first, second = io.StringIO(), io.StringIO()
    outcome = run(SEED, first)
    run(SEED, second)
    assert first.getvalue().splitlines() == second.getvalue().splitlines()
    assert outcome.counts["held: index"]
