"""Commands for keys refuse, before any write, what would have a wrong result."""

import json
from pathlib import Path

import pytest

from coordd.messages.client import Write
from coordd.messages.command import KvPut
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli


def put(server: SmallCluster, *keys: str) -> None:
    for key in keys:
        server.seed(KvPut(key, b"1"))


def keys(cli: Cli) -> list[str]:
    return [row["key"] for row in json.loads(cli.stdout("-o", "json", "kv", "list", "--keys"))]


def refusal(cli: Cli, server: SmallCluster, *arguments: str, status: int = 2) -> str:
    """Return the output of a command that must fail without sending a write."""
    server.seen.clear()
    output = cli(*arguments, status=status)
    assert not any(isinstance(body, Write) for body in server.seen)
    return output


def test_put_of_a_missing_file_is_refused(cli: Cli, server: SmallCluster, tmp_path: Path) -> None:
    value = f"@{tmp_path}/cert.pem"
    assert "--literal" in refusal(cli, server, "kv", "put", "tls/cert", value)
    cli("kv", "put", "tls/cert", value, "--literal")
    assert cli("kv", "get", "tls/cert") == value


@pytest.mark.parametrize("value", ["@cert.pem", "@-", "-"])
def test_txn_needs_quotes_around_a_value_that_put_would_read(cli: Cli, server: SmallCluster, value: str) -> None:
    assert "in quotes" in refusal(cli, server, "txn", "put a 1", f"put k {value}")
    cli("txn", f'put k "{value}"', f"put {value} -1", f"get {value}")
    assert cli("kv", "get", "k") == value


@pytest.mark.parametrize(("prefix", "left"), [("", []), ("/", ["a"]), ("//", ["/registry/a", "a"])])
def test_deletion_of_an_empty_prefix_requires_yes(cli: Cli, server: SmallCluster, prefix: str, left: list[str]) -> None:
    put(server, "a", "/registry/a")
    assert "--yes" in refusal(cli, server, "kv", "delete", "--recurse", prefix)
    cli("kv", "delete", "--recurse", prefix, "--yes")
    assert keys(cli) == left


@pytest.mark.parametrize("prefix", ["", "/", "//"])
def test_mirror_of_an_empty_prefix_requires_yes(cli: Cli, server: SmallCluster, prefix: str) -> None:
    assert "add --yes" in refusal(cli, server, "kv", "follow", prefix, "--from", "dc2")


@pytest.mark.parametrize("line", ["put k v --cas", "put k v --cas --flags 1", "delete k --cas"])
def test_cas_without_an_index_is_refused(cli: Cli, server: SmallCluster, line: str) -> None:
    assert "--cas" in refusal(cli, server, "kv", *line.split())


def test_cas_is_a_flag_in_consuls_spellings(cli: Cli) -> None:
    cli("kv", "put", "-cas", "a", "v")
    cli("kv", "put", "--cas", "--modify-index=0", "b", "v")
    assert keys(cli) == ["a", "b"]


@pytest.mark.parametrize("verb", ["put k v", "delete k"])
def test_two_different_modify_indexes_are_refused(cli: Cli, server: SmallCluster, verb: str) -> None:
    assert "--modify-index" in refusal(cli, server, "kv", *verb.split(), "--cas", "5", "--modify-index", "6")


@pytest.mark.parametrize("verb", ["list", "list --keys", "export", "delete --recurse"])
def test_star_is_refused_if_it_is_meant_as_a_wildcard(cli: Cli, server: SmallCluster, verb: str) -> None:
    put(server, "app/limit", "odd/*", "odd/a")
    assert "is not a wildcard" in refusal(cli, server, "kv", *verb.split(), "app/*")
    for prefix in ("none/*", "odd/*"):
        assert cli.run("kv", *verb.split(), prefix).stderr == ""


@pytest.fixture
def file(tmp_path: Path) -> str:
    (tmp_path / "app.json").write_text('{"n": 1}')
    return str(tmp_path / "app.json")


SLASHED = [
    (("kv", "put", "/app/n", "1"), ["/app/n", "app/a", "b/n"]),
    (("kv", "sync", "FILE", "/app", "--apply", "--prune"), ["/app/n", "app/a", "b/n"]),
    (("kv", "copy", "b/", "/app/", "--apply", "--prune"), ["/app/n", "app/a", "b/n"]),
    (("kv", "move", "b/n", "/app/n", "--apply"), ["/app/n", "app/a"]),
    (("txn", "put other 1", "put /app/n 1"), ["/app/n", "app/a", "b/n", "other"]),
    (("txn", "delete /app/a"), ["app/a", "b/n"]),
    (("kv", "delete", "/app/a"), ["app/a", "b/n"]),
    (("kv", "delete", "/app/", "--recurse"), ["app/a", "b/n"]),
    (("kv", "versions", "on", "/app/"), ["app/a", "b/n"]),
]


