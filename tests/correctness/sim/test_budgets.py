"""Tests the simulator with tiny budgets, so that queries and entries take several loop iterations."""

import pytest

from tests.correctness.sim.run import replay_line, run
from tests.correctness.sim.virtual.environment import Options


@pytest.mark.slow
def test_rule_101_sliced_work_keeps_every_guarantee_and_is_deterministic() -> None:
    first, again = (run(Options(2, seconds=5, budgets=True)) for _ in range(2))
    assert not first.failure, f"{first.failure}\n{first.report}\n{replay_line(first.options)}"
    assert first.summary.counts["long entries"]
    assert first.summary.counts["long queries"]
    assert first.summary.counts == again.summary.counts
