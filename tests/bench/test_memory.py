"""Tests how the endurance benchmark decides whether memory levels off."""

from tests.bench.memory import describe, levels_off


def test_caches_that_fill_early_level_off() -> None:
    samples = [min(50.0 + 2 * n, 120.0) for n in range(120)]
    assert describe(samples) == "69, 109, 120, 120, 120, 120 MiB; +0.0% in the last third: levels off"


def test_steady_leak_does_not_level_off() -> None:
    assert describe([100 + n / 10 for n in range(120)]).endswith("+3.8% in the last third: STILL GROWS")


def test_late_spike_is_not_growth() -> None:
    assert levels_off([100.0] * 110 + [300.0] * 10)
