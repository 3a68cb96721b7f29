"""Every command that can give a token a permission raises the token's index."""

import pytest

from coordd.access.builtin import ANONYMOUS
from coordd.messages import acl
from coordd.messages import command as c
from coordd.messages.levels import SUPPORTED
from tests.support.state.harness import StateHarness

DENY, READ = '{"node": {"n1": "deny"}}', '{"node_prefix": {"": "read"}}'


def policy(name: str, rules: str) -> acl.AclSetPolicy:
    return acl.AclSetPolicy(f"id-{name}", name, rules)


def role(name: str, *policies: str) -> acl.AclSetRole:
    return acl.AclSetRole(f"id-{name}", name, grants=acl.Grants(policies))


def prepared(level: int = SUPPORTED) -> StateHarness:
    state = StateHarness(level=level)
    state.done(c.AclBootstrap("root", bytes(32)))
    for name, rules in (("own", DENY), ("of-role", DENY), ("unused", READ)):
        state.done(policy(name, rules))
    state.done(role("team", "of-role"))
    state.done(role("other", "unused"))
    state.done(acl.AclSetToken("token", b"1" * 32, grants=acl.Grants(("own",)), roles=("id-team",)))
    return state


@pytest.mark.parametrize(
    "command",
    [
        c.AclPutToken("token", b"", ()),
        policy("own", READ),
        policy("of-role", READ),
        role("team"),
        acl.AclRemovePolicy("id-own"),
        acl.AclRemovePolicy("id-of-role"),
        acl.AclRemoveRole("id-team"),
        acl.AclConfigure("allow"),
        acl.AclConfigure(disabled=True),
    ],
    ids=repr,
)
def test_index_rises_with_a_possible_gain(command: c.Command) -> None:
    state = prepared()
    assert state.machine.permissions_changed_at("token") == 0
    assert state.done(command).index == state.machine.permissions_changed_at("token")


def test_index_ignores_other_tokens_and_their_grants() -> None:
    state = prepared()
    for command in (
        c.AclPutToken("second", b"2" * 32, ("unused",)),
        policy("unused", '{"key": {"a": "read"}}'),
        acl.AclRemoveRole("id-other"),
        acl.AclRemovePolicy("id-unused"),
        acl.AclConfigure("deny"),
    ):
        state.done(command)
        assert [state.machine.permissions_changed_at(accessor) for accessor in ("token", "root", "")] == [0, 0, 0]


def test_first_grant_to_the_anonymous_token_is_a_change() -> None:
    state = prepared()
    assert state.done(c.AclPutToken(ANONYMOUS, b"", ("unused",))).index == state.machine.permissions_changed_at("")


def test_deletion_leaves_no_trace_below_level_13() -> None:
    state = prepared(12)
    state.done(acl.AclRemovePolicy("id-own"))
    assert state.machine.permissions_changed_at("token") == 0
