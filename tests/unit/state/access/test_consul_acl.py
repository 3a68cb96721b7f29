"""Consul's ACL model from feature level 2: roles, identities, expiry, the default policy and bootstrap reset."""

import json

import pytest

from coordd.access.authorizer import DENY_ALL, Access
from coordd.access.builtin import GLOBAL_MANAGEMENT
from coordd.errors import DeniedError
from coordd.messages import acl, levels
from coordd.messages import command as c
from coordd.messages.acl import Grants, NodeIdentity, ServiceIdentity, TemplatedPolicy
from coordd.messages.acl_query import ListBindingRules, ListRoles, OwnToken, Roles, Sso
from coordd.messages.coordinate import ORIGIN
from coordd.messages.keyspace import KvChange, Put
from coordd.messages.query import ListPolicies, ListTokens, Policies, Tokens
from coordd.state.access.permissions import Permission
from coordd.state.access.schema import TokenDetailsRow, TokenRow
from coordd.state.limits import Limits
from tests.support.state.harness import StateHarness, hashed

NOTHING = Grants()


def token(state: StateHarness, grants: Grants = NOTHING, *, secret: str = "t", **fields: object) -> None:
    state.done(acl.AclSetToken(secret, hashed(secret), grants=grants, **fields))


@pytest.fixture
def started(state: StateHarness) -> StateHarness:
    state.raise_level()
    state.done(acl.AclStart("root", hashed("root"), "Bootstrap Token"))
    return state


def test_role_grants_its_policies_and_identities(started: StateHarness) -> None:
    started.done(acl.AclSetPolicy("p", "keys", '{"key_prefix": {"app/": "write"}}'))
    started.done(acl.AclSetRole("r", "team", grants=Grants(("keys",), (ServiceIdentity("web"),))))
    token(started, roles=("r",))
    assert started.authorizer("t").allows("key", "app/x", "write")
    assert started.authorizer("t").allows("service", "web", "write")
    started.done(acl.AclSetRole("r", "team", grants=Grants((GLOBAL_MANAGEMENT,))))
    assert started.authorizer("t").unrestricted
    started.done(acl.AclRemoveRole("r"))
    assert not started.authorizer("t").allows("key", "app/x", "read")
    assert started.value(ListRoles()) == Roles(())


@pytest.mark.parametrize(
    ("grants", "allowed", "denied"),
    [
        (
            Grants(services=(ServiceIdentity("web"),)),
            [("service", "web", "write"), ("service", "web-sidecar-proxy", "write"), ("service", "db", "read")],
            [("service", "db", "write"), ("node", "n1", "write"), ("key", "a", "read")],
        ),
        (
            Grants(nodes=(NodeIdentity("n1", "dc1"),)),
            [("node", "n1", "write"), ("service", "db", "read")],
            [("node", "n2", "read"), ("service", "db", "write")],
        ),
        (
            Grants(services=(ServiceIdentity("web", ("dc9",), here=False),), nodes=(NodeIdentity("n", "dc9", False),)),
            [],
            [("service", "web", "read"), ("node", "n", "read")],
        ),
        (
            Grants(("builtin/global-read-only",)),
            [("key", "a", "read"), ("acl", "", "read"), ("operator", "", "read")],
            [("key", "a", "write"), ("acl", "", "write")],
        ),
        (
            Grants(templates=(TemplatedPolicy("builtin/node", "n1"), TemplatedPolicy("builtin/dns"))),
            [("node", "n1", "write"), ("node", "n2", "read"), ("query", "q", "read")],
            [("node", "n2", "write"), ("service", "web", "write")],
        ),
    ],
)
def test_identities_and_built_in_policies(
    started: StateHarness, grants: Grants, allowed: list[tuple[str, str, Access]], denied: list[tuple[str, str, Access]]
) -> None:
    token(started, grants)
    assert [request for request in allowed if not started.authorizer("t").allows(*request)] == []
    assert [request for request in denied if started.authorizer("t").allows(*request)] == []


def test_token_expiry_needs_the_current_term_and_create_index(started: StateHarness) -> None:
    token(started, secret="short", expires=50)
    token(started, secret="long", expires=60)
    token(started, secret="endless")
    due = started.machine.token_expiry(9)
    assert [(time, accessor) for time, accessor, _ in due] == [(50, "short"), (60, "long")]
    (_, accessor, create_index), *_ = due
    started.refused(acl.AclExpireTokens(started.term - 1, ((accessor, create_index),)))
    started.done(acl.AclExpireTokens(started.term, ((accessor, create_index - 1),)))
    assert started.machine.authorizer("short") is not None
    started.done(acl.AclExpireTokens(started.term, ((accessor, create_index),)))
    assert started.machine.authorizer("short") is None
    assert started.machine.authorizer("long") is not None


