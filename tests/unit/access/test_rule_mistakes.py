"""Which rules count as mistakes, and which right ones resemble them."""

import json
from contextlib import nullcontext

import pytest

from coordd.access.consul_rules import read_rules
from coordd.access.rule_mistakes import (
    IneffectiveRuleError,
    LeadingSlashError,
    LiteralNameError,
    check_denials,
    check_rules,
    check_strictly,
)


@pytest.mark.parametrize(
    ("prefixes", "is_refused"),
    [
        ({"/app/secret/": "deny"}, True),
        ({"": "read", "/app/": "write", "/app/secret/": "deny"}, True),
        ({"app/": "write", "/app/config/": "read"}, True),
        ({"/app/": "write", "/app/secret/": "deny"}, False),
        ({"/app/": "read"}, False),
        ({"": "read", "/app/": "read"}, False),
        ({"": "write", "/app/": "deny", "app/": "write"}, False),
        ({"": "write", "app/": "deny", "/app/secret/": "deny"}, False),
    ],
    ids=str,
)
def test_leading_slash_is_refused_if_it_leaves_the_stripped_name_open(
    prefixes: dict[str, str], is_refused: bool
) -> None:
    translated = read_rules(json.dumps({"key_prefix": prefixes}))
    with pytest.raises(LeadingSlashError) if is_refused else nullcontext():
        check_rules(translated)
    check_strictly(translated, keep_slash=True)


@pytest.mark.parametrize(
    ("text", "is_refused"),
    [
        ('operator = "read" operator = "read"', False),
        ('operator = "read" Operator = "write"', False),
        ('operator = "write" Operator = "read"', True),
        ('key "a" { policy = "deny" policy = "read" }', True),
        ('key "a" { policy = "read" Policy = "deny" }', True),
        ('key "a" { policy = "write" sentinel { code = "main = rule { true }" } }', False),
        ('key "a/*" { policy = "deny" } key_prefix "a/" { policy = "deny" }', False),
        ('key "a/*" { policy = "deny" } key_prefix "a/" { policy = "read" }', True),
        ('key_prefix "certs/*.example.com" { policy = "deny" }', False),
        ('{"key_range": {"a\\u0000a*": "write"}}', False),
    ],
)
def test_rule_is_refused_only_if_its_effect_is_lost(text: str, is_refused: bool) -> None:
    with pytest.raises(IneffectiveRuleError) if is_refused else nullcontext():
        check_rules(read_rules(text))


@pytest.mark.parametrize(
    "rules",
    [
        {"key_prefix": {"app/*/secret/": "deny"}},
        {"key_prefix": {"": "deny", "app/a/": "read", "*/secret/": "deny"}},
        {"key_prefix": {"app/+/secret/": "deny"}},
        {"key_prefix": {"${team}/secret/": "deny"}},
        {"key_prefix": {"{{ team }}/secret/": "deny"}},
        {"key_prefix": {"app/secret/ ": "deny"}},
        {"key_prefix": {"app/": "write", "app/*/config/": "read"}},
        {"key_prefix": {"app/": "write"}, "key": {"app/config/": "read"}},
        {"key_prefix": {"app/": "read"}, "key": {"app/": "deny"}},
        {"key": {"app/secret/": "deny"}},
        {"key": {"": "deny"}},
        {"lock": {"jobs/": "deny"}},
        {"service": {"*-admin": "deny"}},
        {"service": {"": "deny"}},
        {"node_prefix": {"db*.prod": "deny"}},
    ],
    ids=str,
)
def test_restriction_that_matches_only_its_literal_name_is_refused_only_by_coordctl(rules: object) -> None:
    translated = read_rules(json.dumps(rules))
    with pytest.raises(LiteralNameError):
        check_strictly(translated)
    check_strictly(translated, literal_names=True)
    check_strictly(translated, stored_rules=translated.rules)
    check_rules(translated)
    check_denials(translated)


@pytest.mark.parametrize(
    "text",
    [
        'key "app/" { policy = "deny" } key_prefix "app/" { policy = "deny" }',
        'key "app/" { policy = "read" } key_prefix "app/" { policy = "write" }',
        'key "app/" { policy = "read" } key "" { policy = "read" }',
        'key "a/*" { policy = "deny" } key_prefix "a/" { policy = "deny" }',
        'key "certs/*.example.com" { policy = "read" }',
        'key_prefix "c++/" { policy = "deny" } key "hosts[0]/$pw?" { policy = "deny" } key "a b" { policy = "deny" }',
        'key_prefix "" { policy = "deny" } session "" { policy = "deny" } query "" { policy = "deny" }',
        'key_prefix "policy" { policy = "deny" }',
        'service "web" { policy = "write" intentions = "deny" }',
        'namespace "deny" { key "deny" { policy = "read" } }',
        '{"key": {"a": {"Policy": "read", "Sentinel": {"Code": ""}}}}',
    ],
)
def test_right_rules_pass_the_strict_check(text: str) -> None:
    check_strictly(read_rules(text))


@pytest.mark.parametrize(
    "text",
    [
        'namespace_prefix "" { acl = "deny" }',
        'identity "web" { policy = "deny" }',
        'key "a" { policy = "write" Sentinel { code = "main = rule { false }" } }',
        'service { Policy = "deny" }',
    ],
)
def test_ignored_restriction_is_refused_only_by_coordctl(text: str) -> None:
    translated = read_rules(text)
    with pytest.raises(IneffectiveRuleError):
        check_strictly(translated, keep_slash=True, literal_names=True)
    check_rules(translated)
    check_denials(translated)
