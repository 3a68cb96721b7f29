"""Commands for keys with a token that may read all, a part or nothing of what they name."""

import json
from collections.abc import Callable, Mapping
from pathlib import Path

import pytest

from coordd.access.sealing import hash_of
from coordd.messages.acl import AclSetPolicy, AclSetToken, Grants
from coordd.messages.command import AclBootstrap, KvPut
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli

DENIED = 4
User = Callable[[Mapping[str, str]], Cli]


@pytest.fixture
def user(cli: Cli, server: SmallCluster) -> User:
    """Return a function that makes a CLI whose token has these levels for key prefixes."""
    cli("kv", "versions", "on", "app/")
    for key in ("app/a", "app/secret/b"):
        server.seed(KvPut(key, b"1"))
    server.seed(AclBootstrap("root", hash_of("root")))

    def with_rules(levels: Mapping[str, str]) -> Cli:
        server.seed(AclSetPolicy("p", "p", json.dumps({"key_prefix": levels})))
        server.seed(AclSetToken("id", hash_of("user"), grants=Grants(("p",))))
        return Cli({**cli.environment, "COORD_TOKEN": "user"}, cli.options)

    return with_rules


def listed(cli: Cli, *arguments: str) -> list[str]:
    return [row["key"] for row in json.loads(cli.stdout("-o", "json", "kv", *arguments))]


@pytest.mark.parametrize("verb", ["list", "list --keys", "list --separator /", "export", "history"])
@pytest.mark.parametrize("prefix", ["app/", "/app/"])
def test_read_of_a_hidden_prefix_is_denied(user: User, verb: str, prefix: str) -> None:
    assert user({"other/": "write"}).stdout("kv", *verb.split(), prefix, status=DENIED) == ""


def test_token_without_keys_can_not_list_versioned_prefixes(user: User) -> None:
    user({})("kv", "versions", "list", status=DENIED)
    user({"other/": "read"})("kv", "versions", "list")


def test_list_of_a_partly_readable_prefix_is_filtered(user: User) -> None:
    cli = user({"app/": "read", "app/secret/": "deny", "empty/a/": "read"})
    assert listed(cli, "list", "app/") == listed(cli, "list") == ["app/a"]
    assert listed(cli, "list", "empty/") == []
    assert "filtered by ACLs" in cli("kv", "list", "empty/")


@pytest.mark.parametrize("prefix", ["app/", "/app/", ""])
def test_incomplete_export_is_denied(user: User, prefix: str) -> None:
    assert user({"app/": "read", "app/secret/": "deny"}).stdout("kv", "export", prefix, status=DENIED) == ""


def test_denied_export_suggests_a_final_slash(user: User) -> None:
    assert "'app/'" in user({"app/": "read"})("kv", "export", "app", status=DENIED)
    assert "'app//'" not in user({"app/": "read", "app/secret/": "deny"})("kv", "export", "app/", status=DENIED)


@pytest.mark.parametrize("verb", ["list", "export"])
def test_wholly_readable_prefix_is_not_denied_for_its_other_spelling(user: User, verb: str) -> None:
    cli = user({"app/": "read", "empty/": "read", "/etcd/": "read"})
    assert listed(cli, verb, "/app/") == ["app/a", "app/secret/b"]
    for prefix in ("/etcd/", "/empty/"):
        done = cli.run("-o", "json", "kv", verb, prefix)
        assert (done.returncode, json.loads(done.stdout), done.stderr) == (0, [], "")


def test_rules_decide_if_a_complete_list_is_flagged(user: User, server: SmallCluster) -> None:
    """Servers also flag a prefix that only key ranges and a prefix rule together cover."""
    cli, ranges = user({}), ["app/\0app/secret/", "app/secret0\0app0"]
    rules = {"key_prefix": {"app/secret/": "read", "b/": "write"}, "key_range": dict.fromkeys(ranges, "read")}
    server.seed(AclSetPolicy("p", "p", json.dumps(rules)))
    assert "filtered" not in cli("kv", "export", "app/")
    assert listed(cli, "export", "app/") == ["app/a", "app/secret/b"]
    cli("kv", "copy", "app/", "b/", "--prune", "--apply")


@pytest.mark.processes
def test_restore_of_a_prefix_accepts_rules_that_cover_it_together(
    user: User, server: SmallCluster, tmp_path: Path
) -> None:
    cli, file = user({}), str(tmp_path / "a.snap")
    Cli({**cli.environment, "COORD_TOKEN": "root"}, cli.options)("backup", "save", file)
    ranges = dict.fromkeys(["app/\0app/secret/", "app/secret0\0app0"], "write")
    server.seed(AclSetPolicy("p", "p", json.dumps({"key_prefix": {"app/secret/": "write"}, "key_range": ranges})))
    server.seed(KvPut("app/a", b"2"))
    assert "filtered" not in cli("backup", "restore", file, "--prefix", "app/")
    assert cli("kv", "get", "app/a") == "1"


def test_transaction_with_a_hidden_get_writes_nothing(user: User) -> None:
    cli = user({"app/": "write", "app/secret/": "deny"})
    assert "app/secret/b" in cli("txn", "put app/a 2", "get app/secret/b", status=DENIED)
    assert cli("kv", "get", "app/a") == "1"
    assert cli.run("txn", "put app/a 2", "get app/none").stderr == ""


def test_denied_step_is_named(user: User) -> None:
    assert "nothing was changed: 'put b 1': " in user({"app/": "write"})("txn", "put app/a 2", "put b 1", status=DENIED)


def test_import_with_a_denied_key_writes_nothing(user: User) -> None:
    cli = user({"app/": "write"})
    data = json.dumps([{"key": key, "value": "Mg=="} for key in ("app/a", "other")])
    assert "nothing was changed: other: " in cli("kv", "import", data, status=DENIED)
    assert cli("kv", "get", "app/a") == "1"
