"""The seed of all randomized tests. It is fixed, and `COORDD_SEED=7` selects another."""

import os
import random

import pytest

__all__ = ["DEFAULT_SEED", "SEED", "further", "seeded_rng", "seeds"]

DEFAULT_SEED = 1
SEED = int(os.environ.get("COORDD_SEED", DEFAULT_SEED))


def seeded_rng() -> random.Random:
    return random.Random(SEED)


def further(*values: object) -> list[object]:
    """Return parameters of a test that run only in an extended job."""
    return [pytest.param(value, marks=pytest.mark.extended) for value in values]


def seeds(count: int, in_the_gate: int = 3) -> pytest.MarkDecorator:
    """Run a test with each `seed` below `count`. The job `more-seeds` has those that the gate leaves out."""
    return pytest.mark.parametrize("seed", [*range(min(count, in_the_gate)), *further(*range(in_the_gate, count))])
