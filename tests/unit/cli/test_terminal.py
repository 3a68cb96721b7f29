"""Control characters are escaped on a terminal, and only an interactive shell's job gets output for people."""

import os
import pty
import select
import shlex
import tty
from collections.abc import Mapping
from contextlib import closing, suppress
from pathlib import Path

import pytest

from coordd.messages.command import KvPut
from coordd.processes.terminal import escape_controls
from coordd.state.machine import Machine
from tests.support import fork_server
from tests.support.waiting import TIMEOUT_S
from tests.unit.cli.locks.shell import Shell
from tests.unit.cli.small_cluster import PATIENT, SmallCluster
from tests.unit.cli.support import COORDCTL, Cli

pytestmark = pytest.mark.slow

TITLE, ESCAPED = "\x1b]0;title\x07", r"\x1b]0;title\x07"


def on_terminal(environment: Mapping[str, str], program: str, *arguments: str) -> str:
    """Return what a program writes to a terminal."""
    screen, device = pty.openpty()
    tty.setraw(device)
    process = fork_server.start(program, arguments, environment, stdout=device, stderr=device, first=PATIENT)
    os.close(device)
    shown = b""
    with suppress(OSError):  # EIO, once the program has closed the terminal
        while select.select([screen], [], [], TIMEOUT_S)[0] and (piece := os.read(screen, 1 << 16)):
            shown += piece
    process.kill()
    os.close(screen)
    return shown.decode()


def test_line_ends_tabs_and_other_scripts_are_not_escaped() -> None:
    assert escape_controls("a\tb\r\n日本\u00a0👩\u200d💻\n") == "a\tb\r\n日本\u00a0👩\u200d💻\n"
    assert escape_controls("a\rb\x08\x9b\u202e\udc9b") == r"a\rb\x08\x9b\u202e\udc9b"


def test_value_is_escaped_only_on_a_terminal(cli: Cli, server: SmallCluster, tmp_path: Path) -> None:
    server.seed(KvPut("k", f"{TITLE}\né".encode() + b"\x9b"))
    server.seed(KvPut("text", TITLE.encode()))
    server.seed(KvPut("line", b"a\n"))
    (tmp_path / "in").write_text('{{key "text"}}')
    cli("backup", "save", str(tmp_path / "backup"))
    for arguments, raw, shown in (
        (("kv", "get", "k"), f"{TITLE}\né\udc9b", f"{ESCAPED}\né\\x9b"),
        (("kv", "get", "line"), "a\n", "a\n"),
        (("backup", "show", str(tmp_path / "backup"), "text"), TITLE, ESCAPED),
        (("template", "--once", "--consul", f"{tmp_path}/in:-"), TITLE, ESCAPED),
        (("template", "--once", "--consul", f"{tmp_path}/in:/dev/stdout"), TITLE, ESCAPED),
    ):
        assert cli.stdout(*arguments) == raw
        after_progress = on_terminal(cli.environment, "coordctl", *cli.options, *arguments).rpartition(" \r")[2]
        assert after_progress == shown


def test_only_the_foreground_job_of_an_interactive_shell_gets_a_newline(
    cli: Cli, server: SmallCluster, tmp_path: Path
) -> None:
    server.seed(KvPut("k", b"on"))
    server.seed(KvPut("line", b"on\n"))
    get = shlex.join([*COORDCTL, *cli.options, "kv", "get"])
    (tmp_path / "script").write_text(f"{get} k; true")
    with closing(Shell(tmp_path / "shell", [], cli.environment)) as shell:
        assert shell.run(f"{get} k") == shell.run(f"{get} line") == "on\n"
        for line in (
            f"{get} k | cat",
            f"({get} k; true)",
            f"timeout 60 {get} k",
            f"setsid -w {get} k",
            "bash ../script",
            "bash -m ../script",
            "bash --norc -ic '. ../script'",
        ):
            assert shell.run(line) == "on", line
        assert "on\n" not in shell.run(f"{get} k & wait")


def test_file_names_and_arguments_are_escaped_on_a_terminal(environment: dict[str, str], tmp_path: Path) -> None:
    file = tmp_path / f"{TITLE}.toml"
    file.write_text("wrong")
    for arguments in (
        ("coordctl", "validate", str(file)),
        ("coordctl", "kv", "get", f"--{TITLE}"),
        ("coordctl", "kv", "get", "a", TITLE),
        ("coordd", "--check", "--config", str(file)),
        ("coordd-agent", "--check", "--config", str(file)),
    ):
        shown = on_terminal(environment, *arguments)
        assert ESCAPED in shown, arguments
        assert "\x1b" not in shown, arguments
    assert Cli(environment).stdout("validate", str(file), status=2) == f"{file}: wrong\n"


def test_column_names_are_escaped_on_a_terminal_and_are_no_formulas(cli: Cli, tmp_path: Path) -> None:
    Machine.open(str(tmp_path / "state.db")).close()
    arguments = "sql", "--csv", "--file", str(tmp_path / "state.db"), f'SELECT 1 AS "{TITLE}", 2 AS "=A1"'
    assert on_terminal(cli.environment, "coordctl", *arguments) == f"{ESCAPED},'=A1\n1,2\n"
    assert cli.stdout(*arguments) == f"{TITLE},'=A1\n1,2\n"


def test_table_keeps_its_colours_and_does_not_break_a_command(environment: dict[str, str], tmp_path: Path) -> None:
    script = " ".join(["echo  word"] * 20)
    (tmp_path / "consul.hcl").write_text(f'watches = [{{type = "nodes", args = ["sh", "-c", "{script}"]}}]')
    narrow = {key: value for key, value in environment.items() if key != "NO_COLOR"} | {
        "COLUMNS": "60",
        "TERM": "xterm",
    }
    shown = on_terminal(narrow, "coordctl", "import", "consul", str(tmp_path), "--out", str(tmp_path), "--dry-run")
    assert "\x1b[1mSETTING\x1b[0m" in shown
    assert f"coordctl watch node -- sh -c '{script}'\n" in shown
