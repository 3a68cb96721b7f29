"""Tests of `coordctl kv copy` and `kv move`: options, conflicts, permissions, concurrent writers and the undo."""

import json
import random
import shlex
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from unittest import mock

import pytest

from coordd.access.sealing import hash_of
from coordd.client.recipes import elections
from coordd.errors import AgentUnreachableError
from coordd.messages.acl import AclSetPolicy, AclSetToken, Grants
from coordd.messages.client import Write
from coordd.messages.codec import MAX_VALUE_BYTES
from coordd.messages.command import AclBootstrap, CreateSession, KvDelete, KvPut, Register
from coordd.messages.key_versions import EnableVersions
from coordd.messages.keyspace import KvChange, Put, SetHistory
from coordd_cli.core.connect import Link
from coordd_cli.keys.sync import cluster, plan
from tests.support.seeds import SEED, seeds
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli

pytestmark = pytest.mark.processes

Contents = dict[str, tuple[str, int]]
NAMES = ("", "x", "y", "x/y", "é", "a b", "-n", "'$(x)", ".done")


def put(server: SmallCluster, *keys: str, value: bytes = b"1") -> None:
    for key in keys:
        server.seed(KvPut(key, value))


def contents(cli: Cli, prefix: str = "") -> Contents:
    return {row["key"]: (row["value"], row["flags"]) for row in json.loads(cli.stdout("kv", "export", prefix))}


def applied(cli: Cli, *arguments: str) -> Any:
    return json.loads(cli.stdout("kv", arguments[0], "--apply", "-o", "json", *arguments[1:]))


def run_printed(cli: Cli, line: str) -> None:
    cli(*shlex.split(line)[1:])


@contextmanager
def before_each_commit(action: Callable[[], object]) -> Iterator[None]:
    commit = cluster.commit

    def delayed(link: Link, changes: Sequence[plan.SyncChange]) -> int:
        action()
        return commit(link, changes)

    with mock.patch.object(cluster, "commit", delayed):
        yield


def test_copy_is_previewed_then_applied(cli: Cli, server: SmallCluster) -> None:
    put(server, "a/same", "b/same", "b/flags", "b/old", "ab")
    server.seed(KvPut("a/flags", b"1", 7))
    server.seed(KvPut("a/raw", b"\xff\0"))
    copy = ("kv", "copy", "a/", "b/")
    assert "b/flags; use --overwrite" in cli(*copy, "--apply", status=1)
    assert cli(*copy, "--overwrite", "--prune", status=8).splitlines()[:5] == [
        '~ b/flags: "1" -> "1"',
        "    flags: 0 -> 7",
        "+ b/raw: (2 bytes)",
        '- b/old: "1"',
        "1 to create, 1 to update, 1 to delete, 1 unchanged",
    ]
    assert "save the output of: coordctl kv export b/" in cli(*copy, "--overwrite", status=8)
    assert not any(isinstance(body, Write) for body in server.seen)
    output = cli(*copy, "--overwrite", "--apply")
    assert "(no --prune): b/old" in output
    assert "there is no exact undo" in output
    cli(*copy, "--prune", "--apply")
    assert list(contents(cli, "a/").values()) == list(contents(cli, "b/").values())
    assert cli(*copy) == cli(*copy, "--apply") == "no changes, 3 unchanged\n"


def test_move_of_one_key_leaves_longer_names(cli: Cli, server: SmallCluster) -> None:
    put(server, "-a", "-ab", "-a/c")
    before = contents(cli)
    undo = shlex.join(["coordctl", "kv", "move", "--apply", "=".join(cli.options), "--", "-a/b", "-a"])
    assert applied(cli, "move", "--", "-a", "-a/b") == {
        "source": "-a",
        "destination": "-a/b",
        "applied": True,
        "changes": [
            {"key": "-a/b", "action": "create", "old": None, "new": "1", "flags": 0},
            {"key": "-a", "action": "delete", "old": "1", "new": None, "flags": None},
        ],
        "unchanged": 0,
        "kept": [],
        "skipped": [],
        "transactions": 1,
        "undo": undo,
    }
    assert "there is no key '-a'" in cli("kv", "move", "--", "-a", "b", status=3)
    run_printed(cli, undo)
    assert contents(cli) == before


