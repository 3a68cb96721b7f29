"""The metrics of the longest loop iteration."""

from coordd.server.runtime.metrics import ServerMetrics, TurnTimer


def test_recent_maximum_covers_one_to_two_seconds() -> None:
    metrics, seen = ServerMetrics(), []
    timer = TurnTimer(metrics, iter([0.0, 0.5, 0.75, 0.875, 1.0]).__next__)
    for now in (10.0, 10.5, 11.0, 12.0):
        timer.turn_ended(now)
        seen.append(metrics.turn_cpu_recent_ms)
    assert (seen, metrics.turn_cpu_max_ms) == ([500, 500, 500, 125], 500)
