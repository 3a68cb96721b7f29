"""Named tokens, `coordctl whoami`, and join tokens with policies."""

import json
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from coordd.access.builtin import AGENT, JOIN, NAMED, SCOPED_JOIN, SCOPED_JOIN_ONCE
from coordd.access.sealing import hash_of
from coordd.messages import levels
from coordd.messages.acl import AclSetPolicy, AclSetRole, AclSetToken, Grants, NodeIdentity, ServiceIdentity
from coordd.messages.acl_query import TokenDetails
from coordd.messages.command import AclBootstrap
from coordd.messages.query import TokenInfo, Tokens
from coordd_cli.access.join_tokens import join_token_command
from coordd_cli.core.connect import Link
from coordd_cli.core.parsing.completion import _token_names
from coordd_cli.core.settings import CliSettings, Resolved
from coordd_cli.setup.cluster import create_join_token
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli

pytestmark = pytest.mark.processes

RULES = {"key_prefix": {"shop/": "write"}}


@pytest.fixture
def root(server: SmallCluster, environment: dict[str, str]) -> Cli:
    server.seed(AclBootstrap("root", hash_of("root-secret")))
    server.seed(AclSetPolicy("id-shop", "shop", json.dumps(RULES)))
    server.seed(AclSetToken("id-ci", hash_of("ci-secret"), "ci", grants=Grants(("shop",)), method=NAMED))
    return Cli(environment | {"COORD_TOKEN": "root-secret"}, server.option)


def tokens(root: Cli) -> dict[str, Any]:
    return {row["accessor"]: row for row in json.loads(root.stdout("acl", "token", "list", "-o", "json"))}


def with_secret(root: Cli, secret: str) -> Cli:
    return Cli({**root.environment, "COORD_TOKEN": secret}, root.options)


def whoami(root: Cli, secret: str) -> Any:
    return json.loads(with_secret(root, secret).stdout("whoami", "-o", "json"))


def test_named_token_is_rotated_by_renaming_it(root: Cli) -> None:
    create = ("acl", "token", "create", "--name", "ci", "--policy", "shop", "-o", "json")
    assert "id-ci has the name ci" in root(*create, status=1)
    root("acl", "token", "update", "ci", "--name", "ci-old")
    secret = json.loads(root.stdout(*create))["secret"]
    assert [whoami(root, each)["name"] for each in ("ci-secret", secret)] == ["ci-old", "ci"]
    root("acl", "why", "ci-old", "key:shop/a", "write")
    root("acl", "token", "delete", "ci-old")
    with_secret(root, "ci-secret")("whoami", status=4)
    root("acl", "token", "delete", "ci-old", status=3)


def test_naming_keeps_the_permissions_and_other_updates_keep_the_name(root: Cli) -> None:
    root("acl", "token", "update", "root", "--name", "admin")
    root("acl", "token", "update", "admin", "--name", "admin", "--add-policy", "shop")
    root("acl", "token", "update", "ci", "--no-policies")
    listed = {row["name"]: (row["management"], row["policies"]) for row in tokens(root).values()}
    assert listed == {"admin": (True, ["shop"]), "ci": (False, [])}


@pytest.mark.parametrize(
    ("arguments", "status"),
    [
        ("token create --name Shop", 2),
        ("token create --name anonymous", 2),
        ("token create --name 0b7a2c55-7ad0-4a7c-8f33-5d0f3ad1c0de", 2),
        ("token create --name a --description b", 2),
        ("token create --name root", 1),
        ("token update root --name ci", 1),
        ("token update root --name a --description b", 2),
        ("token update ci --description b", 2),
        ("token update anonymous --name a", 2),
        ("token update agent --name a", 2),
        ("token update login --name a", 2),
        ("token update backups --name a", 2),
        ("token update join --policy shop", 2),
        ("token delete person", 3),
        ("join-token --policy global-management", 2),
        ("join-token --policy missing", 1),
    ],
)
def test_refused_command_changes_no_token(root: Cli, server: SmallCluster, arguments: str, status: int) -> None:
    for accessor, method in {"agent": AGENT, "login": "sso", "join": JOIN}.items():
        server.seed(AclSetToken(accessor, hash_of(accessor), "person", method=method))
    server.seed(AclSetPolicy("id-backup", "backup", '{"acl": "write"}'))
    server.seed(AclSetToken("backups", hash_of("backups"), "Backups", grants=Grants(("backup",))))
    before = tokens(root)
    root("acl", *arguments.split(), status=status)
    assert tokens(root) == before