def test_second_bootstrap_needs_the_index_of_the_first(started: StateHarness) -> None:
    index = started.index
    again = acl.AclStart("root2", hashed("root2"))
    assert f"(reset index: {index})" in started.failed(again, "denied")
    started.failed(c.AclBootstrap("root2", hashed("root2")), "denied")
    started.done(acl.AclStart("root2", hashed("root2"), reset=index))
    assert started.authorizer("root").unrestricted
    assert started.authorizer("root2").unrestricted
    started.failed(acl.AclStart("root3", hashed("root3"), reset=index), "denied")


def test_default_policy_applies_before_bootstrap(state: StateHarness) -> None:
    assert state.authorizer("").unrestricted
    state.done(acl.AclConfigure("allow"))
    assert state.authorizer("").allows("key", "a", "write")
    assert not state.authorizer("").allows("acl", "", "read")
    assert state.machine.authorizer("unknown") is None
    state.done(acl.AclConfigure("deny"))
    assert not state.authorizer("").allows("key", "a", "read")
    state.failed(acl.AclSetToken("t", hashed("t"), management=True), "denied")
    state.done(c.AclBootstrap("root", hashed("root")))
    assert state.authorizer("root").unrestricted


def test_renamed_policy_keeps_its_links_and_a_removed_one_loses_them(started: StateHarness) -> None:
    started.done(acl.AclSetPolicy("p", "old", '{"key": {"a": "read"}}'))
    started.done(acl.AclSetRole("r", "team", grants=Grants(("old",))))
    token(started, Grants(("old",)))
    token(started, secret="by-role", roles=("r",))
    started.done(acl.AclSetPolicy("p", "new", '{"key": {"a": "read"}}'))
    assert started.authorizer("t").allows("key", "a", "read")
    assert started.authorizer("by-role").allows("key", "a", "read")
    started.failed(c.AclDeletePolicy("new"), "conflict")
    started.done(acl.AclRemovePolicy("p"))
    assert not started.authorizer("t").allows("key", "a", "read")
    assert not started.authorizer("by-role").allows("key", "a", "read")


def test_policy_for_other_datacenters_has_no_local_effect(started: StateHarness) -> None:
    started.done(acl.AclSetPolicy("p", "far", '{"key": {"a": "read"}}', datacenters=("dc9",), here=False))
    token(started, Grants(("far",)))
    assert not started.authorizer("t").allows("key", "a", "read")


def test_removing_an_auth_method_deletes_its_rules_and_tokens(started: StateHarness) -> None:
    started.done(acl.AclSetMethod("sso", "jwt"))
    started.done(acl.AclSetBindingRule("b", "sso", "role", "team"))
    token(started, method="sso")
    token(started, secret="other")
    started.done(acl.AclRemoveMethod("sso"))
    assert started.machine.authorizer("t") is None
    assert started.machine.authorizer("other") is not None
    assert "BindingRules(rules=())" in repr(started.value(ListBindingRules()))


def test_auth_method_of_the_last_management_token_cannot_be_removed(started: StateHarness) -> None:
    started.done(acl.AclSetMethod("sso", "jwt"))
    token(started, Grants((GLOBAL_MANAGEMENT,)), method="sso")
    started.done(c.AclDeleteToken("root"))
    assert "last management token" in started.failed(acl.AclRemoveMethod("sso"), "conflict")
    assert started.authorizer("t").unrestricted
    token(started, Grants((GLOBAL_MANAGEMENT,)), secret="other")
    started.done(acl.AclRemoveMethod("sso"))
    assert started.machine.authorizer("t") is None


def test_level_1_policies_get_an_id_and_keep_their_meaning(started: StateHarness) -> None:
    """At level 1, `operator` included listing tokens and policies. It no longer allows creating them."""
    started.done(c.AclPutPolicy("ops", '{"operator": "write"}'))
    started.done(c.AclPutPolicy("blind", '{"operator": "write", "acl": "deny"}'))
    started.done(acl.AclSetPolicy("p", "consul", '{"operator": "write"}'))
    for name, reads in (("ops", True), ("blind", False), ("consul", False)):
        started.done(c.AclPutToken(name, hashed(name), (name,)))
        assert started.authorizer(name).allows("operator", "", "write")
        assert started.authorizer(name).allows("acl", "", "read") == reads
        assert not started.authorizer(name).allows("acl", "", "write")
    shown = started.get(Policies, ListPolicies("ops"))
    started.done(acl.AclSetPolicy(shown.policies[0].id, "operators", "{}"))
    assert not started.authorizer("ops").allows("operator", "", "read")


