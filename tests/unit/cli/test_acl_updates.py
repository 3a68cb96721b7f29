"""`coordctl acl` changes only what a command names, and refuses rules that would have no effect."""

import json
import shlex
from pathlib import Path
from typing import Any

import pytest

from coordd.access.sealing import hash_of
from coordd.messages.acl import AclSetPolicy, AclSetRole, AclSetToken, Grants, NodeIdentity, ServiceIdentity
from coordd.messages.command import AclBootstrap, AclPutPolicy, AclPutToken
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli

pytestmark = pytest.mark.processes

READ_ALL = 'key_prefix "" { policy = "read" }'
TOKEN = {
    "description": "old",
    "management": True,
    "policies": ["a"],
    "roles": ["a"],
    "services": ["web"],
    "nodes": ["h"],
}


@pytest.fixture
def root(server: SmallCluster, environment: dict[str, str], tmp_path: Path) -> Cli:
    server.seed(AclBootstrap("root", hash_of("secret")))
    (tmp_path / "token").write_text("secret")
    for name in "ab":
        server.seed(AclSetPolicy(f"policy-{name}", name, "{}"))
        server.seed(AclSetRole(f"role-{name}", name))
    grants = Grants(("a",), (ServiceIdentity("web"),), (NodeIdentity("h", ""),))
    server.seed(AclSetToken("t", hash_of("t"), "old", True, grants, ("role-a",)))
    return Cli(environment, [*server.option, "--token-file", str(tmp_path / "token")])


def token(root: Cli) -> dict[str, Any]:
    (row,) = (row for row in json.loads(root.stdout("acl", "token", "list", "-o", "json")) if row["accessor"] == "t")
    grants = row["details"]["grants"]
    return {field: row[field] for field in ("description", "management", "policies")} | {
        "roles": row["details"]["role_names"],
        "services": [identity["service"] for identity in grants["services"]],
        "nodes": [identity["node"] for identity in grants["nodes"]],
    }


def policy(root: Cli, name: str) -> Any:
    return json.loads(root.stdout("acl", "policy", "read", name, "-o", "json"))


@pytest.mark.parametrize(
    ("options", "changes"),
    [
        ("--description new", {"description": "new"}),
        ("--description '' --keep-policies --yes", {"description": ""}),
        ("--role b", {"roles": ["b"]}),
        ("--role ''", {"roles": []}),
        ("--service-identity db", {"services": ["db"]}),
        ("--node-identity ''", {"nodes": []}),
        ("--management", {}),
        ("--add-policy b", {"policies": ["a", "b"]}),
        ("--remove-policy global-management", {"management": False}),
        ("--policy b", {"policies": ["b"], "management": False}),
        ("--policy b --management", {"policies": ["b"]}),
        ("--no-policies", {"policies": [], "management": False}),
    ],
)
def test_token_update_changes_only_what_it_names(root: Cli, options: str, changes: dict[str, Any]) -> None:
    assert root("acl", "token", "update", "t", *shlex.split(options)) == "token t is changed\n"
    assert token(root) == TOKEN | changes


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ("", "--no-policies"),
        ("--yes", "--no-policies"),
        ("--keep-policies", "names nothing to change"),
        ("--policy ''", "--no-policies"),
        ("--no-policies --policy a", "--no-policies removes all"),
        ("--no-policies --add-policy b", "--no-policies removes all"),
        ("--no-policies --keep-policies", "--no-policies removes all"),
    ],
)
def test_unclear_token_update_is_refused(root: Cli, options: str, advice: str) -> None:
    assert advice in root("acl", "token", "update", "t", *shlex.split(options), status=2)
    assert token(root) == TOKEN


@pytest.mark.parametrize("verb", ["put", "write"])
def test_policy_keeps_its_datacenters_and_description(server: SmallCluster, root: Cli, verb: str) -> None:
    server.seed(AclSetPolicy("id", "far", "{}", description="for dc2", datacenters=("dc2",), here=False))
    server.seed(AclPutToken("reader", hash_of("reader"), ("far",)))
    output = root("acl", "policy", verb, "far", '{"key": {"a": "read"}}')
    root("acl", "why", "reader", "key:a", "read", status=4)
    stored = policy(root, "far")
    assert (stored["datacenters"], stored["description"], output) == (["dc2"], "for dc2", "policy far is set\n")
    root("acl", "policy", verb, "far", "{}", "--description", "")
    assert policy(root, "far")["description"] == ""


