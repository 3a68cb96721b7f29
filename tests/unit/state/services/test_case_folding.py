"""Service and check ids are matched case-insensitively against the catalog."""

import pytest

from coordd.messages import command as c
from coordd.messages.query import ReadTransaction, Transacted
from coordd.state.services.catalog import MAX_PARTS
from tests.support.state.harness import StateHarness


@pytest.fixture
def state() -> StateHarness:
    state = StateHarness()
    services = tuple(c.ServiceDefinition(id, "web") for id in ("web-1", "WEB-2", "web-2"))
    state.done(c.Register("n1", "10.1.1.1", services=services, checks=(c.CheckDefinition("up", "Up"),)))
    return state


@pytest.mark.parametrize(
    "command",
    [
        c.Register("N1", "10.1.1.1", external=True),
        c.Register("n1", "10.1.1.1", services=(c.ServiceDefinition("WEB-1", "web"),)),
        c.Register("n2", "10.1.1.1", services=(c.ServiceDefinition("WEB-1", "web"),), external=True),
        c.Register("N1", "10.1.1.1", services=(c.ServiceDefinition("web-1", "web"),), external=True),
        c.Register(
            "n1", "1", checks=tuple(c.CheckDefinition("UP", str(n)) for n in range(MAX_PARTS + 1)), external=True
        ),
        c.Deregister("n1", "WEB-1"),
        c.Deregister("N1", "web-2", external=True),
        c.Deregister("N1", external=True),
        c.KvPut("WEB-1", b""),
        c.Transaction((c.Step(c.Expect("service", "n1", "web-1"), c.Deregister("n1", "web-1", external=True)),)),
        c.Transaction((c.Step(c.Expect("key", "WEB-1")), c.Step(look=c.Look("node", "N1")))),
    ],
)
def test_command_with_exact_or_new_ids_is_unchanged(state: StateHarness, command) -> None:
    assert state.machine.known_ids(command) is command


def test_registration_adopts_the_case_of_existing_ids(state: StateHarness) -> None:
    command = c.Register(
        "N1",
        "10.1.1.1",
        services=(c.ServiceDefinition("Web-1", "web"), c.ServiceDefinition("New", "new")),
        service_details=(c.ServiceDetails("Web-1", "kind"),),
        checks=(
            c.CheckDefinition("UP", "Up", service_id="Web-2"),
            c.CheckDefinition("a", "a", service_id="new"),
            c.CheckDefinition("b", "b", service_id="WEB-1"),
            c.CheckDefinition("c", "c"),
        ),
        check_details=(c.CheckDetails("UP", "{}"),),
        external=True,
        later_fields=(c.LaterFields("service", "Web-1"), c.LaterFields("check", "UP"), c.LaterFields("node", "")),
    )
    normalized = state.machine.known_ids(command)
    assert isinstance(normalized, c.Register)
    assert [part.id for part in (*normalized.services, *normalized.service_details)] == ["web-1", "New", "web-1"]
    assert [part.id for part in (*normalized.checks, *normalized.check_details)] == ["up", "a", "b", "c", "up"]
    assert [check.service_id for check in normalized.checks] == ["WEB-2", "New", "web-1", ""]
    assert [fields.id for fields in normalized.later_fields] == ["web-1", "up", ""]


def test_deregistration_finds_ids_in_any_case(state: StateHarness) -> None:
    for command, normalized in (
        (c.Deregister("N1", "WEB-1", external=True), c.Deregister("N1", "web-1", external=True)),
        (c.Deregister("N1", check_id="UP", external=True), c.Deregister("N1", check_id="up", external=True)),
    ):
        assert state.machine.known_ids(command) == normalized
        transaction = state.machine.known_ids(c.Transaction((c.Step(change=command),)))
        assert transaction == c.Transaction((c.Step(change=normalized),))


def test_transaction_finds_ids_in_any_case(state: StateHarness) -> None:
    state.raise_level()
    steps = (c.Step(c.Expect("service", "N1", "WEB-1", exists=True)), c.Step(look=c.Look("check", "N1", "UP")))
    result = state.get(Transacted, ReadTransaction(steps))
    assert ([info.check.id for _, info in result.checks], result.errors) == (["up"], ())