def test_level_1_token_update_keeps_level_2_fields(started: StateHarness) -> None:
    token(started, Grants(services=(ServiceIdentity("web"),)), expires=70, local=True)
    started.done(c.AclPutToken("t", b"", (), "renamed"))
    shown = started.get(Tokens, ListTokens("t"))
    details = shown.tokens[0].details
    assert (shown.tokens[0].description, details.expires, details.local) == ("renamed", 70, True)
    assert started.authorizer("t").allows("service", "web", "write")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "text"),
    [
        (c.AclPutPolicy(GLOBAL_MANAGEMENT, "{}"), "is built in"),
        (acl.AclSetPolicy("p", GLOBAL_MANAGEMENT, "{}"), "is built in"),
        (acl.AclSetPolicy("p", "new", "{}", datacenters=("dc",) * 65), "at most 64 datacenters"),
        (acl.AclSetToken("t", hashed("t"), roles=("missing",)), "no role 'missing'"),
        (acl.AclSetToken("t", hashed("t"), expires=-1), "expiration time is out of range"),
        (acl.AclSetToken("t", hashed("t"), expires=1 << 63), "expiration time is out of range"),
        (
            acl.AclSetRole("r", "team", grants=Grants(templates=(TemplatedPolicy("nope"),))),
            "no templated policy 'nope'",
        ),
        (acl.AclSetRole("r", "team", grants=Grants(templates=(TemplatedPolicy("builtin/node"),))), "missing name of a"),
        (acl.AclSetMethod("sso", "jwt", max_ttl_ms=-1), "maximum token TTL is out of range"),
        (acl.AclSetMethod("sso", "jwt", config="[]"), "expected a JSON object"),
        (acl.AclSetBindingRule("b", "sso", "role", "team"), "no auth method 'sso'"),
    ],
    ids=repr,
)
def test_invalid_acl_commands_fail(started: StateHarness, command: c.Command, text: str) -> None:
    assert text in started.failed(command)


def test_lists_in_one_command_are_bounded() -> None:
    state = StateHarness(limits=Limits(policies_for_one_token=1, rows_for_one_command=1))
    state.raise_level()
    for role in ("r1", "r2"):
        state.done(acl.AclSetRole(role, role))
    assert "at most 1 roles" in state.failed(acl.AclSetToken("t", hashed("t"), roles=("r1", "r2")))
    both = Grants(services=(ServiceIdentity("web"),), nodes=(NodeIdentity("n1", "dc1"),))
    assert "at most 1 identities" in state.failed(acl.AclSetToken("t", hashed("t"), grants=both))
    assert "too many tokens" in state.failed(acl.AclExpireTokens(state.term, (("t1", 1), ("t2", 1))))
    state.done(acl.AclSetToken("t", hashed("t"), grants=Grants(services=both.services), roles=("r1",)))


def test_policy_that_a_role_uses_is_not_deleted_by_its_name(started: StateHarness) -> None:
    for name in ("used", "free"):
        started.done(acl.AclSetPolicy(f"id-{name}", name, "{}"))
    started.done(acl.AclSetRole("r", "team", grants=Grants(("used",))))
    started.done(c.AclDeletePolicy("free"))
    assert "role team uses policy 'used'" in started.failed(c.AclDeletePolicy("used"), "conflict")


def test_removing_a_policy_keeps_other_policies_and_roles(started: StateHarness) -> None:
    for name in ("a", "b"):
        started.done(acl.AclSetPolicy(f"id-{name}", name, f'{{"key": {{"{name}": "read"}}}}'))
        started.done(acl.AclSetRole(f"r-{name}", name, grants=Grants((name,))))
        token(started, secret=name, roles=(f"r-{name}",))
    started.done(acl.AclRemovePolicy("id-b"))
    assert started.authorizer("a").allows("key", "a", "read")
    assert not started.authorizer("b").allows("key", "b", "read")


@pytest.mark.parametrize(
    "command", [acl.AclRemoveRole("x"), acl.AclRemoveMethod("x"), acl.AclRemoveBindingRule("x")], ids=repr
)
def test_removing_a_missing_object_wakes_no_watcher(started: StateHarness, command: c.Command) -> None:
    started.done(command)
    assert started.machine.changes == set()


