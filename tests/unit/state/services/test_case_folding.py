"""Service and check ids are matched case-insensitively against the catalog."""

import pytest

from coordd.messages.command import (
    CheckDefinition,
    CheckDetails,
    Deregister,
    Expect,
    KvPut,
    LaterFields,
    Look,
    Register,
    ServiceDefinition,
    ServiceDetails,
    Step,
    Transaction,
)
from coordd.messages.query import ReadTransaction, Transacted
from coordd.state.services.catalog import MAX_PARTS
from tests.unit.state.harness import StateHarness


@pytest.fixture
def state() -> StateHarness:
    state = StateHarness()
    services = tuple(ServiceDefinition(id, "web") for id in ("web-1", "WEB-2", "web-2"))
    state.done(Register("n1", "10.1.1.1", services=services, checks=(CheckDefinition("up", "Up"),)))
    return state


@pytest.mark.parametrize(
    "command",
    [
        Register("N1", "10.1.1.1", external=True),
        Register("n1", "10.1.1.1", services=(ServiceDefinition("WEB-1", "web"),)),
        Register("n2", "10.1.1.1", services=(ServiceDefinition("WEB-1", "web"),), external=True),
        Register("N1", "10.1.1.1", services=(ServiceDefinition("web-1", "web"),), external=True),
        Register("n1", "1", checks=tuple(CheckDefinition("UP", str(n)) for n in range(MAX_PARTS + 1)), external=True),
        Deregister("n1", "WEB-1"),
        Deregister("N1", "web-2", external=True),
        Deregister("N1", external=True),
        KvPut("WEB-1", b""),
        Transaction((Step(Expect("service", "n1", "web-1"), Deregister("n1", "web-1", external=True)),)),
        Transaction((Step(Expect("key", "WEB-1")), Step(look=Look("node", "N1")))),
    ],
)
def test_command_with_exact_or_new_ids_is_unchanged(state: StateHarness, command) -> None:
    assert state.machine.known_ids(command) is command


def test_registration_adopts_the_case_of_existing_ids(state: StateHarness) -> None:
    command = Register(
        "N1",
        "10.1.1.1",
        services=(ServiceDefinition("Web-1", "web"), ServiceDefinition("New", "new")),
        service_details=(ServiceDetails("Web-1", "kind"),),
        checks=(
            CheckDefinition("UP", "Up", service_id="Web-2"),
            CheckDefinition("a", "a", service_id="new"),
            CheckDefinition("b", "b", service_id="WEB-1"),
            CheckDefinition("c", "c"),
        ),
        check_details=(CheckDetails("UP", "{}"),),
        external=True,
        later_fields=(LaterFields("service", "Web-1"), LaterFields("check", "UP"), LaterFields("node", "")),
    )
    normalized = state.machine.known_ids(command)
    assert isinstance(normalized, Register)
    assert [part.id for part in (*normalized.services, *normalized.service_details)] == ["web-1", "New", "web-1"]
    assert [part.id for part in (*normalized.checks, *normalized.check_details)] == ["up", "a", "b", "c", "up"]
    assert [check.service_id for check in normalized.checks] == ["WEB-2", "New", "web-1", ""]
    assert [fields.id for fields in normalized.later_fields] == ["web-1", "up", ""]


def test_deregistration_finds_ids_in_any_case(state: StateHarness) -> None:
    for command, normalized in (
        (Deregister("N1", "WEB-1", external=True), Deregister("N1", "web-1", external=True)),
        (Deregister("N1", check_id="UP", external=True), Deregister("N1", check_id="up", external=True)),
    ):
        assert state.machine.known_ids(command) == normalized
        transaction = state.machine.known_ids(Transaction((Step(change=command),)))
        assert transaction == Transaction((Step(change=normalized),))


def test_transaction_finds_ids_in_any_case(state: StateHarness) -> None:
    state.raise_level()
    steps = (Step(Expect("service", "N1", "WEB-1", exists=True)), Step(look=Look("check", "N1", "UP")))
    result = state.get(Transacted, ReadTransaction(steps))
    assert ([info.check.id for _, info in result.checks], result.errors) == (["up"], ())
