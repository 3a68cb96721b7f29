"""The summary of unhealthy nodes and services agrees with their health queries, and omits hidden rows."""

import random
from ipaddress import ip_address
from unittest import mock

import pytest

from coordd.access.authorizer import ALLOW_ALL, Authorizer
from coordd.messages.command import CheckDefinition, CheckStatus, Deregister, Register, ServiceDefinition
from coordd.messages.query import Health, ListServices, ServiceHealth, ServiceNames
from coordd.messages.results import MAX_REASON, LoopbackUse, Trouble, Troubles, status_of, trouble_of
from coordd.messages.status import UNHEALTHY
from coordd.state.queries import is_common
from tests.support.seeds import seeded_rng
from tests.support.state.harness import StateHarness, with_rules

TROUBLES = ListServices(troubles=True)
STATUSES: tuple[CheckStatus, ...] = ("passing", "warning", "critical")


def troubles(state: StateHarness, authorizer: Authorizer = ALLOW_ALL) -> Troubles:
    value = state.get(ServiceNames, TROUBLES, authorizer)
    assert value.services == ()
    assert value.troubles is not None
    return value.troubles


def expected_status(state: StateHarness, name: str) -> Trouble:
    """Compute a service's status from its health query."""
    value = state.get(Health, ServiceHealth(name))
    of_instances = [
        [check for check in entry.checks if check.check.service_id or check.check.status == "critical"]
        for entry in value.entries
    ]
    reasons = [check.check.notes for checks in of_instances for check in checks if "_maintenance" in check.check.id]
    return trouble_of(name, [status_of(checks) for checks in of_instances], next(iter(reasons), ""))


def random_node(rng: random.Random, node: str) -> Register:
    services = tuple(ServiceDefinition(name.lower(), name) for name in "aBcd" if rng.random() < 0.5)
    owners = ["", *(service.id for service in services)]
    checks = [CheckDefinition(f"c-{owner}", "", rng.choice(STATUSES), owner) for owner in owners if rng.random() < 0.6]
    for owner in owners:
        if rng.random() < 0.1:
            id = f"_service_maintenance:{owner}" if owner else "_node_maintenance"
            checks.append(CheckDefinition(id, "", "critical", owner, notes=f"{node} {owner}"))
    return Register(node, "10.0.0.1", services=services, checks=tuple(checks))


@pytest.mark.slow
def test_summary_agrees_with_each_services_health() -> None:
    rng = seeded_rng()
    for _ in range(60):
        state = StateHarness()
        for number in range(rng.randrange(5)):
            state.done(random_node(rng, f"n{number}"))
        reported = {service.name: service for service in troubles(state).services}
        for name in "aBcd":
            expected = expected_status(state, name)
            actual = reported.get(name, Trouble(name, "passing", "", expected.instances, expected.instances))
            assert actual == expected
        state.close()


def test_summary_lists_hundreds_of_services(state: StateHarness) -> None:
    services = tuple(ServiceDefinition(f"s{number}", f"s{number}") for number in range(300))
    state.done(Register("n1", "10.0.0.1", services=services, checks=(CheckDefinition("up", "", "critical"),)))
    summary = troubles(state)
    assert summary.nodes == (Trouble("n1", "critical"),)
    assert {(service.status, service.serving, service.instances) for service in summary.services} == {
        ("critical", 0, 1)
    }
    assert len(summary.services) == 300


def test_hidden_rows_are_not_counted(state: StateHarness) -> None:
    for node in ("n1", "n2"):
        services = (ServiceDefinition("web", "web"), ServiceDefinition("db", "db"))
        state.done(Register(node, "10.0.0.1", services=services, checks=(CheckDefinition("up", "", "critical"),)))
    web_on_n1 = with_rules('{"service": {"web": "read"}, "node": {"n1": "read"}}')
    assert troubles(state, web_on_n1) == Troubles((Trouble("n1", "critical"),), (Trouble("web", "critical", "", 0, 1),))
    assert troubles(state, Authorizer()) == Troubles()
    only_services = with_rules('{"service_prefix": {"": "read"}}')
    assert is_common(TROUBLES, ALLOW_ALL)
    assert not is_common(TROUBLES, only_services)


