"""Every command that writes a file at a path that the user names, with every kind of target."""

import os
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from coordd.messages.command import KvPut
from tests.support import fork_server
from tests.support.waiting import TIMEOUT_S, wait_for
from tests.unit.cli.small_cluster import PATIENT, SmallCluster
from tests.unit.cli.support import Cli

pytestmark = pytest.mark.processes

OLD = b"{}" + b" " * 20_000
"""A valid state of a watch, which is longer than any output."""
MOUNTED = pytest.param("mounted", marks=pytest.mark.needs("mounts"))
FILES = ("regular", "shm", "link", MOUNTED)
STREAMS = ("pipe", "stdout-pipe", "stdout-socket", "stdout-file", "stdout-appended", "stdout-linked")
MISSING = ("new", "shm-new", "link-new")

TEMPLATES = ("template --once {tmp}/in:{out}", "template --once --atomic {tmp}/in:{out}")
BACKUP = "backup save {out}"
CREATING = {
    "acl bootstrap --out {out}": "out",
    "acl token create --out {out}": "out",
    "acl join-token --out {out}": "out",
    "datacenter invite --out {out}": "out",
    "keygen generate --out {out}": "out",
    "keygen cluster --out {out}": "out",
    "tls ca create --dir {out.parent}": "ca.pem",
    "tls cert create h1 --dir {out.parent}": "h1.pem",
}
"""Commands that never overwrite a file, each with the name of its file."""


@dataclass
class Target:
    kind: str
    path: Path
    real: Path
    """The file that gets the content, unless there is a `reader`."""
    stdout: int
    reader: int | None = None

    def content(self) -> bytes:
        with suppress(BlockingIOError, FileNotFoundError):
            return self.real.read_bytes() if self.reader is None else os.read(self.reader, 1 << 20)
        return b""


@dataclass
class Host:
    cli: Cli
    tmp: Path
    stack: ExitStack

    def _open(self, path: Path, flags: int) -> int:
        descriptor = os.open(path, flags)
        self.stack.callback(os.close, descriptor)
        return descriptor

    def target(self, kind: str, name: str = "out") -> Target:
        parent = "/dev/shm" if kind.startswith("shm") else self.tmp
        path = Path(self.stack.enter_context(tempfile.TemporaryDirectory(dir=parent)), name)
        path.parent.mkdir(parents=True, exist_ok=True)
        real = path.with_name("real") if kind.startswith(("link", "mounted", "stdout")) else path
        target = Target(kind, path, real, self._open(Path(os.devnull), os.O_WRONLY))
        if kind.endswith("pipe"):
            os.mkfifo(real)
            target.reader = self._open(real, os.O_RDONLY | os.O_NONBLOCK)
        elif kind not in MISSING:
            real.write_bytes(b"" if kind in ("stdout-file", "stdout-linked") else OLD)
        if kind.startswith("link"):
            path.symlink_to(real.name)
        elif kind == "mounted":
            path.touch()
            subprocess.run(["mount", "--bind", real, path], check=True, timeout=TIMEOUT_S)
            self.stack.callback(subprocess.run, ["umount", path], check=True, timeout=TIMEOUT_S)
        elif kind.startswith("stdout"):
            path.symlink_to("/dev/stdout")
            target.path = path if kind == "stdout-linked" or name != "out" else Path("/dev/stdout")
            target.stdout = self._open(real, os.O_WRONLY | (os.O_APPEND if kind == "stdout-appended" else 0))
            target.real = Path(f"/dev/fd/{target.stdout}")
        if kind == "stdout-socket":
            target.stdout, target.reader = (self.stack.enter_context(end).fileno() for end in socket.socketpair())
            os.set_blocking(target.reader, False)
        return target

    def start(self, line: str, target: Target) -> fork_server.Program:
        words = [*self.cli.options, *line.format(tmp=self.tmp, out=target.path).split()]
        with (self.tmp / "stderr").open("wb") as stderr:
            streams = (None, target.stdout, stderr.fileno())
            program = fork_server.start("coordctl", words, self.cli.environment, *streams, PATIENT)
        self.stack.callback(program.wait, TIMEOUT_S)
        self.stack.callback(program.kill)
        return program

    def run(self, line: str, target: Target, status: int = 0) -> None:
        if target.kind.startswith("stdout"):
            assert self.start(line, target).wait(TIMEOUT_S) == status, self.stderr()
        else:  # without a process where possible, which is faster
            output = self.cli(*line.format(tmp=self.tmp, out=target.path).split(), status=status)
            (self.tmp / "stderr").write_text(output)

    def stderr(self) -> str:
        return (self.tmp / "stderr").read_text()

    def enable_acls(self) -> str:
        """Return the option that passes the management token."""
        self.cli("acl", "bootstrap", "--out", f"{self.tmp}/token")
        return "--token-file {tmp}/token "


