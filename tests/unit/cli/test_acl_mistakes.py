"""`coordctl acl` grants only what a policy says, and warns of input that protects less than it seems to."""

import json
from pathlib import Path

import pytest

from coordd.access.sealing import hash_of
from coordd.messages.acl import AclSetRole, AclSetToken, Grants
from coordd.messages.command import AclBootstrap, AclPutPolicy, AclPutToken
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli

pytestmark = pytest.mark.processes

OPERATOR = '{"operator": "read"}'


@pytest.fixture
def root(server: SmallCluster, environment: dict[str, str], tmp_path: Path) -> Cli:
    server.seed(AclBootstrap("root", hash_of("secret")))
    (tmp_path / "token").write_text("secret")
    return Cli(environment, [*server.option, "--token-file", str(tmp_path / "token")])


@pytest.mark.parametrize("earlier", [[], ["{}"]])
def test_put_grants_only_what_a_new_policy_says(server: SmallCluster, root: Cli, earlier: list[str]) -> None:
    for rules in (*earlier, OPERATOR):
        assert "warning" not in root("acl", "policy", "put", "p", rules)
    server.seed(AclPutToken("t", hash_of("t"), ("p",)))
    root("acl", "why", "t", "operator", "read")
    root("acl", "why", "t", "acl", "read", status=4)
    assert root("acl", "policy", "read", "p") == OPERATOR + "\n"


def test_put_of_a_rule_for_locks_implies_own_sessions(server: SmallCluster, root: Cli) -> None:
    root("acl", "policy", "put", "p", '{"lock": {"job": "write"}}')
    server.seed(AclPutToken("t", hash_of("t"), ("p",)))
    assert "by policy p" in root("acl", "why", "t", "session:@own", "write")
    assert "only the token's own sessions" in root("acl", "why", "t", "session:n", "write", status=4)


def test_put_keeps_the_meaning_of_a_stored_policy(server: SmallCluster, root: Cli) -> None:
    server.seed(AclPutPolicy("p", OPERATOR))
    server.seed(AclPutToken("t", hash_of("t"), ("p",)))
    assert "also grants acl:read" in root("acl", "policy", "read", "p")
    assert "also grants acl:read" in root("acl", "policy", "put", "p", OPERATOR)
    root("acl", "why", "t", "acl", "read")
    root("acl", "policy", "write", "p", OPERATOR)
    root("acl", "why", "t", "acl", "read", status=4)
    assert "warning" not in root("acl", "policy", "read", "p")


def test_put_keeps_the_text_of_the_rules(cli: Cli) -> None:
    for rules in ('{"operator": "write"}', OPERATOR):
        output = cli("acl", "policy", "put", "p", rules)
        assert cli.stdout("acl", "policy", "read", "p") == rules + "\n"
    assert "also grants acl:read" not in output


@pytest.mark.parametrize("verb", ["put", "write"])
def test_restriction_with_a_leading_slash_needs_keep_slash(server: SmallCluster, root: Cli, verb: str) -> None:
    rules = {"": "write", "/prod/": "deny", "/registry/": "write"}
    command = ("acl", "policy", verb, "p", json.dumps({"key_prefix": rules}))
    assert 'does not restrict "prod/"' in root(*command, status=1)
    assert root(*command, "--keep-slash") == "policy p is set\n"
    server.seed(AclPutToken("t", hash_of("t"), ("p",)))
    assert "warning: key:prod/pw is allowed" in root("acl", "why", "t", "key:/prod/pw", "read", status=4)
    assert "warning" not in root("acl", "policy", verb, "p", json.dumps({"key_prefix": rules | {"prod/": "deny"}}))
    assert "warning" not in root("acl", "why", "t", "key:/prod/pw", "read", status=4)


@pytest.mark.parametrize(
    "command",
    ["create --management --policy", "create --policy global-management --policy", "update root --add-policy"],
)
def test_denial_for_a_management_token_is_refused(server: SmallCluster, root: Cli, command: str) -> None:
    server.seed(AclPutPolicy("denies", '{"key": {"pw": "deny"}}'))
    server.seed(AclPutPolicy("grants", '{"key": {"deny": "read"}}'))
    assert "policy denies would deny nothing" in root("acl", "token", *command.split(), "denies", status=1)
    root("acl", "token", *command.split(), "grants")


def test_token_with_a_denial_can_become_a_management_token(server: SmallCluster, root: Cli) -> None:
    server.seed(AclPutPolicy("denies", '{"acl": "deny"}'))
    server.seed(AclPutToken("t", hash_of("t"), ("denies",)))
    root("acl", "token", "update", "t", "--management")


def test_empty_name_is_refused(root: Cli) -> None:
    root("acl", "policy", "write", "p", "{}")
    root("acl", "why", "", "operator", "read", status=2)
    root("acl", "policy", "delete", "", status=2)
    assert "write {}" in root("acl", "policy", "put", "p", "", status=2)


@pytest.mark.parametrize("verb", ["delete", "update --no-policies"])
def test_loss_of_the_last_permanent_management_token_gets_a_warning(server: SmallCluster, root: Cli, verb: str) -> None:
    root("acl", "token", "create", "--management", "--expires-after", "1h")
    server.seed(AclPutToken("second", hash_of("second"), management=True))
    assert "will expire" not in root("acl", "token", *verb.split(), "second")
    assert "warning: all remaining management tokens will expire" in root("acl", "token", *verb.split(), "root")


@pytest.mark.parametrize("granted", ["global-management", "builtin/global-read-only"])
def test_update_warns_if_a_role_still_grants_management(server: SmallCluster, root: Cli, granted: str) -> None:
    server.seed(AclPutPolicy("etcd-root", "{}"))
    server.seed(AclSetRole("r", "etcd-root", "", Grants((granted,))))
    server.seed(AclSetToken("t", hash_of("t"), grants=Grants(("etcd-root",)), roles=("r",)))
    output = root("acl", "token", "update", "t", "--remove-policy", "etcd-root")
    assert ("still a management token through the role etcd-root" in output) == (granted == "global-management")


def test_why_knows_consuls_accessor_of_the_anonymous_token(root: Cli) -> None:
    root("acl", "why", "00000000-0000-0000-0000-000000000002", "operator", "read", status=4)
