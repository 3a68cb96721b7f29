"""Keys with a TTL in `coordctl kv`."""

import json
from datetime import datetime
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from coordd.client import request_types
from coordd.errors import DeniedError, NoPathError
from coordd.messages.client import Read
from coordd.messages.command import CreateSession, KvPut
from coordd.messages.query import KvList
from coordd_cli.keys import expiring_keys
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli


def expiry(cli: Cli, key: str) -> datetime | None:
    date = json.loads(cli("-o", "json", "kv", "get", key)).get("expires_at")
    return date and datetime.fromisoformat(date)


def test_get_shows_the_date_with_one_read(cli: Cli, server: SmallCluster) -> None:
    cli("kv", "put", "k", "v")
    assert "expires_at" not in cli("-o", "json", "kv", "get", "k")
    cli("kv", "put", "k", "v", "--ttl", "1h", "--flags", "7")
    server.seen.clear()
    first = expiry(cli, "k")
    assert sum(isinstance(body, Read) for body in server.seen) == 1
    cli("kv", "put", "k", "v", "--ttl", "366d", "--cas", "0", status=1)
    assert expiry(cli, "/k") == first
    cli("kv", "put", "k", "v", "--ttl", "366d")
    last = expiry(cli, "k")
    assert first
    assert last
    assert (last - first).days == 365


@pytest.mark.parametrize("ttl", ["0", "0s", "999ms", "366d1s"])
def test_ttl_out_of_range_is_a_usage_error(cli: Cli, ttl: str) -> None:
    assert "from 1 second to 366 days" in cli("kv", "put", "k", "v", "--ttl", ttl, status=2)
    cli("kv", "get", "k", status=3)


def test_held_key_gets_no_ttl(cli: Cli, server: SmallCluster) -> None:
    server.seed(CreateSession("s", "", ttl_ms=600_000, node_checks=()))
    server.seed(KvPut("k", b"v", acquire="s"))
    assert "both a TTL and a session" in cli("kv", "put", "k", "v", "--ttl", "1h", status=1)


@pytest.mark.parametrize(
    "write",
    [
        ("kv", "put", "k", "v"),
        ("kv", "put", "k", "v", "--flags", "1"),
        ("txn", "put k v"),
        ("kv", "import", '[{"key": "k", "value": "dg==", "flags": 0}]'),
    ],
)
def test_write_without_ttl_warns(cli: Cli, write: tuple[str, ...]) -> None:
    for _ in range(2):
        assert not cli.run("kv", "put", "k", "v", "--ttl", "1h").stderr
    assert "key k lost its TTL" in cli.run(*write).stderr
    assert expiry(cli, "k") is None
    assert not cli.run(*write).stderr


@pytest.fixture
def mixed(cli: Cli) -> Cli:
    """Return the CLI of a cluster in which a/ttl and a/ttl2 have a TTL, and a/kept has none."""
    cli("kv", "put", "a/kept", "v")
    for key in ("a/ttl", "a/ttl2"):
        cli("kv", "put", key, "v", "--ttl", "1h")
    return cli


def hide_ttls_in_lists(monkeypatch: pytest.MonkeyPatch, *, denies_lasting: bool = False) -> None:
    """Make lists return no `KvPairs.expiring`, like a list across Raft groups."""
    read = request_types.read

    def read_without_ttls(query, *arguments, **options):
        if isinstance(query, KvList) and query.lasting and denies_lasting:
            raise DeniedError("injected")
        return read(replace(query, with_expiring=False) if isinstance(query, KvList) else query, *arguments, **options)

    monkeypatch.setattr(request_types, "read", read_without_ttls)


@pytest.mark.parametrize("hides_ttls", [False, True])
def test_copy_and_move_leave_such_keys_alone(mixed: Cli, monkeypatch: pytest.MonkeyPatch, hides_ttls: bool) -> None:
    if hides_ttls:
        hide_ttls_in_lists(monkeypatch)
    output = mixed("kv", "copy", "a/", "b/", "--apply")
    assert "keys with a TTL are skipped (2): a/ttl, a/ttl2" in output
    assert "session" not in output
    assert mixed.stdout("kv", "list", "b/", "--keys").split() == ["KEY", "b/kept"]
    mixed("kv", "put", "c/ttl", "v")
    for arguments in ("move a/ d/", "move a/ttl d", "copy a/ttl d", "copy b/kept a/ttl", "move c/ a/"):
        assert "keys that have a TTL" in mixed("kv", *arguments.split(), "--overwrite", "--apply", status=1)
    assert "have a TTL" in mixed("kv", "copy", "b/", "a/", "--prune", "--apply")
    mixed("kv", "move", "a/kept", "a/moved", "--apply")
    assert mixed.stdout("kv", "list", "a/", "--keys").split() == ["KEY", "a/moved", "a/ttl", "a/ttl2"]


