"""Runs with keys that expire pass, and reach every kind of write and expiry."""

from collections import Counter

import pytest

from tests.correctness.sim.agents.expiry.simulation import run

REQUIRED = (
    *(
        f"TTL: {write} {kind}"
        for write in ("puts", "renewals")
        for kind in ("alone", "in a transaction", "across groups")
    ),
    "TTL: expiries",
    "TTL: expiries of restored keys",
    "fault: clock step",
    "fault: outage",
)


@pytest.mark.slow
def test_runs_reach_every_kind_of_write_and_expiry() -> None:
    counts = Counter[str]()
    for seed in range(1, 21):
        outcome = run(seed)
        assert not outcome.violations, f"seed {seed}: {outcome.failure}"
        counts += outcome.counts
        if all(counts[name] for name in REQUIRED):
            break
    assert [name for name in REQUIRED if not counts[name]] == []
