"""Key versions equal the model's, in runs that reach every kind of version and retention."""

from collections import Counter
from contextlib import nullcontext

import pytest

from tests.correctness.sim.agents.versions.simulation import run
from tests.support.deletions import forced_steps

SEEDS = range(1, 5)
REQUIRED = (
    "leader kills",
    "entries: duplicate",
    *(f"versions: {action}" for action in ("put", "delete", "expire", "initial")),
    *(f"dropped: {reason}" for reason in ("count", "age", "size", "lowered size", "purge")),
    *(
        f"requests: {api} {kind}"
        for api in ("Consul", "etcd", "library")
        for kind in ("KvPut", "KvDelete", "transaction")
    ),
    "entries: continued deletion",
    "deletions: spared a key",
)


@pytest.mark.slow
def test_history_equals_the_model() -> None:
    outcome = run(SEEDS[0])
    assert not outcome.violations, outcome.failure


@pytest.mark.extended
def test_runs_reach_every_kind_of_version() -> None:
    counts = Counter[str]()
    for seed in SEEDS:
        with nullcontext() if seed % 2 else forced_steps():
            outcome = run(seed)
        assert not outcome.violations, f"seed {seed}: {outcome.failure}"
        counts += outcome.counts
    assert [name for name in REQUIRED if not counts[name]] == []
