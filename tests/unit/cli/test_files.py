"""Files that coordctl writes: replaced atomically where possible, and otherwise written in place."""

import errno
import grp
import os
import pwd
import subprocess
import sys
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest

from coordd.errors import ConfigError, CoorddError
from coordd_cli.access.certificates import create_authority
from coordd_cli.core import files
from coordd_cli.core.files import replace_file
from tests.support.mounts import OWN_MOUNTS
from tests.support.posix_acl import ACCESS, DEFAULT, NAMED_READER
from tests.support.waiting import TIMEOUT_S
from tests.unit.cli.small_cluster import coordctl
from tests.unit.cli.support import Cli


class FifoReader(threading.Thread):
    """Reads a named pipe until its writer closes it."""

    def __init__(self, path: Path) -> None:
        super().__init__(daemon=True)
        self._path = path
        self.content = b""
        os.mkfifo(path)
        self.start()

    def run(self) -> None:
        self.content = self._path.read_bytes()


@pytest.mark.processes
def test_backup_is_saved_to_a_pipe_or_a_device(cli: Cli, tmp_path: Path) -> None:
    reader = FifoReader(tmp_path / "pipe")
    (tmp_path / "null").symlink_to(os.devnull)

    def run(*arguments: str) -> None:
        done = cli.run("backup", *arguments)
        assert done.returncode == 0, done.stderr

    assert cli.run("kv", "put", "a", "1").returncode == 0
    run("save", str(tmp_path / "null"))
    run("save", str(tmp_path / "pipe"))
    reader.join(TIMEOUT_S)
    (tmp_path / "received").write_bytes(reader.content)
    run("check", str(tmp_path / "received"))
    assert (tmp_path / "pipe").is_fifo()
    assert (tmp_path / "null").is_char_device()


@pytest.mark.processes
def test_invalid_file_name_is_reported(cli: Cli, tmp_path: Path) -> None:
    name = str(tmp_path / ("n" * 300))
    every = ("backup save", "backup restore", "backup check", "acl bootstrap --out", "validate")
    for words in every:
        done = cli.run(*words.split(), name)
        assert (done.returncode, done.stdout) == (1, ""), words
        assert done.stderr == f"coordctl: {name} can't be used: File name too long\n"


MOUNTED = """
mount --bind "$1/real" "$1/mounted"
"$2" -c 'from pathlib import Path; from coordd_cli.core.files import replace_file; replace_file(Path("mounted"), b"new")'
"""


@pytest.mark.processes
@pytest.mark.needs("mounts")
def test_bind_mounted_file_is_written_in_place(tmp_path: Path) -> None:
    for name in ("real", "mounted"):
        (tmp_path / name).write_text("longer than the new content")
    command = [*OWN_MOUNTS, "sh", "-euc", MOUNTED, "sh", str(tmp_path), sys.executable]
    subprocess.run(command, check=True, timeout=TIMEOUT_S, cwd=tmp_path)
    assert (tmp_path / "real").read_text() == "new"
    assert sorted(path.name for path in tmp_path.iterdir()) == ["mounted", "real"]


