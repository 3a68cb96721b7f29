"""Translation of ACL rules from every syntax that Consul accepts."""

import json

import pytest

from coordd.access.consul_rules import rules_of, translate_rules
from coordd.errors import InvalidError


@pytest.mark.parametrize(
    ("text", "rules"),
    [
        ('key "a" { policy = "read" }', {"key": {"a": "read"}}),
        ('Key "a" { Policy = "READ" } Operator = "Write"', {"key": {"a": "read"}, "operator": "write"}),
        ('{"key": {"a": {"policy": "list"}}, "acl": "deny"}', {"key": {"a": "list"}, "acl": "deny"}),
        ('{"key": [{"a": [{"policy": "read"}]}, {"b": {"policy": "deny"}}]}', {"key": {"a": "read", "b": "deny"}}),
        ('key "a" { policy = "read" }\nkey "a" { policy = "deny" }', {"key": {"a": "deny"}}),
        ('acl = ""', {}),
        ('acl = "write" acl = ""', {}),
        ('{"key": {"acl": "deny", "acl": "write"}}', {"key": {"acl": "deny"}}),
        ("# nothing\n", {}),
        ("", {}),
    ],
)
def test_every_rule_syntax_is_translated(text: str, rules: object) -> None:
    assert json.loads(translate_rules(text).rules) == rules


@pytest.mark.parametrize(("first", "last"), [("deny", "write"), ("write", "deny"), ("read", "read")])
def test_last_policy_of_a_rule_applies_and_the_repetition_is_reported(first: str, last: str) -> None:
    """Consul 1.8.7 applies the last one too."""
    for text in (
        f'key "a" {{ policy = "{first}"\n policy = "{last}" }}',
        f'{{"key": {{"a": {{"policy": "{first}", "policy": "{last}"}}}}}}',
    ):
        assert translate_rules(text)[:2] == (json.dumps({"key": {"a": last}}), ("repeated policy inside key",))
    for text in (f'acl = "{first}"\nacl = "{last}"', f'{{"acl": "{first}", "acl": "{last}"}}'):
        assert translate_rules(text)[:2] == (json.dumps({"acl": last}), ("all but the last acl",))


def test_duplicate_json_members_both_apply() -> None:
    """Dropping one of the duplicates could silently remove a deny rule."""
    text = '{"key_prefix": {"s/": {"policy": "deny"}}, "key_prefix": {"": {"policy": "write"}}}'
    assert json.loads(translate_rules(text).rules) == {"key_prefix": {"s/": "deny", "": "write"}}


def test_unknown_resources_are_ignored_and_reported() -> None:
    assert translate_rules('partition "a" { policy = "read" } mesh = "read"')[:2] == (
        '{"mesh": "read"}',
        ("partition",),
    )


@pytest.mark.parametrize(
    ("text", "start"),
    [
        ('key_prefix "a" { policy = "all" }', "Invalid key_prefix policy: 'all'"),
        ('key "a" {}', "Invalid key policy: ''"),
        ('node "a" { policy = "list" }', "Invalid node policy: 'list'"),
        ('service_prefix "a" { policy = "read" intentions = "x" }', "Invalid service_prefix intentions policy: 'x'"),
        ("operator = 5", "Invalid operator policy: '5'"),
        ('key = "read"', "Failed to parse ACL rules: key needs a name"),
        ("key {", "Failed to parse ACL rules: "),
        ("{", "Failed to parse ACL rules: "),
    ],
)
def test_invalid_rules_fail_with_consuls_message(text: str, start: str) -> None:
    with pytest.raises(InvalidError) as raised:
        translate_rules(text)
    assert raised.value.text.startswith(start)


@pytest.mark.parametrize(
    ("text", "sessions"),
    [
        ('lock "a" { policy = "write" }', {"@own": "write"}),
        ('lock_prefix "a" { policy = "write" } session {}', {"@own": "write"}),
        ('{"lock": {"a": "write"}}', {"@own": "write"}),
        ('lock "a" { policy = "read" } key "a" { policy = "write" }', None),
        ('lock "a" { policy = "write" } lock "a" { policy = "deny" }', None),
        ('lock "a" { policy = "write" } session_prefix "" { policy = "read" }', None),
        ('lock "a" { policy = "write" } session "@own" { policy = "deny" }', {"@own": "deny"}),
    ],
)
def test_policy_that_writes_a_lock_gets_its_own_sessions_unless_it_has_a_session_rule(
    text: str, sessions: dict[str, str] | None
) -> None:
    rules = rules_of(text)
    assert json.loads(rules).get("session") == sessions
    assert rules_of(rules) == rules
