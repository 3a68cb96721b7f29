"""The leader deregisters services whose agent is gone, if one of their checks says after which time."""

from coordd.messages.client import AgentBeat
from coordd.messages.command import CheckDefinition, CheckDetails, CheckStatus, Register, ServiceDefinition
from tests.unit.server.support import RequestHarness, until, upgrade


def test_a_service_goes_when_its_agent_has_been_gone_for_long_enough(desk: RequestHarness) -> None:
    upgrade(desk)
    services = (ServiceDefinition("web", "web"), ServiceDefinition("db", "db"))
    checks = tuple(CheckDefinition(f"c-{one.id}", "c", "passing", one.id) for one in services)
    details = (CheckDetails("c-web", '{"DeregisterCriticalServiceAfter":"65s"}'),)
    desk.write(Register("n1", "10.1.1.1", services=services, checks=checks, check_details=details))
    machine = desk.world.node.machine

    def left() -> list[object]:
        return machine._rows.services.column("id", "ORDER BY id")

    for _ in range(25):
        desk.answer(AgentBeat("n1"))
        desk.pass_time(3.0)
    assert left() == ["db", "web"]
    until(desk, lambda: machine.nodes_alive() == {"n1": False}, 10.0)
    desk.pass_time(64.0)
    assert left() == ["db", "web"]
    desk.pass_time(15.0)
    assert left() == ["db"]
    assert machine.nodes_alive() == {"n1": False}, "the node itself stays for its own time"


def test_a_service_that_is_well_again_stays(desk: RequestHarness) -> None:
    """Also if it was critical at the last of the looks, which are some seconds apart."""
    upgrade(desk)

    def register(status: CheckStatus) -> None:
        details = (CheckDetails("c", '{"DeregisterCriticalServiceAfter":"65s"}'),)
        checks = (CheckDefinition("c", "c", status, "web"),)
        services = (ServiceDefinition("web", "web"),)
        desk.write(Register("n1", "10.1.1.1", services=services, checks=checks, check_details=details))

    register("critical")
    until(desk, lambda: bool(desk.duties._critical._since), 11.0)
    desk.pass_time(63.0)
    register("passing")
    desk.pass_time(20.0)
    assert desk.world.node.machine.row_counts["services"] == 1
