"""Tests the checks of a path's type and permissions."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from coordd.processes.file_access import exists, exposure, is_directory, is_file, others_with_access


def test_each_kind_of_path_is_detected(tmp_path: Path) -> None:
    file, link = tmp_path / "file", tmp_path / "link"
    file.touch()
    link.symlink_to(tmp_path / "missing")
    kinds = [(exists(path), is_file(path), is_directory(path)) for path in (tmp_path, file, link, file / "below")]
    assert kinds == [(True, False, True), (True, True, False), (False, False, False), (False, False, False)]


@pytest.mark.parametrize("check", [exists, is_file, is_directory])
def test_inaccessible_path_is_an_error(tmp_path: Path, check: Callable[[Path], bool]) -> None:
    """An overlong name fails like a directory without search permission, but for root too."""
    with pytest.raises(OSError, match="too long"):
        check(tmp_path / ("n" * 300))


@pytest.mark.parametrize(
    ("mode", "group", "expected"),
    [(0o400, 4711, ""), (0o440, 0, ""), (0o440, 8310, ""), (0o440, 4711, "group 4711"), (0o444, 8310, "all users")],
)
def test_group_of_the_service_is_trusted(monkeypatch: pytest.MonkeyPatch, mode: int, group: int, expected: str) -> None:
    """Kubernetes mounts secrets with that group and mode 0440. systemd uses root's group and an ACL entry."""
    monkeypatch.setattr(os, "getgroups", lambda: [8310])
    monkeypatch.setattr(os, "getegid", lambda: 8311)
    assert others_with_access(os.stat_result((mode, 0, 0, 1, 0, group, 0, 0, 0, 0))) == expected


def test_readable_secret_is_reported_with_the_fix(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    assert exposure(secret) == ""
    secret.touch(0o600)
    assert exposure(secret) == ""
    secret.chmod(0o644)
    assert exposure(secret) == f"{secret} has mode 0644, so all users may use it: chmod o= {secret}"