def test_file_is_replaced_atomically(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_text("old")
    before = path.open()
    replace_file(path, b"new")
    assert (before.read(), path.read_text()) == ("old", "new")
    before.close()


@pytest.mark.processes
@pytest.mark.needs("root")
def test_files_that_root_creates_in_a_service_directory_belong_to_the_service(
    tmp_path: Path, environment: dict[str, str]
) -> None:
    """The directory is like /etc/coordd: root owns it, and its group is that of the service's user."""
    user = next(
        entry for entry in pwd.getpwall() if entry.pw_uid and grp.getgrgid(entry.pw_gid).gr_name == entry.pw_name
    )
    theirs, own = tmp_path / "theirs", tmp_path / "own"
    for directory, group in ((theirs, user.pw_gid), (own, 0)):
        directory.mkdir()
        os.chown(directory, 0, group)
        for words in (("tls", "ca", "create"), ("tls", "cert", "create", "h1")):
            assert coordctl(*words, "--dir", str(directory), environment=environment).returncode == 0
        assert coordctl("keygen", "generate", "--out", str(directory / "key"), environment=environment).returncode == 0
    owners = {path.name: (path.stat().st_uid, path.stat().st_mode & 0o777) for path in theirs.iterdir()}
    assert owners["h1-key.pem"] == owners["key"] == (user.pw_uid, 0o600)
    assert owners["h1.pem"] == (user.pw_uid, 0o644)
    assert owners["ca-key.pem"][0] == 0  # only root may sign
    assert {path.stat().st_uid for path in own.iterdir()} == {0}


def test_ca_creation_overwrites_no_existing_file(tmp_path: Path) -> None:
    """A new key beside the old certificate would sign certificates that no client trusts."""
    for there, other in (("ca.pem", "ca-key.pem"), ("ca-key.pem", "ca.pem")):
        directory = tmp_path / there
        directory.mkdir()
        (directory / there).write_text("old")
        with pytest.raises(ConfigError, match=f"{there} can't be made: File exists"):
            create_authority(directory, "ours", 1)
        assert ((directory / there).read_text(), (directory / other).exists()) == ("old", False)


@pytest.mark.processes
@pytest.mark.needs("root", "setpriv")
def test_group_is_kept_by_a_member_who_cannot_keep_the_owner(tmp_path: Path) -> None:
    (path := tmp_path / "file").touch()
    os.chown(path, 1, 33)
    code = "from coordd_cli.core.files import Path, replace_file; replace_file(Path('file'), b'new')"
    command = ["setpriv", "--bounding-set=-chown", "--groups=33", sys.executable, "-c", code]
    subprocess.run(command, check=True, timeout=TIMEOUT_S, cwd=tmp_path)
    assert (path.stat().st_uid, path.stat().st_gid, path.read_text()) == (0, 33, "new")


def test_posix_acl_is_kept(tmp_path: Path) -> None:
    (path := tmp_path / "file").touch()
    os.setxattr(path, ACCESS, NAMED_READER)
    replace_file(path, b"new")
    assert os.getxattr(path, ACCESS) == NAMED_READER


def test_default_acl_applies_only_to_new_files(tmp_path: Path) -> None:
    for name in ("single", "atomic"):
        (tmp_path / name).touch(0o640)
    os.setxattr(tmp_path, DEFAULT, NAMED_READER)
    replace_file(tmp_path / "single", b"secret")
    files.replace_files({tmp_path / "atomic": b"secret", tmp_path / "new": b""})
    assert [path.name for path in tmp_path.iterdir() if ACCESS in os.listxattr(path)] == ["new"]


def test_file_with_unmapped_ids_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In a user namespace, Linux reports EINVAL for an owner, a group or an ACL entry that is not mapped."""
    (path := tmp_path / "file").touch()
    os.setxattr(path, ACCESS, NAMED_READER)
    os.setxattr(tmp_path, DEFAULT, NAMED_READER)
    for call in ("fchown", "setxattr"):
        monkeypatch.setattr(os, call, Mock(side_effect=OSError(errno.EINVAL, "Invalid argument")))
    replace_file(path, b"new")
    assert (path.read_text(), path.stat().st_mode & 0o777) == ("new", 0o640)
    assert ACCESS not in os.listxattr(path)


@pytest.mark.parametrize(("call", "count"), [("fsync", 5), ("replace", 3)])
@pytest.mark.parametrize("error", [OSError(errno.EIO, "I/O error"), SystemExit()], ids=["error", "sigterm"])
def test_failure_at_any_step_replaces_no_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str, count: int, error: BaseException
) -> None:
    real, calls_left = getattr(os, call), 0

    def fail_once(*arguments: object) -> None:
        nonlocal calls_left
        calls_left -= 1
        if calls_left == 0:
            raise error
        real(*arguments)

    monkeypatch.setattr(os, call, fail_once)
    for name in "ac":
        (tmp_path / name).write_text("old")
    contents = {tmp_path / name: b"new" for name in "abc"}
    for step in range(count):
        calls_left = step + 1
        with pytest.raises((CoorddError, SystemExit)):
            files.replace_files(contents)
        assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"a": "old", "c": "old"}
    files.replace_files(contents)
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == contents
