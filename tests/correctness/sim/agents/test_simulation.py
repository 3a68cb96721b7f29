"""A run with real agents is reproducible, and its readers have something to follow."""

import io

import pytest

from tests.correctness.sim.agents.simulation import run

SEED = 3


@pytest.mark.slow
def test_seed_reproduces_its_run() -> None:
    first, second = io.StringIO(), io.StringIO()
    outcome = run(SEED, first)
    run(SEED, second)
    assert first.getvalue().splitlines() == second.getvalue().splitlines()
    updates = [count for name, count in outcome.counts.items() if name.startswith("updates: ")]
    assert len(updates) == 7
    assert all(updates)
    assert outcome.counts["DNS answers during a drain"]
