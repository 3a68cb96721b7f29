"""`kv versions`, `kv history` and `kv undo` for an ordinary user: over HTTP, with a restricted token and three servers."""

import json
import re
import shlex
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from coordd.client import HttpClient, request_types
from coordd.messages import command as c
from coordd.messages import key_versions as m
from coordd.messages import keyspace as k
from coordd.messages.key_bytes import text_of
from coordd.processes.children import clean_environment
from coordd.testing import Cluster
from tests.support.state.harness import hashed
from tests.support.waiting import TIMEOUT_S
from tests.unit.cli.screen import on_screen
from tests.unit.cli.support import Cli

RULES = '{"key_prefix": {"app/": "write", "plain/": "write"}, "key": {"app/half/z": "read"}, "session_prefix": {"": "write"}}'
AUTHORS = {"bot": "deploy-bot", "odd": "<b>\u202e\x9b2J"}
_directories = count()


class Setup(NamedTuple):
    user: Cli
    operator: Cli
    root: HttpClient
    prefix: str
    """A prefix under `app/` that no other test uses."""

    def write(self, **values: bytes) -> int:
        steps = (c.Step(change=c.KvPut(self.prefix + name, value)) for name, value in values.items())
        return self.root.transact(tuple(steps)).index

    def values(self) -> dict[str, bytes]:
        return {pair.key.removeprefix(self.prefix): pair.value for pair in self.root.kv_list(self.prefix)}

    def history(self, *options: str) -> Any:
        return json.loads(self.user.stdout("kv", "history", self.prefix, "-o", "json", *options))

    def last_index(self) -> str:
        return str(self.history("--limit", "1")[0]["index"])


@pytest.fixture(scope="module")
def http() -> Iterator[str]:
    with Cluster(3) as cluster, cluster.agent() as agent, cluster.client(token="root", timeout=TIMEOUT_S) as root:
        with cluster.client(timeout=TIMEOUT_S) as anonymous:
            anonymous.write(c.AclBootstrap("root", hashed("root")))
        root.write(c.AclPutPolicy("app", RULES))
        for name, description in AUTHORS.items():
            root.write(c.AclPutToken(name, hashed(name), ("app",), description))
        for command in (m.EnableVersions("app/"), m.EnableVersions("hidden/"), k.SetHistory()):
            root.write(command)
        yield agent.http


@pytest.fixture
def t(http: str, tmp_path: Path) -> Iterator[Setup]:
    environment = clean_environment(tmp_path, COORD_HTTP=http, COORD_TIMEOUT_S=f"{TIMEOUT_S:g}")
    user, operator = (Cli(environment | {"COORD_TOKEN": token}) for token in ("bot", "root"))
    with HttpClient(http, token="root", timeout=TIMEOUT_S) as root:
        yield Setup(user, operator, root, f"app/{next(_directories)}/")


def test_sync_is_attributed_shown_and_undone(t: Setup, tmp_path: Path) -> None:
    t.write(db=b"db-1")
    t.root.kv_put(t.prefix + "old", b"\xff", flags=7)
    (source := tmp_path / "app.json").write_text('{"db": "db-2", "new": "1"}')
    t.user("kv", "sync", str(source), t.prefix, "--apply", "--prune")
    heading, newest, oldest = t.user("kv", "history", t.prefix + "db").splitlines()
    assert heading.split() == ["INDEX", "TIME", "BY", "CHANGE"]
    assert re.fullmatch(r"\d+ +20\S+ +deploy-bot +put db-2, with 2 other keys", newest)
    assert oldest.endswith("put db-1")
    assert f'~ {t.prefix}db: "db-1" -> "db-2"' in t.user("kv", "history", t.prefix, "--diff")
    undo = "kv", "undo", "--index", newest.split()[0]
    assert "1 to create, 1 to update, 1 to delete" in t.user(*undo, "--dry-run")
    assert t.values() == {"db": b"db-2", "new": b"1"}
    assert f'~ {t.prefix}db: "db-2" -> "db-1"' in t.user(*undo)
    assert t.values() == {"db": b"db-1", "old": b"\xff"}
    (restored,) = t.root.kv_history(t.prefix + "old", limit=1)
    assert (restored.author, restored.flags, restored.others) == ("deploy-bot", 7, 2)
    assert "no changes, 3 unchanged" in t.user(*undo)


