"""Files that coordctl writes: replaced at once where that is possible, and else written in place."""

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
from tests.unit.cli.small_cluster import SmallCluster, coordctl


class Reader(threading.Thread):
    """Of a pipe, until its writer has closed it."""

    def __init__(self, path: Path) -> None:
        super().__init__(daemon=True)
        self._path = path
        self.content = b""
        os.mkfifo(path)
        self.start()

    def run(self) -> None:
        self.content = self._path.read_bytes()


def test_a_backup_goes_through_a_pipe_and_into_a_device(
    server: SmallCluster, environment: dict[str, str], tmp_path: Path
) -> None:
    reader = Reader(tmp_path / "pipe")
    (tmp_path / "null").symlink_to(os.devnull)

    def run(*arguments: str) -> None:
        done = coordctl(*server.option, "backup", *arguments, environment=environment)
        assert done.returncode == 0, done.stderr

    assert coordctl(*server.option, "kv", "put", "a", "1", environment=environment).returncode == 0
    run("save", str(tmp_path / "null"))
    run("save", str(tmp_path / "pipe"))
    reader.join(60)
    (tmp_path / "received").write_bytes(reader.content)
    run("check", str(tmp_path / "received"))
    assert (tmp_path / "pipe").is_fifo()
    assert (tmp_path / "null").is_char_device()


def test_invalid_file_name_is_reported(server: SmallCluster, environment: dict[str, str], tmp_path: Path) -> None:
    name = str(tmp_path / ("n" * 300))
    every = ("backup save", "backup restore", "backup check", "acl bootstrap --out", "validate")
    for words in every:
        done = coordctl(*server.option, *words.split(), name, environment=environment)
        assert (done.returncode, done.stdout) == (1, ""), words
        assert done.stderr == f"coordctl: {name} can't be used: File name too long\n"


MOUNTED = """
mount --bind "$1/real" "$1/mounted"
"$2" -c 'from pathlib import Path; from coordd_cli.files import replace_file; replace_file(Path("mounted"), b"new")'
"""


@pytest.mark.needs("mounts")
def test_a_mounted_file_is_written_in_place(tmp_path: Path) -> None:
    for name in ("real", "mounted"):
        (tmp_path / name).write_text("longer than the new content")
    command = [*OWN_MOUNTS, "sh", "-euc", MOUNTED, "sh", str(tmp_path), sys.executable]
    subprocess.run(command, check=True, timeout=60, cwd=tmp_path)
    assert (tmp_path / "real").read_text() == "new"
    assert sorted(path.name for path in tmp_path.iterdir()) == ["mounted", "real"]


def test_a_file_is_replaced_and_never_seen_in_part(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_text("old")
    before = path.open()
    replace_file(path, b"new")
    assert (before.read(), path.read_text()) == ("old", "new")
    before.close()


@pytest.mark.needs("root")
def test_files_that_root_creates_in_a_service_directory_belong_to_the_service(
    tmp_path: Path, environment: dict[str, str]
) -> None:
    """As /etc/coordd is root's, with the group of the user as whom coordd runs."""
    user = next(one for one in pwd.getpwall() if one.pw_uid and grp.getgrgid(one.pw_gid).gr_name == one.pw_name)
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
    assert owners["ca-key.pem"][0] == 0  # nobody else may sign
    assert {path.stat().st_uid for path in own.iterdir()} == {0}


def test_a_new_authority_leaves_what_is_there_of_another(tmp_path: Path) -> None:
    """A new key beside the old certificate would sign what nobody trusts."""
    for there, other in (("ca.pem", "ca-key.pem"), ("ca-key.pem", "ca.pem")):
        directory = tmp_path / there
        directory.mkdir()
        (directory / there).write_text("old")
        with pytest.raises(ConfigError, match=f"{there} can't be made: File exists"):
            create_authority(directory, "ours", 1)
        assert ((directory / there).read_text(), (directory / other).exists()) == ("old", False)
