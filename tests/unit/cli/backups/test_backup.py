"""`coordctl backup`, the same as `snapshot`, and `kv export` and `import`."""

import json
import os
import re
import stat
import subprocess
import sys
from datetime import UTC, datetime, tzinfo
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from coordd.backups.archive_file import ArchivedKey
from coordd.backups.with_groups import _import_timeline
from coordd.client import elections, request_types, semaphores
from coordd.errors import ConflictError, InvalidError
from coordd.messages.archive import SaveRequest
from coordd.messages.client import Error
from coordd.messages.command import BringPast, CreateSession, DestroySession, KvDelete, KvPut, RaiseFeatureLevel
from coordd.messages.keyspace import KvChange, Put, SetHistory
from coordd.messages.query import KvList, KvPairs
from coordd_cli.settings import resolve
from tests.unit.cli.small_cluster import TERM, SmallCluster, coordctl

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning:click", "ignore:'click:DeprecationWarning")
"""typer uses names that click will drop; its versions are bounded for that."""

Environment = dict[str, str]


class _Runner:
    def __init__(self, server: SmallCluster, environment: Environment) -> None:
        self._server, self._environment = server, environment

    def __call__(self, *arguments: str, status: int = 0, stdin: bytes = b"") -> str:
        done = coordctl(*self._server.option, *arguments, environment=self._environment, stdin=stdin)
        assert done.returncode == status, done.stderr
        return done.stdout + done.stderr


def test_a_backup_is_saved_checked_looked_into_and_restored(
    server: SmallCluster, environment: Environment, tmp_path: Path
) -> None:
    run, file = _Runner(server, environment), str(tmp_path / "a.snap")
    run("kv", "put", "a", "1")
    saved = json.loads(run("backup", "save", file, "--output", "json"))
    assert stat.S_IMODE(Path(file).stat().st_mode) == 0o600
    assert list(tmp_path.glob(".a.snap*")) == []
    assert saved["rows"] == {"kv": 1}
    assert json.loads(run("snapshot", "inspect", file, "--output", "json")) == saved
    assert "rows of kv" in run("backup", "check", file)
    assert run("backup", "show", file, "a") == run("backup", "show", file, "kv", "a") == "1"
    run("backup", "show", file, "service", "a", status=2)
    run("backup", "restore", str(Path(file).parent), status=2)
    run("backup", "save", str(Path(file).parent), status=2)
    of_consul = Path(__file__).parents[3] / "compat/consul_fixtures/state.snap"
    assert "coordctl import consul --from" in run("backup", "restore", str(of_consul), status=1)
    run("backup", "show", file, "b", status=3)
    run("kv", "put", "a", "2")
    run("snapshot", "restore", file)
    assert run("kv", "get", "a") == "1"


def test_one_prefix_comes_back_and_the_rest_stays(
    server: SmallCluster, environment: Environment, tmp_path: Path
) -> None:
    run, file = _Runner(server, environment), str(tmp_path / "a.snap")
    for key, flags in (("config/a", 1), ("config/b", (1 << 64) - 1), ("config/same", 3), ("other", 4)):
        server.seed(KvPut(key, b"old", flags))
    run("backup", "save", file)
    for change in (KvPut("config/a", b"\xff", 1), KvDelete("config/b"), KvPut("config/new", b""), KvPut("other", b"2")):
        server.seed(change)
    before = run("kv", "list", "-o", "json")
    restore = ("backup", "restore", file, "--prefix")
    rows = json.loads(run(*restore, "config/", "--dry-run", "-o", "json"))
    assert [(one["key"], one["change"], one["now"], one["then"]) for one in rows] == [
        ("config/a", "changed", None, "old"),
        ("config/b", "deleted", None, "old"),
        ("config/new", "new", "", None),
    ]
    assert r"changed  \xff  old" in run(*restore, "config/", "--dry-run")
    assert run("kv", "list", "-o", "json") == before
    told = run(*restore, "config/")
    assert ": 2\n" in told
    assert "config/new" in told
    keys = {one["key"]: (one["value"], one["flags"]) for one in json.loads(run("kv", "list", "-o", "json"))}
    assert keys == {
        "config/a": ("old", 1),
        "config/b": ("old", (1 << 64) - 1),
        "config/new": ("", 0),
        "config/same": ("old", 3),
        "other": ("2", 0),
    }
    assert "nothing to restore" in run(*restore, "config/")
    assert "no key began with 'none/'" in run(*restore, "none/", status=3)
    run("backup", "restore", file, "--dry-run", status=2)