def test_binding_rule_can_be_removed(started: StateHarness) -> None:
    started.done(acl.AclSetMethod("sso", "jwt"))
    for rule in ("b1", "b2"):
        started.done(acl.AclSetBindingRule(rule, "sso", "role", "team"))
    started.done(acl.AclRemoveBindingRule("b1"))
    assert started.machine.changes == {("acl",), ("access-events",)}
    shown = repr(started.value(ListBindingRules()))
    assert "'b2'" in shown
    assert "'b1'" not in shown


def test_only_a_login_token_may_delete_itself(started: StateHarness) -> None:
    started.done(acl.AclSetMethod("sso", "jwt"))
    token(started, secret="person", method="sso")
    token(started, secret="program")
    (logout,) = started.machine.required(c.AclDeleteToken("person"))
    logout.require(started.authorizer("person"))
    with pytest.raises(DeniedError, match="'program'"):
        logout.require(started.authorizer("program"))
    assert started.machine.required(c.AclDeleteToken("program")) == (Permission("acl", "", "write"),)


def test_role_missing_from_a_restored_archive_grants_nothing(started: StateHarness) -> None:
    """Archives are external input, and a restore does not validate the references in list columns."""
    row = TokenRow("t", hashed("t").hex(), "", "[]", 0, 1, 1)
    details = TokenDetailsRow("t", "[]", "[]", "[]", '["lost"]', 0, 0, 0, "", "", "")
    started.restore_tables(access_control=True, tokens=[row], token_details=[details])
    assert not started.authorizer("t").allows("key", "a", "read")


def test_level_1_policy_update_drops_the_original_rule_text(started: StateHarness) -> None:
    started.done(acl.AclSetPolicy("p", "keys", "{}", text="# nothing yet"))
    started.done(c.AclPutPolicy("keys", '{"key": {"a": "read"}}'))
    shown = repr(started.value(ListPolicies("keys")))
    assert "# nothing yet" not in shown
    assert "id='p'" in shown


@pytest.mark.parametrize(
    ("command", "needed"),
    [
        (c.UpdateCoordinates((("b", ORIGIN), ("a", ORIGIN), ("b", ORIGIN))), [("node", "a"), ("node", "b")]),
        (c.Transaction((c.Step(change=c.KvPut("k", b"")),)), [("key", "k")]),
        (c.Transaction((c.Step(),)), [("anything", "")]),
        (acl.AclConfigure("allow"), [("acl", "")]),
    ],
    ids=repr,
)
def test_required_permissions_of_level_2_commands(
    started: StateHarness, command: c.Command, needed: list[tuple[str, str]]
) -> None:
    assert started.machine.required(command) == tuple(Permission(kind, name, "write") for kind, name in needed)


def test_unowned_session_needs_write_permission_on_everything_it_holds(state: StateHarness) -> None:
    """The same permission is needed to lock with the session, or to attach keys to it."""
    for command in (
        c.RaiseFeatureLevel(state.term, levels.SUPPORTED),
        c.CreateSession("s", "", ttl_ms=60_000, node_checks=()),
        c.KvPut("app/a", b"", acquire="s"),
        c.LockAcquire("job", "s", 0),
    ):
        state.run(command)
    assert [permission.resource for permission in state.machine.required(c.DestroySession("s"))] == ["session"], (
        "while ACLs are disabled"
    )
    state.done(acl.AclStart("root", bytes(32)))
    held = {("session holdings", "s")}
    put = KvChange(Put("other", b"", "s"))
    for command, more in (
        (c.DestroySession("s"), ("session", "")),
        (c.LockAcquire("another", "s", 0), ("lock", "another")),
        (put, ("key", "other")),
    ):
        assert {permission[:2] for permission in state.machine.required(command)} == held | {more}


def test_any_client_may_enable_access_control_while_it_is_off(state: StateHarness) -> None:
    assert state.machine.required(acl.AclConfigure("deny")) == ()


@pytest.mark.parametrize(("level", "given", "renamed"), [(2, ("a", "b"), ("a", "c")), (3, ("b", "a"), ("c", "a"))])
def test_policies_of_a_token_keep_their_order_from_level_3_on(
    level: int, given: tuple[str, ...], renamed: tuple[str, ...]
) -> None:
    state = StateHarness(level=level)
    state.done(acl.AclStart("root", b"\1" * 32))
    for name in given:
        state.done(acl.AclSetPolicy(f"id-{name}", name, "{}"))
    state.done(acl.AclSetToken("t", b"\2" * 32, grants=acl.Grants(("b", "a", "b"))))
    state.done(acl.AclSetRole("r", "r", grants=acl.Grants(("b", "a"))))

    def shown() -> tuple[object, object]:
        (token,) = state.value(ListTokens("t")).tokens
        (role,) = state.value(ListRoles("r")).roles
        return token.policies, role.grants.policies

    assert shown() == (given, given)
    state.done(acl.AclSetPolicy("id-b", "c", "{}"))
    assert shown() == (renamed, renamed)


