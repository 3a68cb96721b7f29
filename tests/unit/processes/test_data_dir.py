"""Tests where a program keeps its data and how it makes them private, including on a Kubernetes volume."""

import os
from pathlib import Path

import pytest

from coordd.processes.data_dir import AGENT, SERVER, find_data, make_private

SERVICE = 8310


@pytest.fixture
def volume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a new ext4 volume that the service's user does not own."""
    monkeypatch.setattr(os, "geteuid", lambda: SERVICE)
    (tmp_path / "data" / "lost+found").mkdir(parents=True)
    return tmp_path / "data"


@pytest.mark.parametrize("mode", [0o2775, 0o777])
def test_data_gets_its_own_directory_in_a_volume_of_another_user(volume: Path, mode: int) -> None:
    volume.chmod(mode)
    assert find_data(volume, SERVER) == volume / "server"
    assert find_data(volume / "server", SERVER) == volume / "server"
    assert find_data(volume, AGENT) == volume / "agent"
    assert make_private(volume, SERVER) == "all users", "it can't be made private, so it holds no secrets"


def test_directory_of_another_user_is_used_if_only_the_service_can_read_it(
    volume: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume.chmod(0o2770)
    monkeypatch.setattr(os, "getgroups", lambda: [volume.stat().st_gid])
    assert make_private(volume, SERVER) == ""
    assert volume.stat().st_mode & 0o7777 == 0o2770


def test_existing_data_keep_their_location(volume: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (volume / "server").mkdir()
    (volume / "server" / "raft.db").touch()
    with monkeypatch.context() as as_owner:
        as_owner.undo()
        assert find_data(volume, SERVER) == volume / "server", "root finds them too"
    (volume / "identity.json").touch()
    assert find_data(volume, SERVER) == volume


def test_no_new_data_is_created_next_to_unreadable_data(volume: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Data becomes unreadable if the service is switched to another user."""

    def exists(path: Path) -> bool:
        if path.parent.name == "server":
            raise PermissionError
        return path.exists()

    monkeypatch.setattr("coordd.processes.data_dir.exists", exists)
    assert find_data(volume, SERVER) == volume / "server"


def test_root_uses_the_named_directory(volume: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Root must not create a subdirectory for itself, because the service's user could not read it."""
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    assert find_data(volume, SERVER) == volume


def test_own_directory_is_used_directly(tmp_path: Path) -> None:
    assert find_data(tmp_path, SERVER) == tmp_path
    assert find_data(tmp_path / "missing", SERVER) == tmp_path / "missing"


def test_group_access_is_removed(tmp_path: Path) -> None:
    directory = tmp_path / "server"
    (directory / "lost+found").mkdir(parents=True)
    files = [directory / name for name in SERVER.files]
    for file in files:
        file.touch()
        file.chmod(0o660)
    directory.chmod(0o2770)
    assert make_private(directory, SERVER) == ""
    assert directory.stat().st_mode & 0o7777 == 0o700
    assert {file.stat().st_mode & 0o7777 for file in files} == {0o600}


def test_shared_directory_stays_open(tmp_path: Path) -> None:
    (tmp_path / "letters").touch()
    tmp_path.chmod(0o755)
    assert make_private(tmp_path, SERVER) == "all users"
    assert tmp_path.stat().st_mode & 0o7777 == 0o755