def run_printed_undo(t: Setup, output: str) -> None:
    for arguments in re.findall(r"coordctl (kv undo [^;\n]+)", output):
        t.user(*shlex.split(arguments))


def test_changes_are_undone_newest_first(t: Setup) -> None:
    t.write(a=b"1", b=b"1")
    indexes = [t.write(a=b"2", new=b"2"), t.write(a=b"3", new=b"3")]
    indexes += [t.root.write(c.KvDeleteTree(t.prefix)).index, t.write(b=b"default")]
    refusal = t.user("kv", "undo", "--index", str(indexes[2]), status=1)
    for index in reversed(indexes):
        t.user("kv", "undo", "--index", str(index))
    assert t.values() == {"a": b"1", "b": b"1"}
    assert f"undo the later changes first: coordctl kv history {t.prefix}b" in refusal
    t.root.kv_put(t.prefix + "a", b"2", flags=1)
    assert "changed since" in t.user("kv", "undo", "--index", str(indexes[0]), status=1)


@pytest.mark.parametrize(("prefix", "status"), [("app/the whole/", 0), ("app/half/", 4)])
def test_sync_prints_the_commands_that_undo_it(t: Setup, tmp_path: Path, prefix: str, status: int) -> None:
    t = t._replace(prefix=prefix)
    for name in "0123":  # too large for one transaction of the undo
        t.write(**{name: bytes(400_000)})
    before = t.values()
    (source := tmp_path / "big.json").write_text(json.dumps(dict.fromkeys([*range(299), "z"], "bad")))
    done = t.user.run("kv", "sync", str(source), prefix, "--apply", "--non-atomic")
    assert (done.returncode, len(t.values()), "undo" in done.stdout) == (status, 256 if status else 300, False)
    run_printed_undo(t, done.stderr)
    assert len(t.values()) == 4
    assert t.values() == before


def test_short_or_lowered_max_age_warns_and_can_be_cancelled(t: Setup) -> None:
    on = "kv", "versions", "on", t.prefix, "--max-age"
    assert t.operator.run(*on, "30d").stderr == ""
    t.write(a=b"1")
    assert "more than 7 days ago" in t.operator(*on, "7d")
    cancelled = on_screen(t.operator.environment, *on, "30", cancel=True)
    assert (cancelled.status, "30 seconds" in cancelled.written) == (130, True)
    assert re.search(rf"{t.prefix} +yes +20 +7d", t.operator("kv", "versions", "list"))
    assert on_screen(t.operator.environment, *on, "30m", "--yes", cancel=True).status == 0
    done = t.operator.run(*on, "30")
    assert done.stdout == f"versions are on for {t.prefix}\n"
    assert re.match(r"warning: .* 30 seconds", done.stderr)


def test_undo_takes_a_leading_slash_literally(t: Setup) -> None:
    t.write(a=b"1", b=b"1")
    t.root.write(c.KvPut(f"/{t.prefix}a", b"literal"))
    assert "is a different key" in t.operator("kv", "undo", f"/{t.prefix}a", status=3)
    t.operator("kv", "history", f"/{t.prefix}", status=3)
    t.operator("kv", "versions", "on", f"/{t.prefix}")
    t.operator("kv", "undo", f"/{t.prefix}b", status=2)
    t.operator("kv", "undo", f"{t.prefix}b")
    assert t.values() == {"a": b"1"}


def test_empty_history_names_the_likely_cause(t: Setup) -> None:
    t.write(a=b"1")
    assert f"coordctl kv history {t.prefix}\n" in t.user("kv", "history", t.prefix[:-1], status=3)
    assert "versions on" not in t.user("kv", "history", "hidden/", status=4)
    anonymous = Cli({name: value for name, value in t.user.environment.items() if name != "COORD_TOKEN"})
    for prefix in ("", t.prefix):
        assert "token: none given" in anonymous("kv", "history", prefix, status=4)


