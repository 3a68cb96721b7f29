"""Refusals at a limit appear in the log and in the metrics."""

import pytest

from coordd_agent.metrics.exposition import exposition
from coordd_agent.runtime.limits import LOG_INTERVAL_S, Refusals
from tests.unit.agent.consul.prometheus import samples


def test_each_limit_is_logged_once_per_interval(caplog: pytest.LogCaptureFixture) -> None:
    now = 0.0
    refusals = Refusals(lambda: now)
    for _ in range(3):
        refusals.record("connections", "16 are open", setting="http.connections")
        refusals.record("message_bytes", "more than 2 MiB")
    now += LOG_INTERVAL_S
    refusals.record("message_bytes", "more than 2 MiB")
    assert [vars(record)["facts"] for record in caplog.records] == [
        {"limit": "connections", "reason": "16 are open", "total": 1, "setting": "http.connections"},
        {"limit": "message_bytes", "reason": "more than 2 MiB", "total": 1},
        {"limit": "message_bytes", "reason": "more than 2 MiB", "total": 4},
    ]


def test_refusals_are_exported_as_counters() -> None:
    refusals = Refusals()
    assert refusals.metrics() == {"refusals": 0}
    for limit in ("connections", "connections", "message_bytes"):
        refusals.record(limit, "reached")
    assert samples(exposition("coordd_agent", {"": refusals.metrics()}).decode()) == {
        ("coordd_agent_refusals_total", ()): 3,
        ("coordd_agent_limit_refusals_total", (("limit", "connections"),)): 2,
        ("coordd_agent_limit_refusals_total", (("limit", "message_bytes"),)): 1,
        ("coordd_agent_info", ()): 1,
    }
