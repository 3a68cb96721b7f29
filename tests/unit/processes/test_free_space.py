"""Free space includes the blocks that a file system keeps for root only if this process can use them."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from coordd.processes import free_space

HOST, ROOTLESS = "         0          0 4294967295\n", "0 1000 1\n1 100000 65536\n"


@pytest.mark.parametrize(
    ("user", "uid_map", "inodes", "blocks"),
    [
        pytest.param(0, HOST, 100, 50, id="root"),
        pytest.param(0, None, 100, 50, id="root without user namespaces"),
        pytest.param(1000, HOST, 100, 2, id="another user"),
        pytest.param(0, ROOTLESS, 100, 2, id="root of a rootless container"),
        pytest.param(0, HOST, 0, 2, id="root on btrfs"),
    ],
)
def test_free_space_counts_only_usable_blocks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, user: int, uid_map: str | None, inodes: int, blocks: int
) -> None:
    disk = SimpleNamespace(f_blocks=1000, f_bfree=50, f_bavail=2, f_frsize=4096, f_files=inodes)
    if uid_map is not None:
        (tmp_path / "uid_map").write_text(uid_map)
    with monkeypatch.context() as patch:
        patch.setattr(free_space, "_UID_MAP", tmp_path / "uid_map")
        patch.setattr(os, "statvfs", lambda path: disk)
        patch.setattr(os, "geteuid", lambda: user)
        assert free_space.free_bytes(tmp_path) == blocks * 4096
