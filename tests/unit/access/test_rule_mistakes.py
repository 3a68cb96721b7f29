"""Which rules count as mistakes, and which right ones resemble them."""

import json
from contextlib import nullcontext

import pytest

from coordd.access.consul_rules import read_rules
from coordd.access.rule_mistakes import IneffectiveRuleError, LeadingSlashError, check_rules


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
    check_rules(translated, keep_slash=True)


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
