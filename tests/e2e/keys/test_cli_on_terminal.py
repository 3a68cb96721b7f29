"""Grace periods, progress and counts, as an ordinary user sees them: on a terminal, over HTTP."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordd.messages import command as c
from coordd.processes.children import clean_environment
from coordd.testing import Cluster
from tests.support.state.harness import hashed
from tests.support.waiting import TIMEOUT_S
from tests.unit.cli.screen import on_screen
from tests.unit.cli.support import Cli

RULES = {
    "app": '{"key_prefix": {"app/": "write"}}',
    "keys": '{"key_prefix": {"": "write"}}',
    "backup": '{"acl": "write"}',
}
DELETE_ALL = ("kv", "delete", "--recurse", "", "--yes")


@pytest.fixture(scope="module")
def http() -> Iterator[str]:
    with Cluster(1) as cluster, cluster.agent() as agent, cluster.client(token="root", timeout=TIMEOUT_S) as root:
        with cluster.client(timeout=TIMEOUT_S) as anonymous:
            anonymous.write(c.AclBootstrap("root", hashed("root")))
        for name, rules in RULES.items():
            root.write(c.AclPutPolicy(name, rules))
            root.write(c.AclPutToken(name, hashed(name), (name,)))
        yield agent.http


@pytest.fixture
def root(http: str, tmp_path: Path) -> Cli:
    cli = Cli(clean_environment(tmp_path, COORD_HTTP=http, COORD_TOKEN="root", COORD_TIMEOUT_S=f"{TIMEOUT_S:g}"))
    cli(*DELETE_ALL)
    cli("kv", "import", exported("app/a", "app/b", "secret"))
    return cli


def exported(*keys: str) -> str:
    return json.dumps([{"key": key, "value": "MQ=="} for key in keys])


def user(root: Cli, token: str) -> dict[str, str]:
    return {**root.environment, "COORD_TOKEN": token}


def key_count(root: Cli) -> int:
    return len(json.loads(root("kv", "export")))


def test_deleting_all_keys_needs_yes_and_does_not_wait(root: Cli) -> None:
    assert (on_screen(user(root, "keys"), *DELETE_ALL[:-1]).status, key_count(root)) == (2, 3)
    finished = on_screen(user(root, "keys"), *DELETE_ALL, cancel=True)
    assert (finished.status, finished.lines[-1], key_count(root)) == (0, "keys deleted: 3", 0)


@pytest.mark.parametrize("signal_wakes", [True, False])
def test_wait_before_a_restore_ends_at_ctrl_c(root: Cli, tmp_path: Path, signal_wakes: bool) -> None:
    root("backup", "save", file := str(tmp_path / "a.snap"))
    cancelled = on_screen(root.environment, "backup", "restore", file, cancel=True, signal_wakes=signal_wakes)
    assert (cancelled.status, "about to replace the WHOLE state" in cancelled.written) == (130, True)


def test_restricted_token_counts_only_its_own_keys(root: Cli) -> None:
    denied = on_screen(user(root, "app"), *DELETE_ALL)
    assert (denied.status, key_count(root)) == (4, 3)
    assert "keys deleted: 2" in on_screen(user(root, "app"), "kv", "delete", "--recurse", "app/").lines


def test_count_leaves_released_output_unchanged(root: Cli) -> None:
    reply = json.loads(root("kv", "delete", "--recurse", "app/", "-o", "json"))
    assert reply.pop("deleted") is True
    assert reply == {"key": "app/", "index": reply["index"], "keys": 2}
    done = root.run(*DELETE_ALL)
    assert re.fullmatch(r": deleted, index \d+\n", done.stdout)
    assert done.stderr == ""


@pytest.mark.extended
def test_count_covers_all_pages(root: Cli) -> None:
    root("kv", "import", "-", stdin=exported(*(f"long/{number:02000}" for number in range(2500))).encode())
    assert json.loads(root("kv", "delete", "--recurse", "long/", "-o", "json"))["keys"] == 2500


@pytest.mark.extended
@pytest.mark.parametrize(
    ("token", "command", "warning", "progress"),
    [
        ("backup", ("backup", "restore"), "replace the WHOLE state", "uploading the backup: "),
        ("backup", ("snapshot", "restore"), "tokens and policies", "uploading the backup: "),
    ],
)
def test_full_restore_can_be_cancelled(
    root: Cli, tmp_path: Path, token: str, command: tuple[str, ...], warning: str, progress: str
) -> None:
    file = str(tmp_path / "\x1b[2J\n.snap")
    assert root.run("backup", "save", file).stderr == ""
    root("kv", "put", "app/a", "2")
    cancelled = on_screen(user(root, token), *command, file, cancel=True)
    assert warning in cancelled.written
    assert "\x1b" not in cancelled.written
    assert (cancelled.status, root("kv", "get", "app/a")) == (130, "2")
    for options in ((), ("--yes",)):
        finished = on_screen(user(root, token), *command, file, *options, cancel=bool(options))
        assert progress in finished.written
        assert (finished.status, root("kv", "get", "app/a")) == (0, "1")
        root("kv", "put", "app/a", "2")
    for narrower in (("--prefix", "", "--dry-run"), ("--prefix", "app/")):
        assert on_screen(root.environment, "backup", "restore", file, *narrower, cancel=True).status == 0
    assert root.run(*command, file).stderr == ""


def test_progress_of_a_save_stays_out_of_the_backup(root: Cli, tmp_path: Path) -> None:
    with (tmp_path / "out").open("wb") as out:
        saved = on_screen(user(root, "backup"), "backup", "save", "-", stdout=out.fileno())
    assert "downloading the state: " in saved.written
    assert (saved.status, saved.lines) == (0, [])
    assert "verifying" in on_screen(root.environment, "backup", "check", str(tmp_path / "out")).written
    saved = on_screen(user(root, "backup"), "backup", "save", str(tmp_path / "file"))
    assert "downloading the state: " in saved.written
    assert [line.partition(":")[0] for line in saved.lines] == [str(tmp_path / "file")]


def test_progress_is_erased_before_a_result_or_an_error(root: Cli) -> None:
    imported = on_screen(user(root, "app"), "kv", "import", exported("app/c", "app/d"))
    assert "committing transactions: 1 of 1" in imported.written
    assert imported.lines == ["keys imported: 2"]
    refused = on_screen(user(root, "app"), "kv", "import", exported("other"), columns=10)
    assert "\rcommittin\r" in refused.written
    assert refused.lines[0].startswith("coordctl: nothing was changed: other: ")
    assert root("kv", "import", exported("app/e")) == "keys imported: 1\n"


def test_sync_shows_progress(root: Cli, tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text(json.dumps(dict.fromkeys(range(300), 1)))
    synced = on_screen(user(root, "app"), "kv", "sync", str(tmp_path / "a.json"), "app", "--apply", "--non-atomic")
    assert "committing transactions: 2 of 2" in synced.written
    assert synced.lines[0] == '+ app/0: "1"'


def test_import_from_consul_shows_progress(tmp_path: Path) -> None:
    with Cluster(1) as cluster, cluster.agent() as agent:
        cli = Cli(clean_environment(tmp_path, COORD_HTTP=agent.http, COORD_TIMEOUT_S=f"{TIMEOUT_S:g}"))
        cli("kv", "put", "a", "1")
        command = ("import", "consul", "--from", agent.http, "--out", str(tmp_path))
        imported = on_screen(cli.environment, *command)
        assert "importing keys: 1 of 1" in imported.written
        assert (imported.status, imported.lines[0]) == (0, "State")
        assert cli.run(*command).stderr == ""
