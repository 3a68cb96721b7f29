"""`-` as the file of `coordctl backup`: standard input and standard output."""

import json
import os
import pty
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from coordd.messages.client import Write
from coordd.messages.command import KvPut
from tests.support.waiting import TIMEOUT_S
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import COORDCTL, Cli

pytestmark = pytest.mark.processes

Run = Callable[..., "subprocess.CompletedProcess[bytes]"]


@pytest.fixture
def run(server: SmallCluster, environment: dict[str, str], tmp_path: Path) -> Run:
    """Return a function that runs coordctl in `tmp_path`, with the options of `subprocess.run`."""

    def run_(*arguments: str, program: tuple[str, ...] = COORDCTL, **options: Any) -> Any:
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "env": environment, "cwd": tmp_path} | options
        return subprocess.run([*program, *server.option, *arguments], check=False, timeout=TIMEOUT_S, **options)

    return run_


@pytest.fixture
def backup(cli: Cli, server: SmallCluster, tmp_path: Path) -> bytes:
    """Return a backup in which the key `a` is 1. In the cluster it is 2."""
    server.seed(KvPut("a", b"1"))
    cli("backup", "save", str(tmp_path / "a.snap"))
    server.seed(KvPut("a", b"2"))
    return (tmp_path / "a.snap").read_bytes()


@pytest.mark.parametrize(("noun", "check"), [("backup", "check"), ("snapshot", "inspect")])
def test_backup_passes_through_pipes(
    cli: Cli, run: Run, server: SmallCluster, tmp_path: Path, noun: str, check: str
) -> None:
    server.seed(KvPut("a", b"1"))
    saved = run(noun, "save", "-")
    assert (saved.returncode, saved.stderr, (tmp_path / "-").exists()) == (0, b"", False)
    server.seed(KvPut("a", b"2"))
    assert json.loads(cli(noun, check, "-", "-o", "json", stdin=saved.stdout))["rows"]["kv"] == 1
    assert cli("backup", "show", "-", "a", stdin=saved.stdout) == "1"
    assert cli(noun, "restore", "-", stdin=saved.stdout).startswith("standard input: restored")
    assert cli("kv", "get", "a") == "1"


def test_standard_input_may_be_a_non_blocking_socket(run: Run, backup: bytes) -> None:
    """A socket can't be opened as /dev/stdin, and neither can another user's pipe."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.setblocking(False)
        ours.sendall(backup)
        ours.shutdown(socket.SHUT_WR)
        assert run("backup", "show", "-", "a", stdin=theirs).stdout == b"1"


def test_empty_or_truncated_input_changes_nothing(cli: Cli, server: SmallCluster, backup: bytes) -> None:
    server.seen.clear()
    for size in (0, 1, len(backup) // 2, len(backup) - 1):
        assert "standard input is not a valid backup" in cli("backup", "restore", "-", stdin=backup[:size], status=1)
    assert not any(isinstance(body, Write) for body in server.seen)


@pytest.mark.parametrize(("verb", "stream"), [("restore", "stdin"), ("save", "stdout")])
def test_terminal_is_refused(run: Run, verb: str, stream: str) -> None:
    descriptors = pty.openpty()
    try:
        done = run("backup", verb, "-", **{stream: descriptors[1]})
    finally:
        for descriptor in descriptors:
            os.close(descriptor)
    assert (done.returncode, b"is a terminal" in done.stderr) == (2, True)


@pytest.mark.parametrize("line", ["save - --keep 2", "restore - --at 5", "show - a --at 5"])
def test_options_that_need_a_directory_are_refused(cli: Cli, line: str) -> None:
    assert "requires a directory" in cli("backup", *line.split(), status=2)


def test_file_named_like_a_dash_is_used_only_with_its_directory(run: Run, server: SmallCluster, backup: bytes) -> None:
    assert run("backup", "save", "./-").returncode == 0
    assert run("backup", "show", "./-", "a", input=backup).stdout == b"2"
    assert run("backup", "show", "-", "a", input=backup).stdout == b"1"


@pytest.mark.parametrize("verb", ["restore", "save"])
def test_missing_temporary_directory_is_reported(run: Run, backup: bytes, verb: str) -> None:
    code = "import runpy, tempfile; tempfile._candidate_tempdir_list = list; runpy.run_module(%r, run_name='__main__')"
    done = run("backup", verb, "-", program=(sys.executable, "-c", code % COORDCTL[-1]), input=backup)
    assert (done.returncode, done.stdout, b"set TMPDIR" in done.stderr) == (1, b"", True)


def test_save_fails_if_the_reader_is_gone(run: Run) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as pipe:
        done = run("backup", "save", "-", stdout=pipe)
    assert (done.returncode, b"standard output can't be written" in done.stderr) == (1, True)
