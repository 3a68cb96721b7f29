"""How long Hypothesis looks for an example that fails: `COORDD_EXAMPLES=500` in the environment takes so many for each test."""

import os

from hypothesis import HealthCheck, settings

__all__ = ["take_examples"]


def take_examples(count: int = int(os.environ.get("COORDD_EXAMPLES", "30"))) -> None:
    """Call this before the tests are imported. On a machine that stands still for a while nothing fails."""
    # Now and then most of the first few inputs are filtered out, whatever the test.
    unlucky = [HealthCheck.too_slow, HealthCheck.filter_too_much]
    patient = settings(max_examples=count, deadline=None, suppress_health_check=unlucky)
    settings.register_profile("coordd", patient)
    settings.load_profile("coordd")
