"""`coordctl status --team` shows one team's rows, and exits with 0 only if it has seen all of them."""

import json
from pathlib import Path

import msgspec
import pytest

from coordd.access.sealing import hash_of
from coordd.messages.command import (
    AclBootstrap,
    AclPutPolicy,
    AclPutToken,
    CheckDefinition,
    KvPut,
    Register,
    ServiceDefinition,
)
from coordd.messages.jobs import JobStatus
from coordd.messages.key_quotas import SetQuota
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli

pytestmark = pytest.mark.processes

TEAM = {
    "key_prefix": {"shop/": "write", ".jobs/shop/": "write"},
    "service_prefix": {"": "read"},
    "node_prefix": {"": "read"},
}
HEALTHY = [("note", "quota", "shop/"), ("note", "service", "shop"), ("note", "service", "shop-api")]


def register(server: SmallCluster, name: str, status: str) -> None:
    check = CheckDefinition(name, name, status, name)
    server.seed(Register("h1", "10.0.0.1", services=(ServiceDefinition(name, name),), checks=(check,)))


def fill(server: SmallCluster, prefix: str) -> None:
    for number in range(2):
        server.seed(KvPut(f"{prefix}{number}", bytes(500_000)))


def rows(cli: Cli, code: int, *options: str) -> list[tuple[str, str, str]]:
    items = json.loads(cli.stdout("status", "--team", "shop", "-o", "json", *options, status=code))["items"]
    return [(item["level"], item["subkind"] or item["kind"], item["name"]) for item in items]


def with_rules(cli: Cli, server: SmallCluster, directory: Path, rules: object) -> Cli:
    """Give every other team a problem, and return coordctl with a token that has these rules."""
    for name, status in {"shop": "passing", "shop-api": "passing", "shopping": "critical", "pay": "warning"}.items():
        register(server, name, status)
    for command in (
        SetQuota("shop/", 1 << 20),
        SetQuota("pay/", 1 << 20),
        KvPut(".jobs/pay/late", msgspec.json.encode(JobStatus("every 5 s", 1e9))),
        AclBootstrap("root", hash_of("root")),
        AclPutPolicy("team", json.dumps(rules)),
        AclPutToken("team", hash_of("secret"), ("team",)),
    ):
        server.seed(command)
    fill(server, "pay/")
    (directory / "token").write_text("secret")
    return Cli(cli.environment, [*cli.options, "--token-file", str(directory / "token")])


def test_only_the_teams_own_problems_count(cli: Cli, server: SmallCluster, tmp_path: Path) -> None:
    shop = with_rules(cli, server, tmp_path, TEAM)
    assert rows(shop, 0) == HEALTHY
    assert "filtered" not in shop("status", "--team", "shop")
    fill(server, "shop/")
    register(server, "shop-api", "warning")
    server.seed(KvPut(".jobs/shop/late", msgspec.json.encode(JobStatus("every 5 s", 1e9))))
    problems = [("problem", "quota", "shop/"), ("problem", "service", "shop-api"), ("problem", "job", "shop/late")]
    assert rows(shop, 12) == [*problems, ("note", "service", "shop")]
    assert rows(shop, 12, "--kind", "job") == problems[2:]


@pytest.mark.parametrize(
    ("rules", "kind"),
    [
        ({"key_prefix": {"shop/a": "read"}}, "quota"),
        ({"node_prefix": {"h": "read"}}, "service"),
        ({"service": {"shop-secret": "deny"}}, "service"),
        ({"service": {"shop": "deny"}}, "service"),
    ],
)
def test_unreadable_part_is_unknown(cli: Cli, server: SmallCluster, tmp_path: Path, rules: dict, kind: str) -> None:
    assert rows(with_rules(cli, server, tmp_path, TEAM | rules), 4)[0] == ("unknown", kind, "")


def test_unreadable_jobs_are_unknown_if_requested(cli: Cli, server: SmallCluster, tmp_path: Path) -> None:
    shop = with_rules(cli, server, tmp_path, TEAM | {"key_prefix": {"shop/": "write"}})
    assert ("note", "job", "") in rows(shop, 0)
    assert rows(shop, 4, "--kind", "job") == [("unknown", "job", "")]


def test_unreadable_services_of_other_teams_do_not_matter(cli: Cli, server: SmallCluster, tmp_path: Path) -> None:
    assert rows(with_rules(cli, server, tmp_path, TEAM | {"service": {"pay": "deny"}}), 0) == HEALTHY


def test_quota_of_a_shorter_prefix_counts(cli: Cli, server: SmallCluster) -> None:
    register(server, "shop", "passing")
    server.seed(SetQuota("shop", 1 << 20))
    fill(server, "shop/")
    assert rows(cli, 12)[0] == ("problem", "quota", "shop")


def test_misspelt_names_are_errors(cli: Cli, server: SmallCluster) -> None:
    register(server, "shop", "passing")
    assert "has no service" in cli("status", "--team", "shpo", status=3)
    for options in (("--team", ""), ("--team", "shop/"), ("--kind", ""), ("--kind", "services")):
        cli("status", *options, status=2)
    cli("status", "--team", "shop", "--kind", "server", status=2)
