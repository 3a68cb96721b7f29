"""What is at a path, and who may get at it."""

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


@pytest.mark.parametrize("look", [exists, is_file, is_directory])
def test_what_cannot_be_looked_at_is_an_error(tmp_path: Path, look: Callable[[Path], bool]) -> None:
    """Here the name is too long, which root meets too. A folder that may not be searched is the same for others."""
    with pytest.raises(OSError, match="too long"):
        look(tmp_path / ("n" * 300))


@pytest.mark.parametrize(
    ("mode", "group", "who"),
    [(0o400, 4711, ""), (0o440, 0, ""), (0o440, 8310, ""), (0o440, 4711, "group 4711"), (0o444, 8310, "all users")],
)
def test_group_of_the_service_is_trusted(monkeypatch: pytest.MonkeyPatch, mode: int, group: int, who: str) -> None:
    """Kubernetes gives secrets to it with mode 0440; systemd does so to root's, and names the user in a list beside that."""
    monkeypatch.setattr(os, "getgroups", lambda: [8310])
    monkeypatch.setattr(os, "getegid", lambda: 8311)
    assert others_with_access(os.stat_result((mode, 0, 0, 1, 0, group, 0, 0, 0, 0))) == who


def test_a_secret_that_others_may_read_is_named_with_the_cure(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    assert exposure(secret) == ""
    secret.touch(0o600)
    assert exposure(secret) == ""
    secret.chmod(0o644)
    assert exposure(secret) == f"{secret} has mode 0644, so all users may use it: chmod o= {secret}"
