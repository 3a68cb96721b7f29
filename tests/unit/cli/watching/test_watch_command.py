"""How `coordctl watch --changes` resumes, and how `watch` separates the name from the command."""

import json
from pathlib import Path

import pytest

from coordd.messages.command import KvPut, Register
from tests.support.waiting import wait_for
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import running

pytestmark = pytest.mark.processes


def keys_until(last: str, environment: dict[str, str], directory: Path, *arguments: str) -> list[str]:
    """Run a watch until it has printed the key `last` and saved its index. Return the printed keys."""

    def printed() -> list[str] | None:
        lines = [json.loads(line) for line in (directory / "out").read_text().split("\n")[:-1]]
        if not lines or lines[-1]["id"] != last or not (directory / "seen").exists():
            return None
        is_saved = json.loads((directory / "seen").read_text())["index"] == lines[-1]["index"]
        return [line["id"] for line in lines] if is_saved else None

    with running(environment, directory, *arguments):
        return wait_for(printed, f"the change of {last}")


def test_restart_resumes_after_the_last_completed_change(
    server: SmallCluster, environment: dict[str, str], tmp_path: Path
) -> None:
    seen = tmp_path / "seen"
    watch = (*server.option, "watch", "kv", "orders/*", "--changes", "--json", "--state", str(seen))
    with running(environment, tmp_path, *watch):
        wait_for(seen.exists, "the starting position")
    start = json.loads(seen.read_text())["index"]
    server.seed(KvPut("orders/1", b"a"))
    assert keys_until("orders/1", environment, tmp_path, *watch) == ["orders/1"]
    server.seed(KvPut("orders/2", b"a"))
    assert keys_until("orders/2", environment, tmp_path, *watch, "--since", str(start)) == ["orders/2"]
    server.seed(KvPut("orders/3", b"a"))
    later = server.state.node.machine.applied
    server.seed(KvPut("orders/4", b"a"))
    assert keys_until("orders/4", environment, tmp_path, *watch, "--since", str(later)) == ["orders/4"]

    # A watch that is stopped during its command delivers that change again.
    server.seed(KvPut("orders/5", b"a"))
    with running(environment, tmp_path, *watch, "--", "sh", "-c", "cat; while kill -0 $PPID; do sleep 0.1; done"):
        wait_for(lambda: "orders/5" in (tmp_path / "out").read_text(), "the command")
    server.seed(KvPut("orders/6", b"a"))
    assert keys_until("orders/6", environment, tmp_path, *watch) == ["orders/5", "orders/6"]


@pytest.mark.parametrize(
    ("words", "output"),
    [
        (("node", "--", "cat"), '"id":"n1"'),
        (("service", "--", "sh", "-c", "echo ran"), "ran"),
        (("kv", "--", "echo", "ran"), "ran"),
        (("kv", "--", "/bin/cat"), '"id":"-x"'),
        (("kv", "--", "-x"), "added -x"),
        (("kv", "--", "cat"), "added cat"),
        (("kv", "--", "-x", "cat"), '"id":"-x"'),
        (("node", "--", "n1"), "added n1"),
    ],
)
def test_first_word_after_the_separator_is_a_command_or_a_name(
    server: SmallCluster, environment: dict[str, str], tmp_path: Path, words: tuple[str, ...], output: str
) -> None:
    for command in (Register("n1", "10.0.0.1"), KvPut("-x", b"1"), KvPut("cat", b"1")):
        server.seed(command)
    with running(environment, tmp_path, *server.option, "watch", *words):
        wait_for(lambda: output in (tmp_path / "out").read_text(), output)


@pytest.mark.parametrize("options", [(), ("--changes",)])
def test_trailing_slash_means_a_prefix(
    server: SmallCluster, environment: dict[str, str], tmp_path: Path, options: tuple[str, ...]
) -> None:
    seen = tmp_path / "seen"
    watch = (*server.option, "watch", "kv", "config/", "--state", str(seen), *options)
    with running(environment, tmp_path, *watch) as (stderr, _):
        wait_for(seen.exists, "the start")
        server.seed(KvPut("configure", b"1"))
        server.seed(KvPut("config/a", b"1"))
        wait_for(lambda: "added config/a" in (tmp_path / "out").read_text(), "the change")
    assert ("configure" in (tmp_path / "out").read_text(), stderr.read_text()) == (False, "")


def test_absolute_path_of_a_missing_program_is_not_taken_for_a_service(
    server: SmallCluster, environment: dict[str, str], tmp_path: Path
) -> None:
    with running(environment, tmp_path, *server.option, "watch", "service", "--", f"{tmp_path}/missing") as (stderr, _):
        wait_for(lambda: "missing can't be run" in stderr.read_text(), "the error")