def test_failed_check_for_ttls_stops_a_copy_but_no_export(mixed: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        hide_ttls_in_lists(patch, denies_lasting=True)
        assert "can't check for keys with a TTL" in mixed("kv", "copy", "a/", "b/", "--apply", status=4)
    mixed("kv", "get", "b/kept", status=3)
    monkeypatch.setattr(expiring_keys, "in_result", Mock(side_effect=NoPathError("injected")))
    assert [pair["key"] for pair in json.loads(mixed.stdout("kv", "export", "a/"))] == ["a/kept"]


def test_export_counts_omitted_keys_in_its_one_read(mixed: Cli, server: SmallCluster) -> None:
    server.seen.clear()
    done = mixed.run("kv", "export", "a/")
    assert [pair["key"] for pair in json.loads(done.stdout)] == ["a/kept"]
    assert "keys with a TTL are omitted (2): a/ttl, a/ttl2" in done.stderr
    assert sum(isinstance(body, Read) for body in server.seen) == 1
    assert not mixed.run("kv", "export", "a/kept").stderr


@pytest.mark.parametrize("hides_ttls", [False, True])
def test_sync_makes_its_keys_permanent(
    mixed: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hides_ttls: bool
) -> None:
    (source := tmp_path / "a.json").write_text('{"kept": "v", "ttl": "v", "ttl2": "new"}')
    mixed("kv", "put", "a/other", "v", "--ttl", "1h")
    with monkeypatch.context() as patch:
        if hides_ttls:
            hide_ttls_in_lists(patch)
        assert "will become permanent (2): a/ttl, a/ttl2" in mixed("kv", "sync", str(source), "a/", status=8)
        assert "2 updated, 0 deleted, 1 unchanged" in mixed("kv", "sync", str(source), "a/", "--apply")
    assert [bool(expiry(mixed, key)) for key in ("a/ttl", "a/ttl2", "a/other")] == [False, False, True]


def test_restore_of_a_prefix_skips_such_keys(mixed: Cli, tmp_path: Path) -> None:
    mixed("backup", "save", file := str(tmp_path / "a.snap"))
    mixed("kv", "delete", "--recurse", "a/")
    for options in (["--dry-run"], []):
        assert "with a TTL are skipped (2)" in mixed("backup", "restore", file, "--prefix", "a/", *options)
    assert mixed.stdout("kv", "list", "--keys").split() == ["KEY", "a/kept"]


def test_undo_restores_such_a_key_only_by_name(mixed: Cli) -> None:
    mixed("kv", "versions", "on", "a/")
    index = json.loads(mixed.stdout("-o", "json", "kv", "delete", "--recurse", "a/"))["index"]
    assert "are left out: a/ttl, a/ttl2 (2 in all)" in mixed("kv", "undo", "--index", str(index))
    assert "a/ttl had a session, lease or TTL" in mixed("kv", "undo", "a/ttl")
    assert expiry(mixed, "a/ttl") is None


@pytest.mark.parametrize(("before", "mistake"), [((), ("--ttl", "10m")), (("--ttl", "10m"), ())])
def test_undo_does_not_skip_a_change_of_the_ttl(cli: Cli, before: tuple[str, ...], mistake: tuple[str, ...]) -> None:
    cli("kv", "versions", "on", "app/")
    cli("kv", "put", "app/db", "old")
    index = json.loads(cli.stdout("-o", "json", "kv", "put", "app/db", "prod", *before))["index"]
    cli("kv", "put", "app/db", "prod", *mistake)
    assert f"coordctl kv undo app/db --index {index}" in cli("kv", "undo", "app/db", status=1)
    assert cli.stdout("kv", "get", "app/db").strip() == "prod"
    cli("kv", "undo", "app/db", "--index", str(index))
    assert cli.stdout("kv", "get", "app/db").strip() == "old"


def test_undo_skips_a_write_that_changed_nothing(cli: Cli) -> None:
    cli("kv", "versions", "on", "app/")
    for value in ("old", "prod", "prod"):
        cli("kv", "put", "app/db", value)
    cli("kv", "undo", "app/db")
    assert cli.stdout("kv", "get", "app/db").strip() == "old"