def test_agents_token_is_updated_by_its_node(root: Cli, server: SmallCluster) -> None:
    for accessor, node, method in (("a1", "H1", AGENT), ("m", "h1", ""), ("a2", "h2", AGENT), ("a3", "h2", AGENT)):
        grants = Grants((AGENT,), nodes=(NodeIdentity(node, ""),))
        server.seed(AclSetToken(accessor, hash_of(accessor), grants=grants, method=method))
    update, before = ("acl", "token", "update", "--policy", "shop"), tokens(root)
    assert "a2\n  a3" in root(*update, "--node", "h2", status=2)
    root(*update, "--node", "h3", status=3)
    for arguments in ((), ("",), ("--node", ""), ("ci", "--node", "h1")):
        root(*update, *arguments, status=2)
    assert tokens(root) == before
    root(*update, "--node", "h1")
    changed = {accessor: row for accessor, row in tokens(root).items() if row != before[accessor]}
    assert {accessor: row["policies"] for accessor, row in changed.items()} == {"a1": ["shop"]}
    assert changed["a1"]["details"]["grants"]["nodes"] == before["a1"]["details"]["grants"]["nodes"]


@pytest.mark.parametrize(
    "twin",
    [AclSetToken("id-twin", hash_of("twin"), "ci", method=NAMED), AclSetToken("ci", hash_of("twin"), method="sso")],
    ids=["name", "accessor"],
)
def test_ambiguous_name_is_refused_with_both_accessors(root: Cli, server: SmallCluster, twin: AclSetToken) -> None:
    with pytest.MonkeyPatch.context() as patch:  # the twin is older than unique names
        patch.setattr(levels, "UNIQUE_TOKEN_NAMES", levels.SUPPORTED + 1)
        server.seed(twin)
    for arguments in ("token delete ci", "token update ci --no-policies", "why ci key:a read"):
        error = root("acl", *arguments.split(), status=2)
        assert all(f"  {accessor}, created 2" in error for accessor in ("id-ci", twin.accessor))
    root("acl", "token", "update", "id-ci", "--name", "other")
    root("acl", "token", "delete", "ci")
    assert tokens(root).keys() == {"root", "id-ci"}


def test_whoami_needs_no_permission_and_shows_no_secret(root: Cli, server: SmallCluster, tmp_path: Path) -> None:
    server.seed(AclSetRole("id-team", "team", grants=Grants(("shop",))))
    identity = Grants(services=(ServiceIdentity("web"),))
    server.seed(AclSetToken("t", hash_of("t-secret"), "Job", grants=identity, roles=("id-team",)))
    shown = whoami(root, "t-secret")
    assert (shown["name"], shown["accessor"], shown["description"], shown["roles"]) == ("", "t", "Job", ["team"])
    assert shown["source"] == "COORD_TOKEN"
    assert [entry["policy"] for entry in shown["rules"]] == ["shop", ""]
    assert shown["rules"][0]["rules"] == RULES
    (tmp_path / "token").write_text("t-secret")
    table = root("whoami", "--token-file", str(tmp_path / "token"))
    assert all(part in table for part in (str(tmp_path / "token"), "shop/", "web-sidecar-proxy"))
    assert "t-secret" not in table
    assert (whoami(root, "")["accessor"], whoami(root, "")["source"]) == ("anonymous", "none given")


def test_whoami_says_that_access_control_is_off(cli: Cli) -> None:
    assert "access control is off" in with_secret(cli, "any")("whoami")


@pytest.mark.parametrize(("options", "method"), [((), SCOPED_JOIN_ONCE), (("--reusable",), SCOPED_JOIN)])
def test_join_token_stores_its_policies_but_cannot_use_them(root: Cli, options: tuple[str, ...], method: str) -> None:
    made = json.loads(root.stdout("acl", "join-token", "--policy", "shop", *options, "-o", "json"))
    row = tokens(root)[made["accessor"]]
    assert (row["policies"], row["details"]["method"]) == (["shop"], method)
    with_secret(root, made["secret"])("kv", "put", "shop/a", "1", status=4)


def test_ticket_for_agents_has_a_reusable_join_token_with_the_policies(root: Cli, server: SmallCluster) -> None:
    settings = CliSettings(servers=(server.option[1],), token="root-secret", timeout_s=60)
    with closing(Link(Resolved(settings, {}, {}))) as link:
        create_join_token(link, "join-secret", 1, ("shop",))
    row = tokens(root)[whoami(root, "join-secret")["accessor"]]
    assert (row["policies"], row["details"]["method"]) == (["shop"], SCOPED_JOIN)


def test_completion_offers_names_and_accessors() -> None:
    named = TokenInfo("id-ci", "ci", (), False, 1, 1, TokenDetails(method=NAMED))
    assert _token_names(Tokens((named, TokenInfo("other", "job", (), False, 1, 1)))) == ["ci", "id-ci", "other"]


def test_only_a_join_token_with_policies_needs_level_18() -> None:
    plain, scoped = (join_token_command("a", "s", 1, policies, reusable=True) for policies in ((), ("shop",)))
    assert levels.level_of(plain) < levels.JOIN_POLICIES == levels.level_of(scoped)


def test_ticket_for_servers_takes_no_policy(cli: Cli) -> None:
    assert "only to a ticket for agents" in cli("setup", "ticket", "server", "--policy", "shop", status=2)