@pytest.mark.parametrize(("line", "after"), SLASHED)
def test_write_with_a_doubtful_slash_needs_keep_slash(
    cli: Cli, server: SmallCluster, file: str, line: tuple[str, ...], after: list[str]
) -> None:
    put(server, "app/a", "b/n")
    arguments = [file if word == "FILE" else word for word in line]
    output = refusal(cli, server, *arguments)
    assert "'app/" in output
    assert "--keep-slash" in output
    assert "warning" not in cli(*arguments, "--keep-slash")
    assert keys(cli) == after


@pytest.mark.parametrize("line", [line for line, _ in SLASHED])
def test_write_among_etcds_keys_needs_no_option(
    cli: Cli, server: SmallCluster, file: str, line: tuple[str, ...]
) -> None:
    put(server, "/app/a", "b/n")
    assert "slash" not in cli(*(file if word == "FILE" else word for word in line))
    assert not [key for key in keys(cli) if key.startswith("app")]


def test_first_key_with_a_slash_is_refused_only_by_put(cli: Cli, server: SmallCluster) -> None:
    refusal(cli, server, "kv", "put", "/jobs/a", "1")
    cli("kv", "versions", "on", "/jobs/")
    cli("kv", "delete", "/jobs/a")
    cli("kv", "delete", "/jobs/", "--recurse")
    cli("txn", "put /jobs/a 1", "delete /jobs/b")
    assert keys(cli) == ["/jobs/a"]


def test_new_key_never_hides_the_one_without_a_slash(cli: Cli, server: SmallCluster, file: str) -> None:
    put(server, "/app/of-etcd", "app/password", "app/web/n")
    refusal(cli, server, "kv", "put", "/app/password", "2")
    refusal(cli, server, "kv", "sync", file, "/app/web", "--apply")
    put(server, "/app/password")
    cli("kv", "put", "/app/password", "2")
    assert (cli("kv", "get", "/app/password"), cli("kv", "get", "app/password")) == ("2", "1")


def test_transaction_may_name_both_spellings(cli: Cli, server: SmallCluster) -> None:
    put(server, "app/a", "app/b")
    cli("txn", "put /app/a 1", "delete app/a", "delete /app/b", "delete app/b")
    assert keys(cli) == ["/app/a"]


def test_repeated_move_leaves_the_prefix_without_a_slash(cli: Cli, server: SmallCluster) -> None:
    put(server, "/a/x", "a/y")
    cli("kv", "move", "/a/", "b/", "--apply")
    assert "'a/'" in refusal(cli, server, "kv", "move", "/a/", "b/", "--apply")
    refusal(cli, server, "kv", "move", "/a/", "b/", "--apply", "--keep-slash", status=3)
    assert keys(cli) == ["a/y", "b/x"]


def test_undo_never_drops_a_slash(cli: Cli, server: SmallCluster) -> None:
    cli("kv", "versions", "on", "app/")
    index = json.loads(cli("-o", "json", "kv", "put", "app/a", "1"))["index"]
    assert "'app/a'" in refusal(cli, server, "kv", "undo", "/app/a")
    assert "'app/'" in refusal(cli, server, "kv", "undo", "/app/", "--index", str(index))


def test_reads_drop_a_slash(cli: Cli, server: SmallCluster) -> None:
    cli("kv", "versions", "on", "app/")
    put(server, "app/a")
    assert cli("kv", "get", "/app/a") == "1"
    for line in ("list /app/", "export /app", "history /app/a"):
        assert "app/a" in cli("-o", "json", "kv", *line.split())
    cli("kv", "copy", "/app/", "b/", "--apply")
    assert keys(cli) == ["app/a", "b/a"]


def exported(*names: str) -> str:
    return json.dumps([{"key": name, "value": "MQ=="} for name in names])


@pytest.mark.parametrize(("count", "changes"), [(256, 1), (257, 2)])
def test_import_writes_256_keys_at_once(cli: Cli, count: int, changes: int) -> None:
    assert cli("kv", "import", exported(*map(str, range(count)))) == f"keys imported: {count}\n"
    rows = json.loads(cli("-o", "json", "kv", "list"))
    assert (len(rows), len({row["modify_index"] for row in rows})) == (count, changes)


def test_import_with_an_invalid_key_writes_nothing(cli: Cli, server: SmallCluster) -> None:
    data = exported(*map(str, range(300)), "b" * 3000)
    assert "1 to 2048 bytes" in refusal(cli, server, "kv", "import", data, status=1)


def test_import_refuses_one_key_in_two_namespaces(cli: Cli, server: SmallCluster) -> None:
    data = json.dumps([{"key": "k", "value": "", "namespace": name} for name in ("a", "b")])
    assert "namespaces" in refusal(cli, server, "kv", "import", data, status=1)
    cli("kv", "import", json.dumps([{"key": "k", "value": "", "namespace": name} for name in ("", "default")]))