def test_dry_run_shows_no_gain_from_a_policy_of_another_datacenter(server: SmallCluster, root: Cli) -> None:
    server.seed(AclSetPolicy("id", "far", "{}", datacenters=("dc2",), here=False))
    server.seed(AclPutToken("reader", hash_of("reader"), ("far",)))
    assert json.loads(root.stdout("acl", "policy", "write", "far", READ_ALL, "--dry-run", "-o", "json")) == []


def test_put_adds_no_implied_permission_to_a_policy_of_the_first_level(server: SmallCluster, root: Cli) -> None:
    server.seed(AclPutPolicy("p", "{}"))
    server.seed(AclPutToken("reader", hash_of("reader"), ("p",)))
    root("acl", "policy", "put", "p", '{"operator": "read"}')
    root("acl", "why", "reader", "operator", "read")
    root("acl", "why", "reader", "acl", "read", status=4)


@pytest.mark.parametrize(
    ("verb", "rules", "message"),
    [
        ("write", READ_ALL + ' keys_prefix "pay/" { policy = "deny" }', "keys_prefix"),
        ("write", 'kay "a" { policy = "read" }', "kay"),
        ("write", 'key "a" { policy = "read" key "b" { policy = "deny" } }', "key inside key"),
        ("write", 'operator = "deny" operator = "write"', "all but the last operator"),
        ("write", READ_ALL + ' key "pay/*" { policy = "deny" }', 'write key_prefix "pay/"'),
        ("write", 'service "web-*" { policy = "read" }', 'write service_prefix "web-"'),
        ("write", READ_ALL + ' key_prefix "/pay/" { policy = "deny" }', "--keep-slash"),
        ("write", 'namespace "default" { key_prefix "pay/" { policy = "deny" } }', "namespace"),
        ("write", '{"Partition_prefix": [{"": {"key": {"pay/pw": {"policy": "Deny"}}}}]}', "Partition_prefix"),
        ("write", 'key "a" { policy = "write" sentinel { code = "main = rule { false }" } }', "sentinel inside key"),
        ("write", 'key_prefix { policy = "deny" }', "key_prefix without a name"),
        ("put", '{"keys_prefix": {"pay/": "deny"}}', "keys_prefix"),
        ("put", '{"key_prefix": {"pay/*": "deny"}}', 'write key_prefix "pay/"'),
        ("put", '{"key": {"/pay/pw": "deny"}}', "--keep-slash"),
    ],
)
def test_rule_without_effect_is_refused(root: Cli, tmp_path: Path, verb: str, rules: str, message: str) -> None:
    before = policy(root, "a")
    (tmp_path / "rules").write_text(rules)
    for options in ([], ["--dry-run"]) if verb == "write" else ([],):
        assert message in root("acl", "policy", verb, "a", f"@{tmp_path / 'rules'}", *options, status=1)
    assert policy(root, "a") == before


@pytest.mark.parametrize("verb", ["put", "write"])
@pytest.mark.parametrize(
    "rules", ['{"key_prefix": {"a/*/pw/": "deny"}}', '{"key": {"pay/": "deny"}}', '{"key": {"certs/*": "read"}}']
)
def test_name_that_matches_only_itself_needs_literal_names(root: Cli, verb: str, rules: str) -> None:
    assert "--literal-names" in root("acl", "policy", verb, "a", rules, status=1)
    assert policy(root, "a")["rules"] == "{}"
    root("acl", "policy", verb, "a", rules, "--literal-names")
    assert policy(root, "a")["rules"] == rules


@pytest.mark.parametrize("argument", ["-", "inline"])
def test_carriage_return_ends_a_comment(root: Cli, argument: str) -> None:
    rules = '# payments\rkey_prefix "pay/" { policy = "deny" }\r'
    root("acl", "policy", "write", "a", rules if argument == "inline" else argument, stdin=rules.encode())
    assert policy(root, "a")["rules"] == '{"key_prefix": {"pay/": "deny"}}'


def test_blank_rules_are_refused(root: Cli) -> None:
    assert "is empty" in root("acl", "policy", "write", "a", " \n", status=2)


def test_rule_type_of_consul_is_accepted_with_a_note(root: Cli) -> None:
    assert "no effect in coordd: namespace" in root("acl", "policy", "write", "a", 'namespace "n" { policy = "read" }')


@pytest.mark.parametrize("verb", ["put", "write"])
def test_new_policy_that_differs_from_another_only_in_case_is_refused(
    server: SmallCluster, root: Cli, verb: str
) -> None:
    assert "policy a exists" in root("acl", "policy", verb, "A", "{}", status=1)
    root("acl", "policy", "read", "A", status=3)
    server.seed(AclSetPolicy("stored-earlier", "A", "{}"))
    root("acl", "policy", verb, "A", '{"key": {"k": "read"}}')
    assert policy(root, "a")["rules"] == "{}"