def test_concurrent_change_is_not_overwritten(server: SmallCluster, environment: Environment) -> None:
    from coordd_cli.backups.prefix import compare, put_back
    from coordd_cli.connect import Link

    settings = {"COORD_SERVERS": server.option[1], "COORD_TIMEOUT_S": "60"}
    link = Link(resolve({}, settings, Path("/none"), Path("/none")))
    try:
        for key in ("a", "b"):
            server.seed(KvPut(key, b"now"))
        changes = compare(link, "", [ArchivedKey(key, 0, b"then") for key in ("a", "b", "c")])
        server.seed(KvPut("a", b"newer"))
        server.seed(KvPut("c", b"newer"))
        with pytest.raises(ConflictError, match="a, c: modified concurrently"):
            put_back(link, changes)
        assert {one.key: one.value for one in link.read(KvList(""), KvPairs).pairs} == {
            "a": b"newer",
            "b": b"then",
            "c": b"newer",
        }
    finally:
        link.close()


@pytest.mark.parametrize(("now", "meant"), [("14:06", "2026-03-02T14:05"), ("14:04", "2026-03-01T14:05")])
def test_a_time_of_day_is_the_last_one(now: str, meant: str, monkeypatch: pytest.MonkeyPatch) -> None:
    from coordd_cli.commands import backups

    class Clock(datetime):
        @classmethod
        def now(cls, tz: tzinfo | None = None) -> "Clock":
            return cls.fromisoformat(f"2026-03-02T{now}").replace(tzinfo=tz)

    monkeypatch.setattr(backups, "datetime", Clock)
    for zone in ("", "Z"):
        expected = datetime.fromisoformat(meant + zone).astimezone(UTC)
        assert backups._moment(f"14:05{zone}").time == int(expected.timestamp()) * 10**9