def test_tokens_and_policies_support_check_and_set(started: StateHarness) -> None:
    """From level 7, such an update may also replace the token's secret."""
    created = started.done(acl.AclSetToken("t", b"\x08" * 32, "one", sealed="s", key="k", cas=0)).index
    started.refused(acl.AclSetToken("t", b"", "two", cas=0))
    changed = started.done(acl.AclSetToken("t", b"", "two", cas=created)).index
    started.refused(acl.AclSetToken("t", b"", "three", cas=created))
    (details,) = (row for row in started.content()["token_details"] if row[0] == "t")
    assert details[-3:-1] == ("s", "k")
    started.done(acl.AclSetToken("t", b"\x09" * 32, "two", cas=changed))
    assert started.machine.authorizer("t") is None
    (token,) = (row for row in started.content()["tokens"] if row[0] == "t")
    assert token[1] == (b"\x09" * 32).hex()
    (details,) = (row for row in started.content()["token_details"] if row[0] == "t")
    assert details[-3:-1] == ("", ""), "the sealed value was the old secret"

    policy = started.done(acl.AclSetPolicy("p", "p", "{}", cas=0)).index
    started.refused(acl.AclSetPolicy("p", "p", "{}", cas=0))
    started.done(acl.AclSetPolicy("p", "renamed", "{}", cas=policy))


def test_roles_support_check_and_set(started: StateHarness) -> None:
    started.refused(acl.AclSetRole("r", "r", cas=1))
    created = started.done(acl.AclSetRole("r", "r", "one", cas=0)).index
    started.refused(acl.AclSetRole("r", "r", "two", cas=0))
    started.done(acl.AclSetRole("r", "r", "two", cas=created))
    started.refused(acl.AclSetRole("r", "r", "three", cas=created))
    assert [row[2] for row in started.content()["roles"] if row[0] == "r"] == ["two"]


def test_disabled_acls_allow_everything_until_enabled_again(started: StateHarness) -> None:
    token(started, Grants())
    assert not started.authorizer("t").allows("key", "a", "read")
    started.done(acl.AclConfigure(disabled=True))
    assert started.authorizer("t").allows("acl", "", "write")
    assert started.authorizer("never heard of").unrestricted
    started.done(acl.AclConfigure())
    assert not started.authorizer("t").allows("key", "a", "read")
    assert started.machine.authorizer("never heard of") is None
    started.failed(acl.AclStart("again", hashed("again")), "denied")


def test_policies_accept_key_ranges_from_level_5(state: StateHarness) -> None:
    policy = acl.AclSetPolicy("p", "etcd-web", '{"key_range": {"app/\\u0000app0": "read"}}')
    state.raise_level(4)
    assert "unknown part 'key_range'" in state.failed(policy, "invalid")
    state.raise_level(5)
    state.done(policy)
    state.done(c.AclBootstrap("root", hashed("root")))
    token(state, Grants(("etcd-web",)))
    assert state.authorizer("t").allows("key", "app/a", "read")


def test_enabling_acls_does_not_bootstrap_them(state: StateHarness) -> None:
    state.done(acl.AclConfigure("deny"))
    assert not state.machine.is_acl_bootstrapped()
    state.done(acl.AclStart("root", hashed("root")))
    assert state.machine.is_acl_bootstrapped()


def test_anybody_may_read_where_people_log_in(started: StateHarness) -> None:
    certificate, key = (
        f"-----BEGIN {kind}-----\nAA==\n-----END {kind}-----\n" for kind in ("CERTIFICATE", "PRIVATE KEY")
    )
    config = json.dumps(
        {"OIDCDiscoveryURL": "https://id", "OIDCDiscoveryCACert": key + certificate, "OIDCClientID": "c"}
    )
    assert started.ask(OwnToken(sso=True), DENY_ALL).value == Sso()
    started.done(acl.AclSetMethod("sso", "jwt", config=config))  # invalid without a TTL
    assert started.ask(OwnToken(sso=True), DENY_ALL).value == Sso()
    started.done(acl.AclSetMethod("sso", "jwt", max_ttl_ms=60_000, config=config))
    assert started.ask(OwnToken(sso=True), DENY_ALL).value == Sso("https://id", "c", (), certificate)
