"""Explanations of ACL decisions, and of the permissions that a policy change grants or revokes."""

import pytest

from coordd.access.authorizer import Access, Authorizer
from coordd.access.explain import exceeds, explain, losses, mentioned_names, reason_of, split_resource
from coordd.access.rules import parse_rules
from coordd.errors import InvalidError, NotFoundError
from coordd.messages.acl_query import ExplainedToken, ExplainedTokens, Source

WEB = Source("policy web", "web", '{"key_prefix": {"app/": "write", "app/secret/": "deny"}, "operator": "read"}')
TEAM = Source("policy team of role ops", "team", '{"key": {"app/a": "read"}, "service_prefix": {"": "read"}}')
ETCD = Source("role etcd", "etcd", '{"key_range": {"app/b\\u0000app/d": "write", "x/\\u0000x0": "read"}}')
TOKEN = ExplainedToken("t", "one", False, (WEB, TEAM, ETCD))
ROOT = ExplainedToken("root", "", True, (WEB,))


def explained(*tokens: ExplainedToken) -> ExplainedTokens:
    return ExplainedTokens(True, "deny", tokens)


@pytest.mark.parametrize(
    ("resource", "access", "allowed", "why"),
    [
        ("key:app/x", "write", True, 'key_prefix "app/" = write, by policy web'),
        ("key:app/a", "write", False, 'key "app/a" = read, by policy team of role ops'),
        ("key:app/secret/x", "read", False, 'key_prefix "app/secret/" = deny, by policy web'),
        ("key:app/c", "write", True, 'key_prefix "app/" = write, by policy web'),
        ("key:x/1", "read", True, "key_range has this key for read, by role etcd"),
        ("key:x/1", "write", False, "no rule of the token matches, and the default is deny"),
        ("operator", "read", True, "operator = read, by policy web"),
        ("service:Web", "read", True, 'service_prefix "" = read, by policy team of role ops'),
        ("node:n1", "read", False, "no rule of the token matches, and the default is deny"),
    ],
)
def test_deciding_rule_is_named(resource: str, access: Access, allowed: bool, why: str) -> None:
    assert reason_of(explained(TOKEN), TOKEN, *split_resource(resource), access) == (allowed, why)


def test_explain_fails_for_an_unknown_token_but_not_for_anonymous() -> None:
    assert explain(explained(TOKEN), "t", "operator", "read").allowed
    assert not explain(explained(), "anonymous", "operator", "read").allowed
    with pytest.raises(NotFoundError, match="no token with the accessor 'x'"):
        explain(explained(), "x", "operator", "read")


def test_management_and_disabled_acls_need_no_rule() -> None:
    assert reason_of(explained(ROOT), ROOT, "acl", "", "write").allowed
    off = ExplainedTokens(False, "deny", (TOKEN,))
    assert "access control is off" in reason_of(off, TOKEN, "acl", "", "write").why


def test_misspelt_resource_is_refused() -> None:
    with pytest.raises(InvalidError, match="no resource 'keys'"):
        split_resource("keys:a")


@pytest.mark.parametrize(
    ("text", "message"), [("key", "which key"), ("operator:", "takes no name"), ("acl:x", "takes no name")]
)
def test_resource_name_is_required_or_forbidden_by_kind(text: str, message: str) -> None:
    with pytest.raises(InvalidError, match=message):
        split_resource(text)


def test_policy_change_lists_lost_and_gained_permissions() -> None:
    changes = losses(explained(TOKEN, ROOT), "web", '{"key_prefix": {"app/": "read", "new/": "write"}}')
    assert [(change.accessor, change.change, change.right) for change in changes] == [
        ("t", "loses", "key:write app/*"),
        ("t", "gains", "key:read app/secret/*"),
        ("t", "gains", "key:read new/*"),
        ("t", "gains", "key:write new/*"),
        ("t", "loses", "operator:read"),
    ]
    assert list(losses(explained(TOKEN), "other", "{}")) == []
    changes = losses(explained(TOKEN), "etcd", '{"key_range": {"x/\\u0000x/5": "read"}}')
    assert [(change.change, change.right) for change in changes] == [("loses", "key:read x/5")]


OWN = Source("policy own", "own", '{"session": {"@own": "write"}}')


@pytest.mark.parametrize(
    ("rules", "name", "allowed", "why"),
    [
        ("{}", "@own", True, 'session "@own" = write, by policy own'),
        ("{}", "n", False, 'session "@own" = write allows only the token\'s own sessions there, from feature level 18'),
        ('{"session": {"n": "write"}}', "n", True, 'session "n" = write, by policy p'),
        ('{"session": {"n": "deny"}}', "n", False, 'session "n" = deny, by policy p'),
    ],
)
def test_own_sessions_are_explained(rules: str, name: str, allowed: bool, why: str) -> None:
    token = ExplainedToken("t", "", False, (OWN, Source("policy p", "p", rules)))
    assert reason_of(explained(token), token, "session", name, "write") == (allowed, why)


def test_policy_change_lists_a_denial_that_overrides_own_sessions() -> None:
    def changes(old: str, new: str) -> list[str]:
        token = ExplainedToken("t", "", False, (OWN, Source("policy p", "p", old)))
        return [f"{change.change} {change.right}" for change in losses(explained(token), "p", new)]

    denial = '{"session_prefix": {"db": "deny"}}'
    assert changes("{}", denial) == ["loses session:read @own on db*", "loses session:write @own on db*"]
    assert changes(denial, "{}") == ["gains session:read @own on db*", "gains session:write @own on db*"]


def test_own_sessions_exceed_bounds_that_deny_a_node() -> None:
    denial, node_rule = '{"session": {"db": "deny"}}', '{"session_prefix": {"": "write"}}'
    own, denied, everywhere = (
        Authorizer(list(map(parse_rules, texts))) for texts in ([OWN.rules], [OWN.rules, denial], [node_rule])
    )
    names = mentioned_names([OWN.rules, denial, node_rule])
    assert exceeds(own, [denied], names)
    assert not exceeds(own, [everywhere], names)
    assert exceeds(everywhere, [own], names)
    assert not exceeds(denied, [own], names)
