"""`coordctl backup copy` with the real rclone, and encrypted or plain remotes in a local directory."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from coordd.backups.log_file import log_of, mark_of
from coordd.errors import CoorddError
from coordd.messages.archive import RecordBackup
from coordd.messages.client import Error, ServersRequest, Write
from coordd.messages.command import command_decoder
from coordd_cli.backups import copies
from coordd_cli.backups.files import kept_in
from coordd_cli.backups.rclone import Remote
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import Cli

pytestmark = [pytest.mark.processes, pytest.mark.needs("rclone")]


@pytest.fixture(autouse=True)
def remote(tmp_path: Path, environment: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> Path:
    """Configure the remotes `plain` and `offsite`. Return the cluster's directory in `plain:`."""
    (config := tmp_path / "rclone.conf").write_text(
        f"[plain]\ntype = alias\nremote = {tmp_path}/plain\n"
        f"[offsite]\ntype = crypt\nremote = {tmp_path}/encrypted\npassword = {'A' * 32}\n"
    )
    environment |= {"RCLONE_CONFIG": str(config), "PATH": os.environ["PATH"]}
    monkeypatch.setenv("RCLONE_CONFIG", str(config))
    return tmp_path / "plain/c1"


@pytest.fixture
def backup(cli: Cli, tmp_path: Path) -> Path:
    (tmp_path / "alpha").mkdir()
    saved = save(cli, tmp_path / "alpha")
    log_of(saved).write_text("first")
    return saved


def save(cli: Cli, directory: Path, keep: int = 1) -> Path:
    cli("backup", "save", str(directory), "--keep", str(keep), "--no-record")
    return kept_in(directory)[-1]


def contents(directory: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in directory.glob("state-*") if file.suffix != ".owner"}


@pytest.mark.extended
def test_encrypted_copy_follows_the_logs_and_outlives_local_files(cli: Cli, backup: Path, tmp_path: Path) -> None:
    for text in ("second", "the third"):
        log_of(backup).write_text(text)
        log_of(backup, "group").write_text(text)
        mark_of(log_of(backup)).write_text(text[:3])
        cli("backup", "copy", str(backup.parent), "offsite:prod")
    earlier = contents(backup.parent)
    save(cli, backup.parent)
    cli("backup", "copy", str(backup.parent), "offsite:prod")
    subprocess.run(["rclone", "copy", "offsite:prod", tmp_path / "fetched"], check=True)
    assert contents(tmp_path / "fetched/c1") == earlier | contents(backup.parent)


@pytest.mark.parametrize(("host", "log"), [("alpha", "old"), ("beta", "old"), ("beta", "longer, but diverged")])
@pytest.mark.extended
def test_older_or_foreign_files_replace_nothing(cli: Cli, backup: Path, remote: Path, host: str, log: str) -> None:
    mark_of(log_of(backup)).write_text("new")
    cli("backup", "copy", str(backup.parent), "plain:")
    before, directory = contents(remote), backup.parent.with_name(host)
    log_of(backup).write_text(log)
    mark_of(log_of(backup)).write_text("old")
    if host == "beta":
        shutil.copytree(backup.parent, directory)
    cli("backup", "copy", str(directory), "plain:")
    assert before.items() <= contents(remote).items()
    assert len(kept_in(remote)) == 2, "the copies continue with a new backup"


@pytest.mark.extended
def test_concurrent_hosts_never_both_write_a_backup(backup: Path) -> None:
    uploaders = [copies._Uploader(Remote("plain:c1"), writer) for writer in "ab"]  # both see an empty remote
    assert [uploader.copy(backup, is_recent=True) for uploader in uploaders] == [True, False]


@pytest.mark.parametrize("suffix", ["", ".upload"])
@pytest.mark.extended
def test_interrupted_upload_keeps_the_copy(
    backup: Path, remote: Path, monkeypatch: pytest.MonkeyPatch, suffix: str
) -> None:
    remote.mkdir(parents=True)
    shutil.copy(log := log_of(backup), remote / f"{log.name}{suffix}")
    log.write_bytes(bytes(4 << 20))
    monkeypatch.setenv("RCLONE_MAX_TRANSFER", "100k")
    with pytest.raises(CoorddError, match="rclone copyto failed"):
        copies._Uploader(Remote("plain:c1"), "a").copy(backup, is_recent=True)
    assert (remote / log.name).read_text() == "first"


