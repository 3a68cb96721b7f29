"""Enrolment of agents with join tokens, and the limits of a stolen join token."""

import msgspec
import pytest

from coordd.access.builtin import AGENT, ANONYMOUS_ID, JOIN, JOIN_ONCE
from coordd.access.host_proofs import FIELD, mark_of
from coordd.messages import command as c
from coordd.messages.acl import AclEnrol, AclSetToken, AclStart, Grants, NodeIdentity
from tests.support.state.harness import StateHarness, hashed


def enrol(node: str, by: str, *, accessor: str = "") -> AclEnrol:
    return AclEnrol(accessor or f"agent-{node}", hashed(node), node, "dc1", by=by)


@pytest.fixture
def started(state: StateHarness) -> StateHarness:
    state.raise_level()
    state.done(AclStart("root", hashed("root"), "Bootstrap Token"))
    state.done(AclSetToken("once", hashed("once"), method=JOIN_ONCE))
    state.done(AclSetToken("many", hashed("many"), method=JOIN))
    state.done(AclSetToken("plain", hashed("plain")))
    return state


def test_enrolled_token_is_limited_to_its_node(started: StateHarness) -> None:
    started.done(enrol("h1", "once"))
    permissions = started.authorizer("h1")
    assert permissions.allows("node", "h1", "write")
    assert not permissions.allows("node", "h2", "write")
    assert not permissions.allows("key", "a", "read")
    assert not permissions.allows("acl", "", "read")
    assert started.machine.authorizer("once") is None, "a single-use join token is deleted"


def test_join_token_is_single_use_or_reusable(started: StateHarness) -> None:
    started.done(enrol("h1", "once"))
    started.failed(enrol("h2", "once"), "denied")
    started.done(enrol("h2", "many"))
    started.done(enrol("h3", "many"))
    started.done(enrol("h3", "many"))  # A retry after a lost response.


@pytest.mark.parametrize("by", ["", "plain", "root", "missing"])
def test_no_other_token_enrols(started: StateHarness, by: str) -> None:
    started.failed(enrol("h1", by), "denied")


def test_certain_refusals_of_unauthenticated_clients_bypass_the_log(started: StateHarness) -> None:
    """Unauthenticated clients may send these commands, and could fill the log with them."""
    doomed = (enrol("h1", "plain"), AclStart("new", hashed("new")), c.AclBootstrap("new", hashed("new")))
    for command in doomed:
        refusal = started.machine.refusal(command)
        assert refusal is not None
        assert (refusal.code, refusal.text) == ("denied", started.failed(command, "denied"))
    assert started.machine.refusal(enrol("h1", "many")) is None
    assert started.machine.refusal(c.Register("h1", "10.0.0.1")) is None


def test_first_bootstrap_is_not_refused_before_the_log(state: StateHarness) -> None:
    assert state.machine.refusal(c.AclBootstrap("root", hashed("root"))) is None


def test_node_name_in_use_cannot_be_enrolled(started: StateHarness) -> None:
    started.done(enrol("h1", "many"))
    started.failed(AclEnrol("x", hashed("x"), "H1", "dc1", by="many"), "conflict")
    started.done(c.AclDeleteToken("agent-h1"))
    started.done(enrol("h1", "many"))
    started.done(c.Register("h9", "10.0.0.9"))
    started.failed(enrol("h9", "many"), "conflict")


def test_name_of_a_dead_node_or_node_identity_is_in_use(started: StateHarness) -> None:
    started.node("h1")
    started.done(c.SetNodeStatus(started.term, (c.NodeStatus("h1", "critical"),)))
    assert "deregister it first" in started.failed(enrol("H1", "many"), "conflict")
    started.done(c.Deregister("h1"))
    started.done(enrol("H1", "many"))
    started.done(AclSetToken("by-hand", hashed("by-hand"), grants=Grants(nodes=(NodeIdentity("h2", "dc1"),))))
    assert "by-hand" in started.failed(enrol("H2", "many"), "conflict")


RUN, PROOF = "5f0c" * 4, "a proof of the host"


def register_host(state: StateHarness, *, dead: bool) -> None:
    """Enrol and register the node h1, on a host with a proof."""
    state.done(enrol("h1", "many"))
    marks = c.LaterFields("node", "", {FIELD: f"other {mark_of(PROOF)}"})
    state.done(c.Register("h1", "10.0.0.1", "id", run=c.AgentRun(RUN), later_fields=(marks,)))
    state.done(c.SetNodeStatus(state.term, (c.NodeStatus("h1", "critical" if dead else "passing"),)))


