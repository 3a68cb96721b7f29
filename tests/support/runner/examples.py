"""The Hypothesis profile. `COORDD_EXAMPLES=500` sets the number of examples for each test."""

import os

from hypothesis import HealthCheck, settings

from tests.support.seeds import DEFAULT_SEED, SEED

__all__ = ["take_examples"]


def take_examples(count: int = int(os.environ.get("COORDD_EXAMPLES", "30"))) -> None:
    """Load a profile without deadlines. Call this before the tests are imported."""
    # In any test, most of the first few inputs may happen to be filtered out.
    unlucky = [HealthCheck.too_slow, HealthCheck.filter_too_much]
    profile = settings(
        max_examples=count,
        deadline=None,
        suppress_health_check=unlucky,
        derandomize=SEED == DEFAULT_SEED,
        database=None,  # it would add the examples of earlier runs
    )
    settings.register_profile("coordd", profile)
    settings.load_profile("coordd")
