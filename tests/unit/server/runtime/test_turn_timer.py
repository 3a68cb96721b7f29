"""The metrics of the longest loop iteration."""

from coordd.server.runtime.metrics import IterationTimer, ServerMetrics


def test_recent_maximum_covers_one_to_two_seconds() -> None:
    metrics, seen = ServerMetrics(), []
    timer = IterationTimer(metrics, iter([0.0, 0.5, 0.75, 0.875, 1.0]).__next__)
    for now in (10.0, 10.5, 11.0, 12.0):
        timer.iteration_ended(now)
        seen.append(metrics.turn_cpu_recent_ms)
    assert (seen, metrics.turn_cpu_max_ms) == ([500, 500, 500, 125], 500)
