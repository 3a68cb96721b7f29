"""Files that coordctl writes: replaced atomically where possible, and otherwise written in place."""

import grp
import os
import pwd
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from coordd.errors import ConfigError
from coordd_cli.commands.access.certificates import create_authority
from coordd_cli.files import replace_file
from tests.support.mounts import OWN_MOUNTS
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
"$2" -c 'from pathlib import Path; from coordd_cli.files import replace_file; replace_file(Path("mounted"), b"new")'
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
        assert coordctl("keys", "generate", "--out", str(directory / "key"), environment=environment).returncode == 0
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