@pytest.fixture
def host(cli: Cli, server: SmallCluster, tmp_path: Path) -> Iterator[Host]:
    server.seed(KvPut("app/a", b"new"))
    (tmp_path / "in").write_text('{% for pair in keys("app/") %}{{ pair.value }}{% endfor %}')
    with ExitStack() as stack:
        yield Host(cli, tmp_path, stack)


@pytest.mark.parametrize("kind", [*FILES, *STREAMS, *MISSING])
@pytest.mark.parametrize("line", [*TEMPLATES, BACKUP])
def test_output_reaches_the_target(host: Host, line: str, kind: str) -> None:
    target = host.target(kind)
    inode = target.real.stat().st_ino if kind not in MISSING else None
    host.run(line, target)
    content = target.content()
    assert content.startswith(OLD) == (kind == "stdout-appended")
    if line == BACKUP:
        (host.tmp / "copy").write_bytes(content.removeprefix(OLD))
        host.cli("backup", "check", f"{host.tmp}/copy")
    else:
        assert content.removeprefix(OLD) == b"new"
    is_in_place = kind in (*STREAMS, "mounted") or (kind, line) == ("shm", TEMPLATES[0])
    assert (target.real.stat().st_ino == inode) == is_in_place
    assert not list(target.real.parent.glob(".*"))


@pytest.mark.parametrize("line", TEMPLATES)
def test_several_files_in_shm_keep_their_inodes_unless_atomic(host: Host, line: str) -> None:
    target = host.target("shm")
    inode = target.real.stat().st_ino
    host.run(f"{line} --also {{tmp}}/in:{{tmp}}/second", target)
    assert (target.content(), target.real.stat().st_ino == inode) == (b"new", line == TEMPLATES[0])


@pytest.mark.parametrize("kind", FILES)
@pytest.mark.parametrize("line", TEMPLATES)
def test_template_keeps_its_file_and_runs_its_command_only_when_due(host: Host, line: str, kind: str) -> None:
    target, with_token = host.target(kind), host.enable_acls() + line
    host.run(line, target, status=4)
    assert target.content() == OLD
    for command, status in (("false", 1), ("false", 1), ("true", 0), ("false", 0)):
        host.run(f"{with_token} -- {command}", target, status)
    assert (target.content(), host.stderr()) == (b"new", "")


@pytest.mark.parametrize("kind", [*FILES, *STREAMS, *MISSING])
def test_watch_saves_its_state_or_reports_why_not(host: Host, kind: str) -> None:
    target = host.target(kind)
    host.start("watch kv app/a --state {out}", target)
    if kind in STREAMS:
        wait_for(lambda: "needs a regular file" in host.stderr(), "the message")
    else:
        wait_for(lambda: b"app/a" in (state := target.content()) and state.endswith(b"}"), "the state")


@pytest.mark.parametrize("kind", [*FILES, "pipe", "stdout-pipe", *MISSING])
@pytest.mark.parametrize("line", CREATING)
def test_secret_gets_a_new_file_or_is_not_created(host: Host, server: SmallCluster, line: str, kind: str) -> None:
    target = host.target(kind, CREATING[line])
    if line.startswith("acl token"):
        line = host.enable_acls() + line
    elif line.startswith("tls cert"):
        host.cli("tls", "ca", "create", "--dir", str(target.path.parent))
    before = target.content()
    server.seen.clear()
    if kind in ("new", "shm-new"):
        host.run(line, target)
        assert target.content()
        assert line.startswith("tls") or target.real.stat().st_mode & 0o777 == 0o600
    else:
        host.run(line, target, status=2)
        assert "exists" in host.stderr()
        assert (target.content(), server.seen) == (before, [])


@pytest.mark.parametrize("kind", [*FILES, "pipe", "stdout-pipe", "new", "shm-new"])
def test_import_from_consul_changes_no_existing_file(host: Host, kind: str) -> None:
    target = host.target(kind, "agent.toml")
    before = target.content()
    (host.tmp / "consul.json").write_text("{}")
    program = host.start("import consul {tmp}/consul.json --address 127.0.0.1 --out {out.parent}", target)
    assert program.wait(TIMEOUT_S) == 0, host.stderr()
    if kind == "stdout-pipe":
        assert b"left alone" in target.content()
    else:
        assert (target.content() != before) == (kind in MISSING)


@pytest.mark.parametrize("kind", [*FILES, "pipe", "stdout-pipe", *MISSING])
def test_unit_replaces_anything_but_a_mount(host: Host, kind: str) -> None:
    target = host.target(kind, "etc/systemd/system/coordd.service")
    host.run("install-units --root {out.parents[3]}", target, status=2 if kind == "mounted" else 0)
    assert (b"[Service]" in target.path.read_bytes()) == (kind != "mounted")
    assert not list(target.path.parent.glob(".*"))