def test_group_for_versioned_keys_is_refused_before_it_is_added(t: Setup) -> None:
    assert "nothing was changed" in t.operator("group", "add", "extra", "--prefix", t.prefix, status=1)
    assert "extra" not in t.operator("group", "list")


def test_undo_of_a_key_leaves_the_rest_of_its_change(t: Setup) -> None:
    t.write(a=b"1", b=b"1")
    t.write(a=b"2", b=b"2")
    assert "for a prefix, add --index" in t.user("kv", "undo", t.prefix, status=3)
    assert "other keys in the same change: 1" in t.user("kv", "undo", t.prefix + "a")
    assert t.values() == {"a": b"1", "b": b"2"}


def test_undo_refuses_if_a_key_has_changed_or_a_version_is_gone(t: Setup) -> None:
    t.operator("kv", "versions", "on", t.prefix, "--keep", "2")
    t.write(a=b"1", b=b"1")
    undo = "kv", "undo", "--index", str(t.write(a=b"2", b=b"2"))
    t.write(b=b"3")
    assert re.search(rf"changed since index \d+: {t.prefix}b", t.user(*undo, status=1))
    t.write(b=b"4")
    assert "are gone" in t.user(*undo, status=1)
    assert t.values() == {"a": b"2", "b": b"4"}


@pytest.mark.extended
def test_5000_deleted_keys_need_non_atomic_and_the_undo_resumes(t: Setup) -> None:
    for start in range(0, 5000, 250):
        t.write(**{f"{number * 7919 % 5000}": b"%d" % number for number in range(start, start + 250)})
    before = t.values()
    index = json.loads(t.user.stdout("kv", "delete", "--recurse", t.prefix, "-o", "json"))["index"]
    assert "delete, with 4999 other keys" in t.user("kv", "history", t.prefix + "7")
    undo = "kv", "undo", "--index", str(index)
    assert "--non-atomic applies them in 20" in t.user(*undo, status=1)
    assert t.values() == {}
    t.write(**dict(sorted(before.items())[:256]))  # as an interrupted undo leaves it
    assert "4744 created, 0 updated, 0 deleted, 256 unchanged" in t.user(*undo, "--non-atomic")
    assert t.values() == before
    assert len(t.root.kv_history(t.prefix, recurse=True, limit=2500)) == 2500


def test_key_that_one_deletion_met_twice_gets_its_last_value(t: Setup) -> None:
    for part in "ab":
        t.write(**{f"{part}{number}": b"1" for number in range(150)})
    expected = t.values() | {"a0": b"2"}
    index = t.root.write(c.KvDeleteTree(t.prefix, in_parts=True, until=1 << 40)).index
    t.write(a0=b"2")
    t.root.kv_delete_prefix(t.prefix)
    t.user("kv", "undo", "--index", str(index), "--non-atomic")
    assert t.values() == expected


def test_hidden_keys_are_not_shown_counted_or_undone(t: Setup) -> None:
    t.root.transact(tuple(c.Step(change=c.KvPut(key, b"1")) for key in (t.prefix + "a", "hidden/a")))
    assert [row["others"] for row in t.history()] == [0]
    assert "hidden" not in t.user("kv", "history")
    t.user("kv", "history", "hidden/a", status=4)
    assert "may not read" in t.user("kv", "history", "hidden/", status=4)
    assert "and that the token may read" in t.user("kv", "undo", "--index", t.last_index())
    assert (t.values(), t.root.kv_keys("hidden/")) == ({}, ("hidden/a",))


def test_large_value_under_a_binary_key_comes_back(t: Setup) -> None:
    name, value = text_of(b"\xff\xfe"), bytes(1_500_000)
    t.root.ask(request_types.write(k.KvChange(k.Put(t.prefix + name, value))))
    t.write(small=b"1")
    t.root.kv_delete_prefix(t.prefix)
    t.user("kv", "undo", "--index", t.last_index(), "--non-atomic")
    assert t.values() == {name: value, "small": b"1"}


