"""The change stream and the leader's own scans run within the query budget too."""

import pytest

from coordd.messages import command as c
from coordd.state import leader_queries
from tests.support.server.harness import RequestHarness, run_until
from tests.unit.server.requests.subscriber import Subscriber, register, run
from tests.unit.server.work import WorkPerTurn


def test_instance_with_very_many_checks_is_streamed_in_slices(
    single: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = single
    register(server, 1)
    run(server, c.Register("n1", "10.0.0.1", checks=tuple(c.CheckDefinition(f"c{n}", "c") for n in range(400))))
    server.budget.query, server.budget.slice = 400, 300
    work, subscribers = WorkPerTurn(server, monkeypatch), [Subscriber(server), Subscriber(server)]
    for _ in range(2):
        server.advance(0.2)
        for subscriber in subscribers:
            subscriber.read()
            assert subscriber.is_current()
        register(server, 1, "critical")
    assert server.metrics.long_queries == 2
    assert work.maximum < 1_500 < 5_000 < work.total


@pytest.mark.slow
def test_critical_services_are_removed_if_the_scan_exceeds_its_budget(single: RequestHarness) -> None:
    server = single
    server.budget.query = 0
    details = (c.CheckDetails("c", '{"DeregisterCriticalServiceAfter":"65s"}'),)
    checks, services = (c.CheckDefinition("c", "c", "critical", "web"),), (c.ServiceDefinition("web", "web"),)
    run(server, c.Register("n1", "10.1.1.1", services=services, checks=checks, check_details=details))
    server.advance(25.0)
    for status in ("passing", "critical"):
        check = c.CheckDefinition("c", "c", status, "web")
        run(server, c.Register("n1", "10.1.1.1", checks=(check,), check_details=details))
    server.advance(64.0)
    assert server.node.machine.row_counts["services"] == 1, "a recovery between two scans restarts the timer"
    run_until(server, lambda: server.node.machine.row_counts["services"] == 0, 80.0)
    assert server.metrics.long_queries > 6


def test_recursive_deletion_does_not_count_a_large_prefix(
    single: RequestHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    server, machine = single, single.node.machine
    monkeypatch.setattr(leader_queries, "_MAX_COUNTED", 16)
    for first in range(0, 640, 64):
        server.write(c.Transaction(tuple(c.Step(change=c.KvPut(f"k{first + n}", b"")) for n in range(64))))
    server.node.commit_state(server.now)  # or the count would include the flush of buffered rows
    before = machine.meter.used
    assert len(machine.preceding(c.KvDeleteTree("k"), 1)) == 2
    assert machine.meter.used - before < 30
