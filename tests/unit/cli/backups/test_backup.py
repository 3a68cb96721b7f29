"""`coordctl backup`, its alias `snapshot`, and `kv export` and `kv import`."""

import json
import os
import re
import stat
import subprocess
from collections import defaultdict
from contextlib import closing
from datetime import UTC, datetime, tzinfo
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from coordd.backups.archive_file import ArchivedKey
from coordd.backups.with_groups import _import_timeline
from coordd.client import request_types
from coordd.client.recipes import elections, semaphores
from coordd.errors import ConflictError, InvalidError
from coordd.messages.archive import SaveRequest
from coordd.messages.client import Error
from coordd.messages.command import BringPast, CreateSession, DestroySession, KvDelete, KvPut, RaiseFeatureLevel
from coordd.messages.keyspace import KvChange, Put, SetHistory
from coordd.messages.query import KvList, KvPairs
from coordd_cli.backups import commands as backups
from coordd_cli.backups.files import save_as
from coordd_cli.backups.prefix import compare, put_back
from coordd_cli.core.connect import Link
from coordd_cli.core.settings import resolve
from tests.unit.cli.small_cluster import TERM, SmallCluster
from tests.unit.cli.support import COORDCTL, Cli

pytestmark = pytest.mark.processes

Environment = dict[str, str]


