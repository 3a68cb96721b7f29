"""The seed of all randomized tests. It is fixed, and `COORDD_SEED=7` selects another."""

import os
import random

__all__ = ["DEFAULT_SEED", "SEED", "seeded_rng"]

DEFAULT_SEED = 1
SEED = int(os.environ.get("COORDD_SEED", DEFAULT_SEED))


def seeded_rng() -> random.Random:
    return random.Random(SEED)
