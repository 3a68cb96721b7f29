"""Lookups that a server makes in its state machine for its own tasks."""

from coordd.messages import command as c
from coordd.messages import levels
from coordd.messages.keyspace import SetHistory
from coordd.state.access.acl import keep_password_salt
from coordd.state.file.checkpoint import log_bytes
from coordd.state.limits import Limits
from tests.support.state.harness import StateHarness


def test_sessions_owners_and_clients_are_listed(state: StateHarness) -> None:
    machine = state.machine
    assert (machine.session_ids(), machine.clients_alive(), machine.session_owners()) == ([], [], {})
    state.raise_level(2)
    state.node()
    state.session("s1", owner="a1")
    state.session("s2", node="n1")
    client = state.done(c.RegisterClient("c")).index
    assert sorted(machine.session_ids()) == ["s1", "s2"]
    assert (machine.has_session("s1"), machine.has_session("s3")) == (True, False)
    assert machine.session_usage == (2, Limits().sessions + Limits().reserved_sessions)
    assert machine.session_owners() == {"s1": "a1"}
    assert machine.clients_alive() == [client]
    assert machine.max_events == Limits().events


def test_session_without_a_node_is_destroyed_with_its_owners_permission(state: StateHarness) -> None:
    state.raise_level(2)
    state.node()
    state.session("s1", owner="a1")
    state.session("s2", node="n1")
    own, on_node = (state.machine.required(c.DestroySession(session)) for session in ("s1", "s2"))
    assert own != on_node
    assert [(permission.resource, permission.name) for permission in on_node] == [("session destruction", "s2")]


def test_first_use_of_the_history_needs_no_operator_permission(state: StateHarness) -> None:
    first, later = (state.machine.required(SetHistory(first_use=first_use)) for first_use in (True, False))
    assert [permission.resource for permission in later] == ["operator"]
    assert first != later


def test_node_cannot_outgrow_what_one_command_removes() -> None:
    state = StateHarness(limits=Limits(rows_for_one_command=3))
    services = tuple(c.ServiceDefinition(f"s{number}", "web") for number in range(2))
    checks = (c.CheckDefinition("c", "", "passing"),)
    register = c.Register("n1", "10.0.0.1", services=services, checks=checks)
    assert not state.machine.node_limit_error([register])
    state.done(register)
    session = c.CreateSession("s1", "n1", ttl_ms=10_000, node_checks=())
    assert state.machine.node_limit_error([session])
    assert not state.machine.node_limit_error([register]), "it adds no rows"
    assert not state.machine.node_limit_error([c.CreateSession("s1", "", ttl_ms=10_000, node_checks=())])
    own = c.Register("n1", "10.0.0.1", services=(c.ServiceDefinition("s9", "web"),), run=c.AgentRun("r"))
    assert not state.machine.node_limit_error([own])
    state.close()
    state = StateHarness()
    assert not state.machine.node_limit_error([session]), "a cluster with few rows has no such node"


def test_last_quarter_of_a_node_is_for_tokens_with_few_sessions() -> None:
    state = StateHarness(limits=Limits(rows_for_one_command=100), level=levels.SUPPORTED)
    state.done(c.Register("n1", "10.0.0.1"))
    leaked = [c.CreateSession(f"s{number}", "n1", node_checks=(), owner="shop") for number in range(76)]
    assert not state.machine.node_limit_error(leaked[:75])
    for session in leaked[:75]:
        state.done(session)
    assert "this token has 75 sessions" in state.machine.node_limit_error(leaked[75:])
    assert not state.machine.node_limit_error([c.CreateSession("other", "n1", node_checks=(), owner="pay"), None])
    state.close()


def test_original_cluster_of_a_password_is_kept(state: StateHarness) -> None:
    salts = state.machine._rows.password_salts
    for cluster in ("c1", "c2"):
        keep_password_salt(salts, cluster)
    assert [row[-1] for row in salts.select()] == ["c1"]


def test_in_memory_state_has_no_wal(state: StateHarness) -> None:
    assert log_bytes(state.machine) == 0