def test_large_backup_is_synced_as_it_grows(
    server: SmallCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    server.seed(KvPut("a", os.urandom(100_000)))
    sizes, fsync, file = defaultdict[int, set[int]](set), os.fsync, tmp_path / "a.snap"

    def record(descriptor: int) -> None:
        if stat.S_ISREG((status := os.fstat(descriptor)).st_mode):
            sizes[status.st_ino].add(status.st_size)
        fsync(descriptor)

    monkeypatch.setattr("coordd.backups.synced_file._SYNC_BYTES", 1000)
    monkeypatch.setattr(os, "fsync", record)
    settings = {"COORD_SERVERS": server.option[1], "COORD_TIMEOUT_S": "60"}
    with closing(Link(resolve({}, settings, Path("/none"), Path("/none")))) as link:
        save_as(link, file)
    own = sizes.pop(file.stat().st_ino)
    assert min(own) < file.stat().st_size == max(own)
    assert sizes, "the temporary files are synced too"


def test_backup_save_check_show_and_restore(cli: Cli, tmp_path: Path) -> None:
    file = str(tmp_path / "a.snap")
    cli("kv", "put", "a", "1")
    saved = json.loads(cli("backup", "save", file, "--output", "json"))
    assert stat.S_IMODE(Path(file).stat().st_mode) == 0o600
    assert list(tmp_path.glob(".a.snap*")) == []
    assert saved["rows"] == {"kv": 1, "password_salts": 1}
    assert json.loads(cli("snapshot", "inspect", file, "--output", "json")) == saved
    assert "rows of kv" in cli("backup", "check", file)
    assert cli("backup", "show", file, "a") == cli("backup", "show", file, "kv", "a") == "1"
    cli("backup", "show", file, "service", "a", status=2)
    cli("backup", "restore", str(Path(file).parent), status=2)
    cli("backup", "save", str(Path(file).parent), status=2)
    of_consul = Path(__file__).parents[3] / "compat/consul_fixtures/state.snap"
    assert "coordctl import consul --from" in cli("backup", "restore", str(of_consul), status=1)
    cli("backup", "show", file, "b", status=3)
    cli("kv", "put", "a", "2")
    cli("snapshot", "restore", file)
    assert cli("kv", "get", "a") == "1"


def test_prefix_restore_leaves_other_keys_unchanged(cli: Cli, server: SmallCluster, tmp_path: Path) -> None:
    file = str(tmp_path / "a.snap")
    for key, flags in (("config/a", 1), ("config/b", (1 << 64) - 1), ("config/same", 3), ("other", 4)):
        server.seed(KvPut(key, b"old", flags))
    cli("backup", "save", file)
    for change in (KvPut("config/a", b"\xff", 1), KvDelete("config/b"), KvPut("config/new", b""), KvPut("other", b"2")):
        server.seed(change)
    before = cli("kv", "list", "-o", "json")
    restore = ("backup", "restore", file, "--prefix")
    rows = json.loads(cli(*restore, "config/", "--dry-run", "-o", "json"))
    assert [(row["key"], row["change"], row["now"], row["then"]) for row in rows] == [
        ("config/a", "changed", None, "old"),
        ("config/b", "deleted", None, "old"),
        ("config/new", "new", "", None),
    ]
    assert r"changed  \xff  old" in cli(*restore, "config/", "--dry-run")
    assert cli("kv", "list", "-o", "json") == before
    output = cli(*restore, "config/")
    assert ": 2\n" in output
    assert "config/new" in output
    keys = {row["key"]: (row["value"], row["flags"]) for row in json.loads(cli("kv", "list", "-o", "json"))}
    assert keys == {
        "config/a": ("old", 1),
        "config/b": ("old", (1 << 64) - 1),
        "config/new": ("", 0),
        "config/same": ("old", 3),
        "other": ("2", 0),
    }
    assert "nothing to restore" in cli(*restore, "config/")
    assert "no key began with 'none/'" in cli(*restore, "none/", status=3)
    cli("backup", "restore", file, "--dry-run", status=2)


def test_concurrent_change_is_not_overwritten(server: SmallCluster, environment: Environment) -> None:
    settings = {"COORD_SERVERS": server.option[1], "COORD_TIMEOUT_S": "60"}
    link = Link(resolve({}, settings, Path("/none"), Path("/none")))
    try:
        for key in ("a", "b"):
            server.seed(KvPut(key, b"now"))
        changes = compare(Mock(link=link), "", [ArchivedKey(key, 0, b"then") for key in ("a", "b", "c")])
        server.seed(KvPut("a", b"newer"))
        server.seed(KvPut("c", b"newer"))
        with pytest.raises(ConflictError, match="a, c: modified concurrently"):
            put_back(link, changes)
        assert {pair.key: pair.value for pair in link.read(KvList(""), KvPairs).pairs} == {
            "a": b"newer",
            "b": b"then",
            "c": b"newer",
        }
    finally:
        link.close()


@pytest.mark.parametrize(("now", "meant"), [("14:06", "2026-03-02T14:05"), ("14:04", "2026-03-01T14:05")])
def test_time_of_day_means_its_latest_occurrence(now: str, meant: str, monkeypatch: pytest.MonkeyPatch) -> None:
    class Clock(datetime):
        @classmethod
        def now(cls, tz: tzinfo | None = None) -> Clock:
            return cls.fromisoformat(f"2026-03-02T{now}").replace(tzinfo=tz)

    monkeypatch.setattr(backups, "datetime", Clock)
    for zone in ("", "Z"):
        expected = datetime.fromisoformat(meant + zone).astimezone(UTC)
        assert backups._moment(f"14:05{zone}").time == int(expected.timestamp()) * 10**9


def test_damaged_backup_is_refused_and_failed_save_keeps_the_previous_file(
    cli: Cli, server: SmallCluster, tmp_path: Path
) -> None:
    file = tmp_path / "a.snap"
    cli("kv", "put", "a", "1")
    cli("backup", "save", str(file))
    whole = file.read_bytes()
    damaged = bytearray(whole)
    damaged[len(damaged) // 2] ^= 1
    (tmp_path / "b.snap").write_bytes(damaged)
    for name in ("check", "restore"):
        assert "snapshot" in cli("backup", name, str(tmp_path / "b.snap"), status=1)
    server.errors[SaveRequest] = Error("denied", "acl:write is needed")
    cli("backup", "save", str(file), status=4)
    assert file.read_bytes() == whole
    assert "can't be read" in cli("backup", "check", str(tmp_path / "none"), status=1)
    assert "can't be written" in cli("backup", "save", str(tmp_path / "no" / "folder"), status=1)


def test_keep_deletes_the_oldest_backups(cli: Cli, server: SmallCluster, tmp_path: Path) -> None:
    names = ["other.snap", "state-20200101T000000Z.snap", "state-20210101T000000Z.snap", "state-notes.snap"]
    for name in names:
        (tmp_path / name).touch()
    cli("kv", "put", "a", "1")
    saved = json.loads(cli("backup", "save", "--keep", "2", str(tmp_path), "--output", "json"))
    assert re.fullmatch(rf"state-\d{{8}}T\d{{6}}Z-{saved['index']}\.snap", Path(saved["file"]).name)
    left = [names[0], names[2], Path(saved["file"]).name, names[3]]
    assert sorted(file.name for file in tmp_path.iterdir()) == left
    cli("backup", "check", saved["file"])
    server.errors[SaveRequest] = Error("denied", "acl:write is needed")
    cli("backup", "save", "--keep", "1", str(tmp_path), status=4)
    assert sorted(file.name for file in tmp_path.iterdir()) == left


def test_full_disk_deletes_no_backup(cli: Cli, server: SmallCluster, environment: Environment, tmp_path: Path) -> None:
    cli("kv", "put", "a", "1")
    cli("backup", "save", "--keep", "1", str(tmp_path))
    kept = list(tmp_path.iterdir())
    server.seed(KvPut("large", bytes(200_000)))
    save = [*COORDCTL, *server.option, "backup", "save", "--keep", "1", str(tmp_path)]
    done = subprocess.run(
        ["prlimit", "--fsize=100000", *save], env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 1
    assert "can't be written: File too large" in done.stderr
    assert list(tmp_path.iterdir()) == kept
    cli("backup", "check", str(kept[0]))


def test_temporary_file_of_a_killed_save_is_deleted_after_a_day(cli: Cli, server: SmallCluster, tmp_path: Path) -> None:
    old = [tmp_path / name for name in (".state.0ld_0ld_", ".state-20260301T140500Z-7@metrics.log")]
    unrelated, new = [tmp_path / name for name in (".state", ".state.json")], tmp_path / ".state.new_new_"
    empty, directory = tmp_path / ".state.old", tmp_path / ".state.d"
    empty.touch()
    directory.mkdir()
    for file in (*old, *unrelated):
        file.write_text("data")
    for file in (*old, *unrelated, empty, directory):
        os.utime(file, (0, 0))
    new.touch()
    server.seed(KvPut("a", b"1"))
    cli("backup", "save", "--keep", "1", str(tmp_path))
    assert set(tmp_path.glob(".state*")) == {*unrelated, new, directory}


def test_ephemeral_keys_are_not_restored(cli: Cli, server: SmallCluster, tmp_path: Path) -> None:
    file = str(tmp_path / "a.snap")
    server.seed(KvPut("a/lasting", b"1"))
    server.seed(CreateSession("s", "", ttl_ms=600_000, behavior="delete", node_checks=()))
    server.seed(KvPut("a/worker", b"2", acquire="s"))
    cli("backup", "save", file)
    exported = cli("kv", "export", "a/")
    answered = [{"Key": "a/worker", "Value": "Mg==", "Session": "s"}, {"Key": "a/lasting", "Value": "MQ=="}]
    assert "new" not in cli("backup", "restore", file, "--prefix", "a/")
    assert cli("backup", "show", file, "a/worker") == "2"

    def keys_after(*arguments: str, stdin: str = "") -> list[str]:
        cli("kv", "delete", "--recurse", "a/")
        cli(*arguments, stdin=stdin.encode())
        return [row["key"] for row in json.loads(cli("kv", "list", "a/", "-o", "json"))]

    server.seed(DestroySession("s"))
    done = cli.run("backup", "restore", file, "--prefix", "a/", "-o", "json")
    assert json.loads(done.stdout)["keys"] == 0
    assert done.stderr.endswith("were skipped: a/worker\n")
    assert keys_after("backup", "restore", file, "--prefix", "a/") == ["a/lasting"]
    assert keys_after("kv", "import", "-", stdin=exported) == ["a/lasting"]
    assert keys_after("kv", "import", "-", stdin=json.dumps(answered)) == ["a/lasting"]


def test_restore_and_import_keep_the_keys_of_the_current_leader(cli: Cli, server: SmallCluster, tmp_path: Path) -> None:
    file = str(tmp_path / "a.snap")

    def lead(session: str) -> None:
        server.seed(CreateSession(session, "", ttl_ms=600_000, lock_delay_ms=0, node_checks=()))
        for key, flags in (("a/boss/.lock", elections.FLAGS), ("a/primary", 0)):
            server.seed(KvPut(key, session.encode(), flags, acquire=session))

    lead("old")
    server.seed(KvPut("a/pool/.lock", b"old places", semaphores.FLAGS))
    cli("backup", "save", file)
    exported = cli("kv", "export", "a/")
    server.seed(DestroySession("old"))
    lead("new")
    server.seed(KvPut("a/pool/.lock", b"new places", semaphores.FLAGS))
    before = cli("kv", "list", "-o", "json")
    assert "lease were kept: a/primary" in cli("backup", "restore", file, "--prefix", "a/")
    assert cli("kv", "list", "-o", "json") == before
    assert [row["key"] for row in json.loads(exported)] == ["a/primary"]
    text = json.dumps([{"key": "a/boss/.lock", "flags": elections.FLAGS, "value": "b2xk"}])
    assert "left out: a/boss/.lock" in cli("kv", "import", text)
    assert "left out: a/primary" in cli("kv", "import", exported)
    assert "left out: primary" in cli("kv", "import", "--prefix", "a/", exported.replace("a/", ""))
    assert cli("kv", "list", "-o", "json") == before


def test_export_and_import_use_consuls_json(cli: Cli, server: SmallCluster, tmp_path: Path) -> None:
    server.seed(KvPut("a/1", b"\xff\0", flags=(1 << 64) - 1))
    server.seed(KvPut("a/2", b""))
    server.seed(KvPut("b", b"other"))
    text = cli("kv", "export", "a/")
    pairs: list[dict[str, Any]] = json.loads(text)
    assert pairs == [{"key": "a/1", "flags": (1 << 64) - 1, "value": "/wA="}, {"key": "a/2", "flags": 0, "value": ""}]
    cli("kv", "delete", "", "--recurse", "--yes")
    cli("kv", "import", "-", "--prefix", "new/", stdin=text.encode())
    assert [row["key"] for row in json.loads(cli("kv", "export"))] == ["new/a/1", "new/a/2"]
    cli("kv", "import", '[{"key": "c", "value": "MQ=="}]')
    assert cli("kv", "get", "c") == "1"
    assert "not the JSON" in cli("kv", "import", '{"key": "c"}', status=1)
    file = tmp_path / "keys.json"
    file.write_text(text)
    assert f"write @{file}" in cli("kv", "import", str(file), status=1)
    file.write_text(text, encoding="utf-8-sig")
    cli("kv", "import", f"@{file}", "--prefix", "notepad/")
    cli("kv", "import", "-", "--prefix", "marked/", stdin=text.encode("utf-8-sig"))
    assert cli("kv", "get", "marked/a/2") == cli("kv", "get", "notepad/a/2") == ""


def test_import_accepts_a_response_of_the_http_api(cli: Cli) -> None:
    answer = [
        {"LockIndex": 0, "Key": "a", "Flags": 7, "Value": "MQ==", "CreateIndex": 5, "ModifyIndex": 5},
        {"LockIndex": 0, "Key": "b", "Flags": 0, "Value": None, "CreateIndex": 6, "ModifyIndex": 6},
    ]
    cli("kv", "import", json.dumps(answer))
    assert [(row["key"], row["value"], row["flags"]) for row in json.loads(cli("kv", "list", "-o", "json"))] == [
        ("a", "1", 7),
        ("b", "", 0),
    ]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('[{"key": "url", "vlaue": "aHR0cA=="}]', "unknown field `vlaue`"),
        ('[{"key": "new", "value": "MQ=="}, {"key": "url"}]', "missing required field `value`"),
        ('[{"Key": "url", "Valeu": "aHR0cA=="}]', "unknown field `Valeu`"),
        ('[{"key": "url", "value": "MQ=="}, // later\n]', "JSON does not allow comments"),
        (" \n", "is empty"),
    ],
)
def test_malformed_entry_empties_no_key(cli: Cli, text: str, message: str) -> None:
    cli("kv", "put", "url", "http://db")
    assert message in cli("kv", "import", "-", stdin=text.encode(), status=1)
    assert cli("kv", "list", "--keys").split() == ["KEY", "url"]
    assert cli("kv", "get", "url") == "http://db"


def test_values_above_consuls_size_limit_are_restored(cli: Cli, server: SmallCluster, tmp_path: Path) -> None:
    file, large = str(tmp_path / "a.snap"), b"v" * 700_000
    for command in (RaiseFeatureLevel(TERM, 5), SetHistory()):
        server.seed(command)
    for key in ("a/large", "a/small"):
        server.seed(KvChange(Put(key, large if key == "a/large" else b"1")))
    cli("backup", "save", file)
    exported = cli("kv", "export", "a/")
    cli("kv", "delete", "a/", "--recurse")
    server.seed(SetHistory(enabled=False))
    message = cli("backup", "restore", file, "--prefix", "a/", status=1)
    assert ("a/large: the cluster keeps no history" in message, "Keys written: 1" in message) == (True, True)
    server.seed(SetHistory())
    cli("backup", "restore", file, "--prefix", "a/")
    assert cli("kv", "get", "a/large") == large.decode()
    cli("kv", "import", "-", "--prefix", "b/", stdin=exported.encode())
    assert cli("kv", "get", "b/a/large") == large.decode()


def test_export_spans_several_responses(cli: Cli, server: SmallCluster) -> None:
    for number in range(20):
        server.seed(KvPut(f"k{number:02}", bytes(400_000)))
    pairs = json.loads(cli("kv", "export"))
    assert [pair["key"] for pair in pairs] == [f"k{number:02}" for number in range(20)]
    assert {len(pair["value"]) for pair in pairs} == {533_336}


def test_rejected_timeline_does_not_prevent_a_restore() -> None:
    ask, archive = Mock(side_effect=InvalidError("a row of the timeline can't be read")), Mock()
    archive.timeline_commands.return_value = [BringPast(1), BringPast(2)]
    _import_timeline(ask, archive)
    ask.assert_called_once_with(request_types.write(BringPast(1)))


def test_save_keeps_a_backup_that_took_its_name_meanwhile(
    cli: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    taken: list[Path] = []

    def taken_after_the_check(path: Path) -> bool:
        existed = path.exists()
        if path.suffix == ".snap" and not taken:
            taken.append(path)
            path.write_bytes(b"another cluster's backup")
        return existed

    monkeypatch.setattr("coordd_cli.backups.files.exists", taken_after_the_check)
    cli("backup", "save", "--keep", "5", str(tmp_path))
    assert taken[0].read_bytes() == b"another cluster's backup"
    assert [path.suffix for path in tmp_path.iterdir()] == [".snap", ".snap"]