@pytest.mark.parametrize(
    ("dead", "proofs", "admitted"),
    [
        (True, (PROOF,), True),
        (True, ("x", PROOF), True),
        (True, (), False),
        (True, ("x", mark_of(PROOF)), False),
        (False, (PROOF,), False),
        (False, ("x",), False),
        (False, (RUN,), True),
    ],
)
def test_host_proof_or_run_id_reclaims_a_node_name(
    started: StateHarness, dead: bool, proofs: tuple[str, ...], admitted: bool
) -> None:
    """The agent lost its data directory, or was registered before ACLs were enabled."""
    register_host(started, dead=dead)
    assert started.machine.proves_host("H1", proofs) == (PROOF in proofs)
    command = AclEnrol("new", hashed("new"), "H1", "dc1", by="many", proofs=proofs)
    if admitted:
        started.done(command)
        assert started.machine.authorizer("agent-h1") is None, "its former token is deleted"
        assert started.machine.authorizer("new") is not None
    else:
        message = started.failed(command, "conflict")
        remedy = "`coordctl acl token delete agent-h1` and `coordctl nodes deregister H1`"
        assert (remedy in message) == (PROOF not in proofs)
        assert ("running" in message) == (not dead)


def test_agent_that_gets_no_new_token_keeps_the_former_one(started: StateHarness) -> None:
    register_host(started, dead=True)
    started.failed(AclEnrol("new", hashed("root"), "h1", "dc1", by="many", proofs=(PROOF,)), "conflict")
    assert started.machine.authorizer("h1") is not None


def test_proofs_are_bounded_and_count_from_feature_level_9_on(state: StateHarness) -> None:
    state.raise_level(8)
    state.done(AclStart("root", hashed("root"), "Bootstrap Token"))
    state.done(AclSetToken("many", hashed("many"), method=JOIN))
    register_host(state, dead=True)
    command = AclEnrol("new", hashed("new"), "h1", "dc1", by="many", proofs=(PROOF,))
    assert "delete it if that agent is gone" in state.failed(command, "conflict")
    state.raise_level(9)
    state.failed(msgspec.structs.replace(command, proofs=(PROOF,) * 21), "invalid")
    state.done(command)


def test_name_of_a_dead_node_is_free_up_to_level_3(state: StateHarness) -> None:
    state.raise_level(3)
    state.done(AclStart("root", hashed("root"), "Bootstrap Token"))
    state.done(AclSetToken("many", hashed("many"), method=JOIN))
    state.node("h1")
    assert "and alive" in state.failed(enrol("h1", "many"), "conflict")
    state.done(c.SetNodeStatus(state.term, (c.NodeStatus("h1", "critical"),)))
    state.done(enrol("h1", "many"))


def test_accessor_that_still_owns_sessions_is_in_use(started: StateHarness) -> None:
    started.session("s1", owner="deleted")
    for accessor in ("deleted", ANONYMOUS_ID):
        started.failed(enrol("h1", "many", accessor=accessor), "conflict")


def test_enrolment_cannot_change_an_existing_token(started: StateHarness) -> None:
    started.failed(enrol("h1", "many", accessor="root"), "conflict")
    started.failed(AclEnrol("root", b"", "h1", "dc1", by="many"), "invalid")
    started.failed(AclEnrol("new", hashed("root"), "h1", "dc1", by="many"), "conflict")
    assert started.authorizer("root").unrestricted


def test_join_token_grants_no_permissions(started: StateHarness) -> None:
    authorizer = started.authorizer("many")
    assert not any(authorizer.allows(kind, "a", "read") for kind in ("key", "node", "service", "session", "acl"))
    assert AGENT not in (JOIN, JOIN_ONCE)


def test_node_may_have_the_name_of_a_datacenter(started: StateHarness) -> None:
    started.done(enrol("h1", "many"))
    started.done(enrol("dc1", "many"))
    started.failed(AclEnrol("x", hashed("x"), "DC1", "dc1", by="many"), "conflict")


def test_accessor_is_free_until_a_token_has_it(state: StateHarness) -> None:
    assert state.machine.accessor_is_free("new")
    state.done(AclSetToken("new", b"n" * 32))
    assert not state.machine.accessor_is_free("new")
