"""The temporary files of a backup are written and freed in steps."""

import os
from pathlib import Path

import pytest

from coordd.backups import synced_file


def test_temporary_file_is_synced_as_it_grows_and_shrinks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = list[int]()
    monkeypatch.setattr(synced_file, "_SYNC_BYTES", 10)
    monkeypatch.setattr(os, "fsync", lambda descriptor: sizes.append(os.fstat(descriptor).st_size))
    with synced_file.temporary(tmp_path) as file:
        file.writelines([b"12345"] * 7)
        file.seek(0)
        assert file.read() == b"12345" * 7
    file.close()
    assert sizes == [10, 20, 30, 30, 20, 10]
    assert list(tmp_path.iterdir()) == []
