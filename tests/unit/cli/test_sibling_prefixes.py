"""A command that deletes or overwrites the keys with the prefix team/shop spares team/shop-eu/ by default."""

import json
from pathlib import Path

import pytest

from coordd.messages.client import Error, Write
from coordd.messages.command import KvPut
from coordd.messages.datacenter import JoinDatacenter, ServerElsewhere
from coordd.messages.mirror import ConflictingKey, Conflicts, FollowKeys, ListAside
from coordd_cli.core.connect import Link
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli

COMMANDS = [
    "kv delete --recurse PREFIX",
    "backup restore BACKUP --prefix PREFIX",
    pytest.param("kv follow PREFIX --from dc2", marks=pytest.mark.processes),
]


def prepare(cli: Cli, server: SmallCluster, backup: Path, line: str, prefix: str, keys: list[str]) -> list[str]:
    """Write the keys before and after a backup, and return the command's arguments."""
    server.seed(JoinDatacenter("dc2", "id-of-dc2", (ServerElsewhere("127.0.0.1:1", "k" * 40),), "test"))
    for key in keys:
        server.seed(KvPut(key, b"then"))
    if "BACKUP" in line:
        cli("backup", "save", str(backup))
    for key in keys:
        server.seed(KvPut(key, b"now"))
    server.errors[FollowKeys] = Error("conflict", "dc2 is not running")
    server.seen.clear()
    return [{"PREFIX": prefix, "BACKUP": str(backup)}.get(word, word) for word in line.split()]


def writes(cli: Cli, server: SmallCluster, *arguments: str) -> bool:
    cli.run(*arguments)
    return any(isinstance(body, Write) for body in server.seen)


@pytest.mark.parametrize("line", COMMANDS)
@pytest.mark.parametrize(
    ("prefix", "keys"),
    [
        ("team/shop", ["team/shop/a", "team/shop-eu/a"]),
        ("team/shop", ["team/shop", "team/shop/a", "team/shopping"]),
        ("team/shop", ["team/shop-eu/a"]),
        ("v1", ["v1/a", "v10/a"]),
        ("café", ["cafés/a"]),
    ],
)
def test_prefix_that_matches_a_sibling_needs_an_option(
    cli: Cli, server: SmallCluster, tmp_path: Path, line: str, prefix: str, keys: list[str]
) -> None:
    arguments = prepare(cli, server, tmp_path / "backup", line, prefix, keys)
    assert f"write '{prefix}/', or add --with-siblings" in cli(*arguments, status=2)
    assert not writes(cli, server, *arguments, "--yes")
    assert writes(cli, server, *arguments, "--with-siblings")


@pytest.mark.parametrize("line", COMMANDS)
@pytest.mark.parametrize(
    ("prefix", "keys"),
    [
        ("team/shop", ["team/shop", "team/shop/", "team/shop/a/b", "team/sho", "team/stock"]),
        ("team/shop/", ["team/shop/a", "team/shop-eu/a"]),
        ("tmp-", ["tmp-1", "tmp-2/a"]),
    ],
)
def test_unambiguous_prefix_needs_no_option(
    cli: Cli, server: SmallCluster, tmp_path: Path, line: str, prefix: str, keys: list[str]
) -> None:
    assert writes(cli, server, *prepare(cli, server, tmp_path / "backup", line, prefix, keys))


def test_restore_ignores_siblings_that_it_would_not_write(cli: Cli, server: SmallCluster, tmp_path: Path) -> None:
    arguments = prepare(cli, server, tmp_path / "backup", COMMANDS[1], "a", ["a/1", "ab"])
    assert [row["key"] for row in json.loads(cli(*arguments, "--dry-run", "-o", "json"))] == ["a/1", "ab"]
    server.seed(KvPut("ab", b"then"))
    server.seed(KvPut("ac", b"new"))
    assert writes(cli, server, *arguments)


@pytest.mark.processes
def test_existing_mirror_is_resumed_without_the_option(cli: Cli, server: SmallCluster, tmp_path: Path) -> None:
    arguments = prepare(cli, server, tmp_path, "kv follow PREFIX --from dc2", "a", ["ab"])
    server.seed(FollowKeys("a", "dc2"))
    assert writes(cli, server, *arguments)


def test_conflicts_of_a_sibling_are_deleted_only_with_the_option(
    cli: Cli, server: SmallCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def read(link: Link, query: ListAside, *options: object) -> Conflicts:
        key = "shopping/a" if query.after else "shop/a"
        return Conflicts((ConflictingKey(key, b"1", 0, 1),), more=not query.after)

    monkeypatch.setattr(Link, "read", read)
    assert "'shopping/a'" in cli("kv", "conflicts", "shop", "--delete", status=2)
    assert not any(isinstance(body, Write) for body in server.seen)
    assert writes(cli, server, "kv", "conflicts", "shop", "--delete", "--with-siblings")