def test_printed_commands_reach_the_same_cluster(cli: Cli, server: SmallCluster) -> None:
    put(server, "a/x")
    before, elsewhere = contents(cli), Cli(cli.environment)
    assert "--server=" in cli("kv", "copy", "a/", "b/", status=8)
    server.seed(EnableVersions(""))
    run_printed(elsewhere, applied(cli, "move", "a/", "b/")["undo"])
    assert contents(cli) == before


def test_invalid_names_change_nothing(cli: Cli, server: SmallCluster) -> None:
    put(server, "a/x")
    for source, dest in [("", "b"), ("a/", "/"), ("a/", "b"), ("a/x", "b/"), ("a/x", "a/x"), ("a/", "a/b/")]:
        cli("kv", "move", source, dest, "--apply", status=2)
    for source, dest in [("a/b/", "a/"), ("/a/", "a/"), ("a/", "/a/b/"), ("a/", "b" * 2047 + "/"), ("a/", "\udcff/")]:
        cli("kv", "move", source, dest, "--apply", status=2)
    cli("kv", "copy", "a/x", "b", "--prune", "--apply", status=2)
    cli("kv", "move", "a/", "b/", "--prune", "--apply", status=2)
    cli("kv", "copy", "none/", "a/", "--prune", "--apply", status=3)
    assert not any(isinstance(body, Write) for body in server.seen)


def test_reverse_move_keeps_a_slash(cli: Cli, server: SmallCluster) -> None:
    put(server, "/a/x")
    undo = applied(cli, "move", "/a/", "b/")["undo"]
    assert list(contents(cli)) == ["b/x"]
    run_printed(cli, undo)
    assert list(contents(cli)) == ["/a/x"]


def test_held_keys_are_skipped_or_refused(cli: Cli, server: SmallCluster) -> None:
    server.seed(Register("n1", "10.0.0.1"))
    server.seed(CreateSession("s", "n1", node_checks=()))
    put(server, "a/x", "b/held", "b/old", "c/held")
    server.seed(KvPut("a/held", b"1", acquire="s"))
    server.seed(KvPut("b/leader", b"1", elections.FLAGS))
    for arguments in ("move a/ d/", "copy a/held d", "move c/ a/", "copy a/x b/leader"):
        assert "session, lease or lock" in cli("kv", *arguments.split(), "--overwrite", "--apply", status=1)
    result = applied(cli, "copy", "a/", "b/", "--prune")
    assert (result["skipped"], result["kept"]) == (["a/held"], ["b/held", "b/leader"])
    assert [change["key"] for change in result["changes"]] == ["b/x", "b/old"]


def test_large_value_is_no_source_and_has_no_undo(cli: Cli, server: SmallCluster) -> None:
    server.seed(EnableVersions(""))
    server.seed(SetHistory(True))
    server.seed(KvChange(Put("a/x", bytes(MAX_VALUE_BYTES + 1))))
    put(server, "b/x")
    assert "above 512 KiB: a/x" in cli("kv", "move", "a/", "c/", "--apply", "--non-atomic", status=1)
    assert "no exact undo" in cli("kv", "copy", "b/", "a/", "--overwrite", status=8)


def test_unknown_outcome_advises_a_preview(cli: Cli, server: SmallCluster) -> None:
    put(server, "a/x")
    commit = cluster.commit

    def lose_reply(link: Link, changes: Sequence[plan.SyncChange]) -> int:
        commit(link, changes)
        raise AgentUnreachableError("disconnected")

    with mock.patch.object(cluster, "commit", lose_reply):
        assert "repeat the command without --apply" in cli.run("kv", "move", "a/", "b/", "--apply").stderr
    cli("kv", "move", "a/", "b/", status=3)