def test_long_reason_is_truncated(state: StateHarness) -> None:
    checks = tuple(
        CheckDefinition(id, "", "critical", owner, notes="x" * 2 * MAX_REASON)
        for id, owner in (("_node_maintenance", ""), ("_service_maintenance:web", "web"))
    )
    state.done(Register("n1", "10.0.0.1", services=(ServiceDefinition("web", "web"),), checks=checks))
    summary = troubles(state)
    assert {len(trouble.reason) for trouble in (*summary.nodes, *summary.services)} == {MAX_REASON}


def test_summary_index_rises_with_checks_and_instances(state: StateHarness) -> None:
    web = (ServiceDefinition("web", "web"),)
    for command in (
        Register("n1", "10.0.0.1", services=web),
        Register("n1", "10.0.0.1", checks=(CheckDefinition("up", "", "critical"),)),
        Register("n2", "10.0.0.2", services=web),
        Deregister("n1"),
    ):
        state.done(command)
        assert state.ask(TROUBLES).index == state.index
    assert troubles(state) == Troubles()


def test_service_is_healthy_for_tokens_that_cannot_see_its_failing_instance(state: StateHarness) -> None:
    for node, status in (("n1", "critical"), ("n2", "passing")):
        checks = (CheckDefinition("up", "", status),)
        state.done(Register(node, "10.0.0.1", services=(ServiceDefinition("web", "web"),), checks=checks))
    on_n2 = with_rules('{"service": {"web": "read"}, "node": {"n2": "read"}}')
    assert troubles(state, on_n2) == Troubles()


def loopback_uses(state: StateHarness, authorizer: Authorizer = ALLOW_ALL) -> tuple[LoopbackUse, ...]:
    return state.get(ServiceNames, UNHEALTHY, authorizer).troubles.loopback


@pytest.mark.parametrize(
    "address", ["127.0.0.1", "127.0.1.1", "::1", "0:0:0:0:0:0:0:1", "::ffff:127.0.0.1", "localhost", "LOCALHOST."]
)
def test_loopback_address_is_listed_unless_its_node_has_one_too(state: StateHarness, address: str) -> None:
    others = ("", "10.0.0.9", "::2", "127.example.com", "localhost.example.com", "169.254.0.1")
    services = tuple(ServiceDefinition(f"db{number}", "db", address=other) for number, other in enumerate(others))
    services += (ServiceDefinition("web", "web", address=address),)
    for node, own in (("n0", "127.0.0.1"), ("n1", "10.0.0.1"), ("n2", "n2.example.com"), ("n3", "localhost")):
        state.done(Register(node, own, services=services))
    assert loopback_uses(state) == (LoopbackUse("web", "n1", address, 2),)
    assert troubles(state) == Troubles()
    on_n2 = with_rules('{"service_prefix": {"": "read"}, "node": {"n2": "read"}}')
    assert loopback_uses(state, on_n2) == (LoopbackUse("web", "n2", address, 1),)
    assert loopback_uses(state, with_rules('{"service": {"db": "read"}, "node_prefix": {"": "read"}}')) == ()


@pytest.mark.parametrize("is_restricted", [False, True])
def test_loopback_search_does_not_parse_each_instances_address(state: StateHarness, is_restricted: bool) -> None:
    """Parsing is not metered, so the server could not pause it for its heartbeats."""
    for number in range(50):
        address = f"10.0.0.{number + 1}"
        web, proxy = ServiceDefinition("web", "web", address=address), ServiceDefinition("p", "p", address="127.0.0.1")
        state.done(Register(f"n{number}", address, services=(web, proxy)))
    rules = '{"service_prefix": {"": "read", "secret": "deny"}, "node_prefix": {"": "read"}}'
    with mock.patch("coordd.messages.validation.ip_address", wraps=ip_address) as parse:
        uses = loopback_uses(state, with_rules(rules) if is_restricted else ALLOW_ALL)
    assert uses == (LoopbackUse("p", "n0", "127.0.0.1", 50),)
    assert parse.call_count <= 1