@pytest.mark.extended
def test_backup_is_recorded_once_after_its_copy(cli: Cli, server: SmallCluster, backup: Path, remote: Path) -> None:
    def writes() -> list[object]:
        return [command_decoder.decode(body.command) for body in server.seen if isinstance(body, Write)]

    remote.parent.touch()
    assert "rclone" in cli("backup", "copy", str(backup.parent), "plain:", status=1)
    assert writes() == []
    remote.parent.unlink()
    for count in (2, 0):
        assert f"files copied: {count}" in cli("backup", "copy", str(backup.parent), "plain:")
        assert writes() == [RecordBackup()]


@pytest.mark.extended
def test_no_backup_is_recorded_while_a_log_fails(cli: Cli, server: SmallCluster, backup: Path, remote: Path) -> None:
    (obstacle := remote / f"{log_of(backup).name}.upload").mkdir(parents=True)
    (obstacle / "file").touch()
    newest = save(cli, backup.parent, keep=2)
    cli("backup", "copy", str(backup.parent), "plain:", status=1)
    assert newest.name in {file.name for file in kept_in(remote)}
    assert not any(isinstance(body, Write) for body in server.seen)
    shutil.rmtree(obstacle)
    cli("backup", "copy", str(backup.parent), "plain:")
    assert any(isinstance(body, Write) for body in server.seen)


@pytest.mark.extended
def test_manual_expires_only_old_copies(cli: Cli, backup: Path, tmp_path: Path) -> None:
    def run_from_manual(verb: str) -> None:
        manual = (Path(__file__).parents[4] / "docs/backup.md").read_text().replace("\\\n", "")
        (line,) = re.findall(rf"^.*rclone --config \S+ {verb} .*$", manual, re.MULTILINE)
        line = line.replace("--max-age 2d", "")  # as the manual advises if no backup is that recent
        subprocess.run(["sh", "-c", re.sub("/etc/coordd|~", str(tmp_path), line)], check=True)

    for days in (2, 29):  # the first backup is then 31 days old
        save(cli, backup.parent)
        cli("backup", "copy", str(backup.parent), "offsite:prod")
        for file in (tmp_path / "encrypted").rglob("*"):
            os.utime(file, (0, file.stat().st_mtime - days * 86400))
    run_from_manual("delete")
    run_from_manual("copy")
    assert contents(tmp_path / "copies/c1") == contents(backup.parent)


def test_copy_warns_of_a_stopped_archiver(cli: Cli, backup: Path) -> None:
    (lock := backup.with_name(".follow-c1.lock")).touch()
    for file in (lock, log_of(backup)):
        os.utime(file, (0, 0))
    assert "has not advanced" in cli("backup", "copy", str(backup.parent), "plain:")


def test_log_is_copied_during_an_outage(cli: Cli, server: SmallCluster, backup: Path, remote: Path) -> None:
    server.errors[ServersRequest] = Error("internal", "the server is down")
    assert "which has the newest backup" in cli("backup", "copy", str(backup.parent), "plain:")
    assert contents(remote) == contents(backup.parent)


@pytest.mark.extended
def test_bad_input_is_refused(cli: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "expected NAME:PATH" in cli("backup", "copy", str(tmp_path), "offsite", status=2)
    assert "has no remote 'typo'" in cli("backup", "copy", str(tmp_path), "typo:prod", status=2)
    assert "has no backup" in cli("backup", "copy", str(tmp_path), "plain:", status=3)
    with copies._locked(tmp_path):
        assert "is running" in cli("backup", "copy", str(tmp_path), "plain:", status=1)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(CoorddError, match="apt install rclone"):
        Remote("plain:").sizes()