def test_interrupted_move_resumes_and_is_reversed(cli: Cli, server: SmallCluster) -> None:
    keys = json.dumps([{"key": f"a/{number}", "value": "MQ=="} for number in range(129)])
    cli("kv", "import", keys)
    before, move = contents(cli), ("kv", "move", "a/", "b/", "--apply")
    assert "258 changes exceed one transaction" in cli(*move, status=1)
    run_printed(cli, applied(cli, "move", "a/", "b/", "--non-atomic")["undo"])
    assert contents(cli) == before
    with before_each_commit(mock.Mock(side_effect=[None, AgentUnreachableError("refused")])):
        assert "256 of 258 changes were applied" in cli.run(*move, "--non-atomic").stderr
    assert (len(contents(cli, "a/")), len(contents(cli, "b/"))) == (1, 128)
    assert applied(cli, "move", "a/", "b/", "--non-atomic")["undo"] is None
    assert (len(contents(cli, "a/")), len(contents(cli, "b/"))) == (0, 129)


def test_largest_values_are_moved(cli: Cli, server: SmallCluster) -> None:
    put(server, "a/1", "a/2", "a/3", value=bytes(MAX_VALUE_BYTES))
    assert "3 created, 0 updated, 3 deleted" in cli("kv", "move", "a/", "b/", "--apply", "--non-atomic")


def test_keys_created_during_a_move_stay(cli: Cli, server: SmallCluster) -> None:
    put(server, "a/x")
    with before_each_commit(lambda: put(server, "a/new", "b/other")):
        output = cli("kv", "move", "a/", "b/", "--apply")
    assert "written during the move stay: a/new" in output
    assert "there is no exact undo" in output  # the reverse move would take b/other too
    assert list(contents(cli)) == ["a/new", "b/other", "b/x"]


def test_restricted_token_is_denied_or_gets_an_exact_result(cli: Cli, server: SmallCluster) -> None:
    put(server, "a/x", "part/x", "part/secret", "readonly/x")
    prefixes = {"a/": "write", "b/": "write", "part/": "write", "readonly/": "read"}
    rules = {"key_prefix": prefixes, "key": {"part/secret": "deny"}}
    server.seed(EnableVersions(""))
    server.seed(AclBootstrap("root", hash_of("root")))
    server.seed(AclSetPolicy("p", "p", json.dumps(rules)))
    server.seed(AclSetToken("t", hash_of("team"), "", grants=Grants(("p",))))
    root, team = (Cli({**cli.environment, "COORD_TOKEN": secret}, cli.options) for secret in ("root", "team"))
    before = contents(root)
    assert team("kv", "get", "part/x") == "1"
    for arguments in ("copy part/ b/", "copy a/ part/ --prune", "move readonly/ b/", "move a/ c/", "copy c/ b/"):
        assert "secret" not in team("kv", *arguments.split(), "--apply", status=4)
    team("kv", "move", "a/x", "part/secret", "--apply", "--overwrite", status=4)
    assert contents(root) == before
    for arguments in ("move a/ b/", "copy readonly/ b/", "move a/ part/"):
        run_printed(team, applied(team, *arguments.split())["undo"])
        assert contents(root) == before


def fill(rng: random.Random, server: SmallCluster, prefix: str, count: int) -> None:
    for name in rng.sample(NAMES, count):
        server.seed(KvPut(prefix + name, rng.choice([b"", b"1", b"\xff"]), rng.choice([0, 0, 2**64 - 1])))


