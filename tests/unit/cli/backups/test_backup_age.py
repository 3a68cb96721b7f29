"""Which runs of `coordctl backup` reset the metric `backup_age_seconds`."""

import os
import subprocess
from pathlib import Path

import pytest

from coordd.messages.archive import RecordBackup
from coordd.messages.client import Error, Write
from coordd.messages.command import command_decoder
from tests.support.waiting import TIMEOUT_S, wait_for
from tests.unit.cli.small_cluster import SmallCluster
from tests.unit.cli.support import COORDCTL, Cli, running

pytestmark = pytest.mark.processes


def writes(server: SmallCluster) -> list[object]:
    return [command_decoder.decode(body.command) for body in server.seen if isinstance(body, Write)]


@pytest.mark.parametrize("line", ["DIR/a.snap", "DIR/a.snap --stale", "DIR --keep 1", "-"])
def test_complete_backup_is_recorded_with_one_write(cli: Cli, server: SmallCluster, tmp_path: Path, line: str) -> None:
    cli("backup", "save", *line.replace("DIR", str(tmp_path)).split())
    assert writes(server) == [RecordBackup()]


def test_backup_of_follow_is_recorded(server: SmallCluster, environment: dict[str, str], tmp_path: Path) -> None:
    with running(environment, tmp_path, *server.option, "backup", "follow", str(tmp_path)):
        wait_for(lambda: writes(server) == [RecordBackup()], "the record")


def test_no_record_sends_no_write(cli: Cli, server: SmallCluster, environment: dict[str, str], tmp_path: Path) -> None:
    cli("backup", "save", str(tmp_path / "a.snap"), "--no-record")
    with running(
        environment | {"COORD_BACKUP_NO_RECORD": "1"}, tmp_path, *server.option, "backup", "follow", str(tmp_path)
    ):
        wait_for(lambda: list(tmp_path.glob("state-*.log")), "a backup with a log")
    assert writes(server) == []


@pytest.mark.parametrize(("device", "status"), [("/dev/full", 1), (os.devnull, 0)])
def test_backup_that_is_not_stored_is_not_recorded(
    cli: Cli, server: SmallCluster, environment: dict[str, str], device: str, status: int
) -> None:
    cli("backup", "save", device, status=status)
    with open(device, "wb") as out:
        command = [*COORDCTL, *server.option, "backup", "save", "-"]
        assert subprocess.run(command, env=environment, stdout=out, check=False, timeout=TIMEOUT_S).returncode == status
    assert writes(server) == []


def test_failure_to_record_is_only_a_warning(cli: Cli, server: SmallCluster, tmp_path: Path) -> None:
    server.errors[RecordBackup] = Error("busy", "the disk is full")
    assert "the backup is complete, but" in cli("backup", "save", str(tmp_path / "a.snap"))
