"""A join token passes its policies to its agents, never uses them itself, and fails closed."""

import msgspec
import pytest

from coordd.access.builtin import JOIN, JOIN_METHODS, SCOPED_JOIN, SCOPED_JOIN_ONCE
from coordd.messages import command as c
from coordd.messages import levels
from coordd.messages.acl import AclEnrol, AclRemovePolicy, AclSetPolicy, AclSetRole, AclSetToken, AclStart, Grants
from coordd.messages.acl_query import ExplainedTokens, ExplainTokens
from tests.support.state.harness import StateHarness, hashed
from tests.unit.state.story_join_policies import STORY

SHOP = Grants(("shop",))
ENROL = AclEnrol("agent", hashed("agent"), "h1", "dc1", by="join")
PERMISSIONS = [{"grants": SHOP}, {"management": True}, {"roles": ("role",)}]


def cluster(method: str, level: int = levels.SUPPORTED, **permissions: object) -> StateHarness:
    state = StateHarness(level=level)
    state.done(AclStart("root", hashed("root")))
    for name in ("shop", "pay"):
        state.done(AclSetPolicy(name, name, f'{{"service": {{"{name}": "write"}}}}'))
    state.done(AclSetRole("role", "role", grants=SHOP))
    state.done(msgspec.structs.replace(AclSetToken("join", hashed("join"), method=method), **permissions))
    return state


def writable(state: StateHarness, secret: str) -> set[str]:
    return {name for name in ("shop", "pay", "vault") if state.authorizer(secret).allows("service", name, "write")}


@pytest.mark.parametrize("method", [SCOPED_JOIN, SCOPED_JOIN_ONCE])
def test_agent_gets_the_policies_of_its_join_token_and_its_node(method: str) -> None:
    state = cluster(method, grants=SHOP)
    state.done(ENROL)
    assert writable(state, "agent") == {"shop"}
    assert state.authorizer("agent").allows("node", "h1", "write")
    assert (state.machine.authorizer("join") is None) == (method == SCOPED_JOIN_ONCE)


@pytest.mark.parametrize("method", JOIN_METHODS)
@pytest.mark.parametrize("permissions", PERMISSIONS, ids=lambda permissions: min(permissions))
def test_join_token_has_no_permissions_itself(method: str, permissions: dict[str, object]) -> None:
    state = cluster(method, levels.SUPPORTED, **permissions)
    assert writable(state, "join") == set()
    (explained,) = state.get(ExplainedTokens, ExplainTokens("join")).tokens
    assert (explained.management, explained.sources) == (False, ())


def test_join_token_whose_policy_was_deleted_enrols_nobody() -> None:
    state = cluster(SCOPED_JOIN, grants=SHOP)
    state.done(AclRemovePolicy("shop"))
    assert state.machine.refusal(ENROL) is not None
    assert "were deleted" in state.failed(ENROL, "denied")


@pytest.mark.parametrize("permissions", PERMISSIONS, ids=lambda permissions: min(permissions))
def test_plain_join_token_that_was_given_permissions_enrols_only_below_level_18(permissions: dict[str, object]) -> None:
    state = cluster(JOIN, levels.JOIN_POLICIES - 1, **permissions)
    state.done(AclEnrol("old", hashed("old"), "h0", "dc1", by="join"))
    assert writable(state, "old") == {"shop", "pay", "vault"}
    state.raise_level()
    assert "after its creation" in state.failed(ENROL, "denied")


def test_scoped_join_token_enrols_nobody_below_level_18() -> None:
    cluster(SCOPED_JOIN, levels.JOIN_POLICIES - 1, grants=SHOP).failed(ENROL, "denied")


def test_host_that_enrols_again_takes_the_policies_of_the_new_join_token() -> None:
    state = cluster(SCOPED_JOIN, grants=SHOP)
    state.done(ENROL)
    state.done(c.Register("h1", "10.0.0.1", run=c.AgentRun("run")))
    state.done(AclSetToken("other", hashed("other"), grants=Grants(("pay",)), method=SCOPED_JOIN))
    state.done(AclEnrol("again", hashed("again"), "h1", "dc1", by="other", proofs=("run",)))
    assert writable(state, "again") == {"pay"}
    assert state.machine.authorizer("agent") is None


def test_story_has_each_outcome_of_an_enrolment() -> None:
    state = cluster(JOIN)
    results = [(command, state.run(command)) for command in STORY]
    enrolled = [isinstance(result, c.Done) for command, result in results if isinstance(command, AclEnrol)]
    assert enrolled == [True, False, True, False, False]
