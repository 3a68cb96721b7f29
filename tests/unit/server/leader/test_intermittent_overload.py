"""Short breaks in an overload don't keep the failure detectors paused."""

import pytest

from coordd.server.leader.detection import DetectorClock


def run(clock: DetectorClock, start: float, ticks: int, catch_up_every: int) -> float:
    """Read the clock ten times a second, and return how far it has advanced."""
    clock.caught_up(start)
    before = clock.read(start)
    for tick in range(1, ticks + 1):
        now = start + tick / 10
        clock.read(now)
        if tick % catch_up_every == 0:
            clock.caught_up(now)
    return clock.read(now) - before


@pytest.mark.parametrize("catch_up_every", [10, 30, 100, 199, 400, 10_000])
def test_detectors_run_at_a_quarter_of_their_speed_or_faster(catch_up_every: int) -> None:
    assert run(DetectorClock(), 100.0, 6_000, catch_up_every) >= (600 - 20) / 4


def test_full_pause_is_available_again_after_a_quiet_period() -> None:
    clock = DetectorClock()
    run(clock, 100.0, 600, 10_000)
    run(clock, 160.0, 70, 1)
    assert run(clock, 167.0, 199, 10_000) == pytest.approx(0.5)