def test_a_damaged_backup_is_refused_and_a_save_that_fails_leaves_the_last_one(
    server: SmallCluster, environment: Environment, tmp_path: Path
) -> None:
    run, file = _Runner(server, environment), tmp_path / "a.snap"
    run("kv", "put", "a", "1")
    run("backup", "save", str(file))
    whole = file.read_bytes()
    damaged = bytearray(whole)
    damaged[len(damaged) // 2] ^= 1
    (tmp_path / "b.snap").write_bytes(damaged)
    for name in ("check", "restore"):
        assert "snapshot" in run("backup", name, str(tmp_path / "b.snap"), status=1)
    server.errors[SaveRequest] = Error("denied", "acl:write is needed")
    run("backup", "save", str(file), status=4)
    assert file.read_bytes() == whole
    assert "can't be read" in run("backup", "check", str(tmp_path / "none"), status=1)
    assert "can't be written" in run("backup", "save", str(tmp_path / "no" / "folder"), status=1)


def test_as_many_backups_are_kept_as_asked_for(server: SmallCluster, environment: Environment, tmp_path: Path) -> None:
    run = _Runner(server, environment)
    names = ["other.snap", "state-20200101T000000Z.snap", "state-20210101T000000Z.snap", "state-notes.snap"]
    for name in names:
        (tmp_path / name).touch()
    run("kv", "put", "a", "1")
    saved = json.loads(run("backup", "save", "--keep", "2", str(tmp_path), "--output", "json"))
    assert re.fullmatch(rf"state-\d{{8}}T\d{{6}}Z-{saved['index']}\.snap", Path(saved["file"]).name)
    left = [names[0], names[2], Path(saved["file"]).name, names[3]]
    assert sorted(one.name for one in tmp_path.iterdir()) == left
    run("backup", "check", saved["file"])
    server.errors[SaveRequest] = Error("denied", "acl:write is needed")
    run("backup", "save", "--keep", "1", str(tmp_path), status=4)
    assert sorted(one.name for one in tmp_path.iterdir()) == left


def test_a_full_disk_costs_no_backup(server: SmallCluster, environment: Environment, tmp_path: Path) -> None:
    run = _Runner(server, environment)
    run("kv", "put", "a", "1")
    run("backup", "save", "--keep", "1", str(tmp_path))
    kept = list(tmp_path.iterdir())
    server.seed(KvPut("large", bytes(200_000)))
    save = [sys.executable, "-m", "coordd_cli.main", *server.option, "backup", "save", "--keep", "1", str(tmp_path)]
    done = subprocess.run(
        ["prlimit", "--fsize=100000", *save], env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 1
    assert "can't be written: File too large" in done.stderr
    assert list(tmp_path.iterdir()) == kept
    run("backup", "check", str(kept[0]))


def test_what_a_killed_save_left_goes_after_a_day(
    server: SmallCluster, environment: Environment, tmp_path: Path
) -> None:
    old, new = tmp_path / ".state.old", tmp_path / ".state.new"
    for one in (old, new):
        one.touch()
    os.utime(old, (0, 0))
    server.seed(KvPut("a", b"1"))
    _Runner(server, environment)("backup", "save", "--keep", "1", str(tmp_path))
    assert (old.exists(), new.exists()) == (False, True)


def test_keys_that_end_with_a_process_do_not_come_back(
    server: SmallCluster, environment: Environment, tmp_path: Path
) -> None:
    run, file = _Runner(server, environment), str(tmp_path / "a.snap")
    server.seed(KvPut("a/lasting", b"1"))
    server.seed(CreateSession("s", "", ttl_ms=600_000, behavior="delete", node_checks=()))
    server.seed(KvPut("a/worker", b"2", acquire="s"))
    run("backup", "save", file)
    exported = run("kv", "export", "a/")
    answered = [{"Key": "a/worker", "Value": "Mg==", "Session": "s"}, {"Key": "a/lasting", "Value": "MQ=="}]
    assert "new" not in run("backup", "restore", file, "--prefix", "a/")
    assert run("backup", "show", file, "a/worker") == "2"

    def keys_after(*arguments: str, stdin: str = "") -> list[str]:
        run("kv", "delete", "--recurse", "a/")
        run(*arguments, stdin=stdin.encode())
        return [one["key"] for one in json.loads(run("kv", "list", "a/", "-o", "json"))]

    server.seed(DestroySession("s"))
    assert keys_after("backup", "restore", file, "--prefix", "a/") == ["a/lasting"]
    assert keys_after("kv", "import", "-", stdin=exported) == ["a/lasting"]
    assert keys_after("kv", "import", "-", stdin=json.dumps(answered)) == ["a/lasting"]


def test_a_leader_is_found_under_its_own_address_and_not_under_that_of_the_one_before(
    server: SmallCluster, environment: Environment, tmp_path: Path
) -> None:
    run, file = _Runner(server, environment), str(tmp_path / "a.snap")

    def lead(session: str) -> None:
        server.seed(CreateSession(session, "", ttl_ms=600_000, lock_delay_ms=0, node_checks=()))
        for key, flags in (("a/boss/.lock", elections.FLAGS), ("a/primary", 0)):
            server.seed(KvPut(key, session.encode(), flags, acquire=session))

    lead("old")
    server.seed(KvPut("a/pool/.lock", b"old places", semaphores.FLAGS))
    run("backup", "save", file)
    exported = run("kv", "export", "a/")
    server.seed(DestroySession("old"))
    lead("new")
    server.seed(KvPut("a/pool/.lock", b"new places", semaphores.FLAGS))
    before = run("kv", "list", "-o", "json")
    assert "lease were kept: a/primary" in run("backup", "restore", file, "--prefix", "a/")
    assert run("kv", "list", "-o", "json") == before
    assert [one["key"] for one in json.loads(exported)] == ["a/primary"]
    text = json.dumps([{"key": "a/boss/.lock", "flags": elections.FLAGS, "value": "b2xk"}])
    assert "left out: a/boss/.lock" in run("kv", "import", text)
    assert "left out: a/primary" in run("kv", "import", exported)
    assert "left out: primary" in run("kv", "import", "--prefix", "a/", exported.replace("a/", ""))
    assert run("kv", "list", "-o", "json") == before


def test_keys_in_consuls_json(server: SmallCluster, environment: Environment, tmp_path: Path) -> None:
    run = _Runner(server, environment)
    server.seed(KvPut("a/1", b"\xff\0", flags=(1 << 64) - 1))
    server.seed(KvPut("a/2", b""))
    server.seed(KvPut("b", b"other"))
    text = run("kv", "export", "a/")
    pairs: list[dict[str, Any]] = json.loads(text)
    assert pairs == [{"key": "a/1", "flags": (1 << 64) - 1, "value": "/wA="}, {"key": "a/2", "flags": 0, "value": ""}]
    run("kv", "delete", "", "--recurse")
    run("kv", "import", "-", "--prefix", "new/", stdin=text.encode())
    assert [one["key"] for one in json.loads(run("kv", "export"))] == ["new/a/1", "new/a/2"]
    run("kv", "import", '[{"key": "c", "value": "MQ=="}]')
    assert run("kv", "get", "c") == "1"
    assert "not the JSON" in run("kv", "import", '{"key": "c"}', status=1)
    file = tmp_path / "keys.json"
    file.write_text(text)
    assert f"write @{file}" in run("kv", "import", str(file), status=1)
    file.write_text(text, encoding="utf-16")
    run("kv", "import", f"@{file}", "--prefix", "notepad/")
    run("kv", "import", "-", "--prefix", "marked/", stdin=text.encode("utf-8-sig"))
    assert run("kv", "get", "marked/a/2") == run("kv", "get", "notepad/a/2") == ""


def test_keys_as_http_answers_them(server: SmallCluster, environment: Environment) -> None:
    run = _Runner(server, environment)
    answer = [
        {"LockIndex": 0, "Key": "a", "Flags": 7, "Value": "MQ==", "CreateIndex": 5, "ModifyIndex": 5},
        {"LockIndex": 0, "Key": "b", "Flags": 0, "Value": None, "CreateIndex": 6, "ModifyIndex": 6},
    ]
    run("kv", "import", json.dumps(answer))
    assert [(one["key"], one["value"], one["flags"]) for one in json.loads(run("kv", "list", "-o", "json"))] == [
        ("a", "1", 7),
        ("b", "", 0),
    ]


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ('[{"key": "url", "vlaue": "aHR0cA=="}]', "unknown field `vlaue`"),
        ('[{"key": "new", "value": "MQ=="}, {"key": "url"}]', "missing required field `value`"),
        ('[{"Key": "url", "Valeu": "aHR0cA=="}]', "unknown field `Valeu`"),
        ('[{"key": "url", "value": "MQ=="}, // later\n]', "JSON does not allow comments"),
        (" \n", "is empty"),
    ],
)
def test_malformed_entry_empties_no_key(server: SmallCluster, environment: Environment, text: str, told: str) -> None:
    run = _Runner(server, environment)
    run("kv", "put", "url", "http://db")
    assert told in run("kv", "import", "-", stdin=text.encode(), status=1)
    assert run("kv", "list", "--keys").split() == ["KEY", "url"]
    assert run("kv", "get", "url") == "http://db"