def test_ephemeral_key_comes_back_only_by_name(t: Setup) -> None:
    t.root.write(c.CreateSession("session", "", ttl_ms=3_600_000, behavior="delete", node_checks=()))
    t.root.kv_put(key := t.prefix + "worker", b"1", acquire="session")
    assert "held by a session" in t.user("kv", "undo", key, status=1)
    t.write(a=b"1")
    t.root.kv_delete_prefix(t.prefix)
    assert f"are left out: {key}" in t.user("kv", "undo", "--index", t.last_index())
    assert t.values() == {"a": b"1"}
    assert "does not expire" in t.user("kv", "undo", key)
    assert t.values() == {"a": b"1", "worker": b"1"}


def test_keys_values_and_authors_stay_text(t: Setup) -> None:
    key, odd = t.prefix + "\x1b]0;x\x07{by}", Cli(t.user.environment | {"COORD_TOKEN": "odd"})
    for value in ("\x1b[2J", "a\n\x1b[1A\rb\n"):
        odd("kv", "put", key, value)
    outputs = [t.user("kv", "history", t.prefix, *options) for options in ((), ("--diff",), ("-o", "json"))]
    assert all("<b>\\u202e" in output for output in outputs)
    assert "".join([*outputs, t.user("kv", "undo", key)]).replace("\n", "").isprintable()


def test_history_names_the_command_that_enables_versions(t: Setup) -> None:
    t.user("kv", "put", "plain/db", "1")
    for verb in ("history", "undo"):
        assert t.user("kv", verb, "plain/db", status=3).endswith(": coordctl kv versions on plain/\n")
    t.user("kv", "versions", "on", "plain/", status=4)
    t.operator("kv", "versions", "on", "plain/", "--max-age", "7d")
    assert "nothing has changed since" in t.user("kv", "history", "plain/db", status=3)
    t.user("kv", "delete", "plain/db")
    assert re.search(r"\(unknown\) +had the value 1", t.operator("kv", "history", "/plain/db"))
    t.operator("kv", "versions", "off", "plain/")
    assert re.search(r"plain/ +no +20 +7d +2 ", t.user("kv", "versions", "list"))
    assert "later changes are missing" in t.user("kv", "history", "plain/db")
    t.user("kv", "undo", "", "--index", "5", status=2)


def test_purge_needs_an_operator_and_says_what_remains(t: Setup) -> None:
    t.write(a=b"secret")
    t.write(a=b"harmless")
    purge = "kv", "versions", "purge", t.prefix + "a"
    t.user(*purge, status=4)
    assert "is a different key" in t.operator("kv", "versions", "purge", f"/{t.prefix}a", status=3)
    assert "nothing was purged" in t.operator("kv", "versions", "purge", t.prefix, status=3)
    assert re.search(r"purged: 2\n.*Raft log, backups.*\n.*mirror", t.operator(*purge))
    assert "purge" in t.user("kv", "history", t.prefix + "a", status=3)
    assert (t.root.kv_history(t.prefix + "a"), t.values()) == ((), {"a": b"harmless"})


def test_restore_of_a_prefix_can_be_undone_but_not_a_full_one(tmp_path: Path) -> None:
    with Cluster(1) as cluster, cluster.agent() as agent, HttpClient(agent.http, timeout=TIMEOUT_S) as client:
        cli = Cli(clean_environment(tmp_path, COORD_HTTP=agent.http, COORD_TIMEOUT_S=f"{TIMEOUT_S:g}"))
        t, file = Setup(cli, cli, client, "app/"), str(tmp_path / "backup")
        cli("kv", "versions", "on", "app/")
        t.write(a=b"1", b=b"1")
        cli("backup", "save", file)
        t.write(a=b"2", b=b"2")
        cli("backup", "restore", file, "--prefix", "app/")
        cli("kv", "undo", "--index", t.last_index())
        assert t.values() == {"a": b"2", "b": b"2"}
        for prefix in ("later/", "app/covered/"):
            cli("kv", "versions", "on", prefix)
        assert re.findall(r"versions on (.*)", cli("backup", "restore", file)) == [
            "later/ --keep 20 --max-age 90d --max-mib 256"
        ]
        cli("kv", "history", "app/never", status=3)
        assert [(row["action"], row["value"]) for row in t.history()] == [("restore", None), *[("put", "1")] * 2]
        assert "undo stops at the restore" in cli("kv", "undo", "app/a", status=1)
