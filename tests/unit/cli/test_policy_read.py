"""Tests of `coordctl acl policy read`."""

import json

import pytest

from tests.unit.cli.support import Cli

pytestmark = pytest.mark.processes


def test_rules_are_printed_as_written(cli: Cli) -> None:
    rules = '# für\tapps\nkey_prefix "app/" {\n  policy = "write"\n}\n'
    cli("acl", "policy", "write", "app", rules)
    assert cli("acl", "policy", "read", "app") == rules
    listed = json.loads(cli("acl", "policy", "list", "app", "-o", "json"))
    assert [json.loads(cli("acl", "policy", "read", "app", "-o", "json"))] == listed
    assert cli("acl", "policy", "read", listed[0]["id"]) == rules


def test_json_built_in_and_missing_policies(cli: Cli) -> None:
    cli("acl", "policy", "put", "app", '{"key": {"a": "read"}}')
    assert json.loads(cli("acl", "policy", "read", "app")) == {"key": {"a": "read"}}
    assert "write" in cli("acl", "policy", "read", "global-management")
    assert "there is no policy" in cli("acl", "policy", "read", "other", status=3)