@seeds(25)
def test_printed_undo_restores_both_prefixes(cli: Cli, server: SmallCluster, seed: int) -> None:
    rng, undone = random.Random(f"{SEED} {seed}"), set()
    for number in range(16):
        top = f"{number}/"
        source, dest = top + "a/", top + "b/"
        fill(rng, server, source, rng.randint(1, 5))
        fill(rng, server, dest, 0 if number < 8 else rng.randint(1, 5))
        for prefix in ([], [source], [dest], [source, dest])[number % 4]:
            server.seed(EnableVersions(prefix, keep=2))
        verb, *options = ["move"] if number < 4 else rng.choice([["move"], ["copy"], ["copy", "--prune"]])
        before, arguments = contents(cli, top), (verb, source, dest, "--overwrite", *options)
        preview = cli.run("kv", *arguments)
        undo = applied(cli, *arguments)["undo"]
        assert (undo is None) == ("no exact undo" in preview.stderr or preview.returncode == 0)
        if undo:
            run_printed(cli, undo)
            assert contents(cli, top) == before
            undone.add(undo.split()[2])
    assert undone == {"undo", "move"}


@seeds(25)
def test_move_loses_no_write_and_revives_no_key(cli: Cli, server: SmallCluster, seed: int) -> None:
    """Another client writes between the read and each transaction, which has at most two keys here."""
    rng = random.Random(f"{SEED} {seed}")
    for number in range(20):
        check_concurrent_move(cli, server, rng, f"{number}/a/", f"{number}/b/")


def check_concurrent_move(cli: Cli, server: SmallCluster, rng: random.Random, source: str, dest: str) -> None:
    names = rng.sample(NAMES, 5)
    put(server, *(source + name for name in names[:4]), value=b"moved")
    put(server, *(dest + name for name in rng.sample(names, 2)), value=rng.choice([b"moved", b"replaced"]))
    written: dict[str, str | None] = {}
    deleted_in_time = set[str]()

    def write() -> None:
        if rng.random() < 0.3:
            return
        key, value = rng.choice([source, dest]) + rng.choice(names), rng.choice([None, f"new {rng.random()}"])
        if value is None and key not in exported():
            return
        if value is None and key.startswith(source) and key not in written:
            deleted_in_time.add(key.removeprefix(source))
        server.seed(KvDelete(key) if value is None else KvPut(key, value.encode()))
        written[key] = value

    def exported() -> dict[str, str]:
        pairs = links[0].client.kv_list(source.removesuffix("a/"))
        return {pair.key: pair.value.decode() for pair in pairs}

    links: list[Link] = []
    before, after, commit = dict[str, str](), dict[str, str](), cluster.commit

    def racing(link: Link, changes: Sequence[plan.SyncChange]) -> int:
        links[:] = [link]
        before.update(before or exported())
        write()
        try:
            return commit(link, changes)
        finally:
            after.clear()
            after.update(exported())

    with mock.patch.object(cluster, "commit", racing), mock.patch.object(plan, "MAX_STEPS", rng.choice([3, 4])):
        done = cli.run("kv", "move", source, dest, "--apply", "--overwrite", "--non-atomic")
    assert done.returncode in (0, 1), done.stderr
    for key, value in written.items():
        if value is not None or key in before:  # a move may follow the creation and deletion of its destination
            assert after.get(key) == value
    for name in names[:4]:
        if name in deleted_in_time and dest + name not in written:
            assert after.get(dest + name) == before.get(dest + name)
        elif written.keys().isdisjoint((source + name, dest + name)):
            unmoved = ("moved", before.get(dest + name)) if done.returncode else None
            assert (after.get(source + name), after.get(dest + name)) in ((None, "moved"), unmoved)


@pytest.mark.parametrize("change", [KvDelete("b/x"), KvPut("b/x", b"2")])
def test_source_stays_if_its_identical_destination_changes(
    cli: Cli, server: SmallCluster, change: KvDelete | KvPut
) -> None:
    put(server, "a/x", "b/x")
    with before_each_commit(lambda: server.seed(change)):
        output = cli("kv", "move", "a/", "b/", "--apply", status=1)
    assert "nothing was changed" in output
    assert "repeat the command" in output
    assert cli("kv", "get", "a/x") == "1"
