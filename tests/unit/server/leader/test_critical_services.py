"""Tests that the leader deregisters services by DeregisterCriticalServiceAfter."""

import pytest

from coordd.messages.client import AgentBeat
from coordd.messages.command import CheckDefinition, CheckDetails, CheckStatus, Register, ServiceDefinition
from tests.support.server.harness import RequestHarness, run_until

pytestmark = pytest.mark.slow


def test_service_is_deregistered_after_its_agent_has_been_gone_long_enough(server: RequestHarness) -> None:
    services = (ServiceDefinition("web", "web"), ServiceDefinition("db", "db"))
    checks = tuple(CheckDefinition(f"c-{service.id}", "c", "passing", service.id) for service in services)
    details = (CheckDetails("c-web", '{"DeregisterCriticalServiceAfter":"65s"}'),)
    server.write(Register("n1", "10.1.1.1", services=services, checks=checks, check_details=details))
    machine = server.node.machine

    def left() -> list[object]:
        return machine._rows.services.column("id", "ORDER BY id")

    for _ in range(25):
        server.request(AgentBeat("n1"))
        server.advance(3.0)
    assert left() == ["db", "web"]
    run_until(server, lambda: machine.nodes_alive() == {"n1": False}, 10.0)
    server.advance(64.0)
    assert left() == ["db", "web"]
    server.advance(15.0)
    assert left() == ["db"]
    assert machine.nodes_alive() == {"n1": False}, "the node has its own timeout"


def test_recovered_service_is_kept(server: RequestHarness) -> None:
    """Scans are seconds apart, so the service may have recovered since the last one saw it as critical."""

    def register(status: CheckStatus) -> None:
        details = (CheckDetails("c", '{"DeregisterCriticalServiceAfter":"65s"}'),)
        checks = (CheckDefinition("c", "c", status, "web"),)
        services = (ServiceDefinition("web", "web"),)
        server.write(Register("n1", "10.1.1.1", services=services, checks=checks, check_details=details))

    register("critical")
    run_until(server, lambda: bool(server.duties._critical._since), 11.0)
    server.advance(63.0)
    register("passing")
    server.advance(20.0)
    assert server.node.machine.row_counts["services"] == 1