def test_a_refused_key_is_named_and_the_others_are_written(server: SmallCluster, environment: Environment) -> None:
    run = _Runner(server, environment)
    pairs = [{"key": key, "value": "MQ=="} for key in ("a", "b" * 3000, "c")]
    told = run("kv", "import", json.dumps(pairs), status=1)
    assert ("b" * 3000 + ": a key has 1 to 512 bytes" in told, "Keys written: 2" in told) == (True, True)
    assert run("kv", "get", "c") == "1"


def test_values_that_only_etcds_clients_can_put_come_back(
    server: SmallCluster, environment: Environment, tmp_path: Path
) -> None:
    run, file, large = _Runner(server, environment), str(tmp_path / "a.snap"), b"v" * 700_000
    for command in (RaiseFeatureLevel(TERM, 5), SetHistory()):
        server.seed(command)
    for key in ("a/large", "a/small"):
        server.seed(KvChange(Put(key, large if key == "a/large" else b"1")))
    run("backup", "save", file)
    exported = run("kv", "export", "a/")
    run("kv", "delete", "a/", "--recurse")
    server.seed(SetHistory(enabled=False))
    told = run("backup", "restore", file, "--prefix", "a/", status=1)
    assert ("a/large: the cluster keeps no history" in told, "Keys written: 1" in told) == (True, True)
    server.seed(SetHistory())
    run("backup", "restore", file, "--prefix", "a/")
    assert run("kv", "get", "a/large") == large.decode()
    run("kv", "import", "-", "--prefix", "b/", stdin=exported.encode())
    assert run("kv", "get", "b/a/large") == large.decode()


def test_more_keys_than_one_answer_holds(server: SmallCluster, environment: Environment) -> None:
    run = _Runner(server, environment)
    for number in range(20):
        server.seed(KvPut(f"k{number:02}", bytes(400_000)))
    pairs = json.loads(run("kv", "export"))
    assert [one["key"] for one in pairs] == [f"k{number:02}" for number in range(20)]
    assert {len(one["value"]) for one in pairs} == {533_336}


def test_a_past_that_the_servers_refuse_prevents_no_restore() -> None:
    ask, archive = Mock(side_effect=InvalidError("a row of the timeline can't be read")), Mock()
    archive.timeline_commands.return_value = [BringPast(1), BringPast(2)]
    _import_timeline(ask, archive)
    ask.assert_called_once_with(request_types.write(BringPast(1)))
