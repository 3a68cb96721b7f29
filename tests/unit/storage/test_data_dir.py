"""The data directory: its permissions, its lock, and the identity of its server."""

import itertools
import json
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest

from coordd.errors import InUseError, StorageError
from coordd.storage.identity import read_identity
from coordd.storage.log_store import LogStore
from tests.support.storage.raft_log import NAME, copy_of, filled, fingerprint, scribble

HOLD = """
import sys
from pathlib import Path
from coordd.storage.log_store import LogStore
store = LogStore.open(Path(sys.argv[1]), "s1")
print("open", flush=True)
sys.stdin.read()
"""

OPEN_AS_NOBODY = """
import os, sys
from pathlib import Path
from coordd.errors import StorageError
from coordd.storage.log_store import LogStore
os.setgroups([]); os.setgid(65534); os.setuid(65534)
try:
    LogStore.open(Path(sys.argv[1]), "s1")
except StorageError as error:
    print(error)
"""


def test_new_data_dir_is_private(tmp_path: Path) -> None:
    filled(tmp_path / "deep" / "data", 1)
    assert (tmp_path / "deep" / "data").stat().st_mode & 0o777 == 0o700
    assert {path.stat().st_mode & 0o777 for path in (tmp_path / "deep" / "data").iterdir()} == {0o600}


def test_data_dir_is_made_private_unless_it_has_other_files(tmp_path: Path) -> None:
    directory = tmp_path / "data"
    directory.mkdir(mode=0o755)
    filled(directory, 1).close()
    assert directory.stat().st_mode & 0o777 == 0o700
    directory.chmod(0o755)
    LogStore.open(directory, NAME).close()
    assert directory.stat().st_mode & 0o777 == 0o700
    home = tmp_path / "home"
    home.mkdir(mode=0o755)
    (home / "letters").touch()
    with pytest.raises(StorageError, match="use a dedicated directory"):
        LogStore.open(home, NAME)
    assert home.stat().st_mode & 0o777 == 0o755


def test_incarnation_is_stable_and_boot_number_rises(tmp_path: Path) -> None:
    first = LogStore.open(tmp_path / "data", NAME)
    first.close()
    second = LogStore.open(tmp_path / "data", NAME)
    second.close()
    assert first.identity.incarnation == second.identity.incarnation
    assert len(first.identity.incarnation) == 32
    assert first.identity.boot == 1 < second.identity.boot
    other = LogStore.open(tmp_path / "other", NAME)
    assert other.identity.incarnation != first.identity.incarnation


def test_boot_number_rises_despite_an_old_identity_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directory = tmp_path / "data"
    LogStore.open(directory, NAME).close()
    old = (directory / "identity.json").read_bytes()
    monkeypatch.setattr(time, "time", lambda: 0.0)  # The clock was set back, so it cannot supply the number.
    for _ in range(3):
        LogStore.open(directory, NAME).close()
    (directory / "identity.json").write_bytes(old)
    store = LogStore.open(directory, NAME)
    assert store.identity.boot == 5


def test_rolled_back_data_dir_reuses_no_boot_number(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = itertools.count(1_800_000_000.0)
    monkeypatch.setattr(time, "time", lambda: next(clock))
    LogStore.open(tmp_path / "before", NAME).close()
    boots = set()
    for copy in "abc":
        store = LogStore.open(shutil.copytree(tmp_path / "before", tmp_path / copy), NAME)
        store.close()
        boots.add(store.identity.boot)
    assert len(boots) == 3


def test_data_dir_of_another_server_or_cluster_is_refused(tmp_path: Path) -> None:
    directory = tmp_path / "data"
    store = LogStore.open(directory, NAME)
    store.join("cluster-a")
    store.join("cluster-a")
    with pytest.raises(StorageError, match="belongs to cluster cluster-a, not to cluster-b"):
        store.join("cluster-b")
    store.close()
    before = fingerprint(directory)
    with pytest.raises(StorageError, match="belongs to server s1, not to s9"):
        LogStore.open(directory, "s9")
    assert fingerprint(directory) == before
    identity = read_identity(directory, NAME)
    assert identity is not None
    assert identity.cluster_id == "cluster-a"
    assert json.loads((directory / "identity.json").read_text())["name"] == NAME


def test_interrupted_first_start_is_completed(tmp_path: Path) -> None:
    directory = tmp_path / "data"
    LogStore.open(directory, NAME).close()
    (directory / "identity.json").unlink()
    again = copy_of(directory)
    assert LogStore.open(again, NAME).recover().tail.last == 0
    (directory / "high_water").unlink()
    again = copy_of(directory)
    assert LogStore.open(again, NAME).recover().tail.last == 0
    (directory / "raft.db").rename(directory / "raft.db.new")
    scribble(directory / "raft.db.new", 0, 100)
    assert LogStore.open(directory, NAME).recover().tail.last == 0


def test_data_dir_in_use_by_another_process_is_refused(tmp_path: Path) -> None:
    directory = tmp_path / "data"
    process = subprocess.Popen(
        [sys.executable, "-c", HOLD, str(directory)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    with process:
        assert process.stdout is not None
        assert process.stdout.readline() == "open\n"
        before = fingerprint(directory)
        with pytest.raises(InUseError, match="in use by another process"):
            LogStore.open(directory, NAME)
        assert fingerprint(directory) == before
        process.kill()
    store = LogStore.open(directory, NAME)
    assert store.identity.boot > 1


def test_data_dir_in_use_by_this_process_is_refused(tmp_path: Path) -> None:
    store = filled(tmp_path / "data", 1)
    with pytest.raises(InUseError):
        LogStore.open(tmp_path / "data", NAME)
    store.close()
    LogStore.open(tmp_path / "data", NAME).close()


def test_path_that_is_not_a_directory_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    for path in (tmp_path / "file", tmp_path / "file" / "below"):
        with pytest.raises(StorageError, match=str(tmp_path)):
            LogStore.open(path, NAME)


@pytest.mark.needs("root")
def test_missing_permission_is_reported(tmp_path: Path) -> None:
    directory = tmp_path / "data"
    filled(directory, 1).close()
    for path in (tmp_path, *list(tmp_path.parents)[:3]):
        if path.stat().st_uid == 0 and path.name != "tmp":
            path.chmod(path.stat().st_mode | 0o055)
    before = fingerprint(directory)
    command = [sys.executable, "-c", OPEN_AS_NOBODY, str(directory)]
    answer = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert str(directory) in answer.stdout, answer
    assert "user id 65534" in answer.stdout
    assert fingerprint(directory) == before


def test_bit_flip_never_yields_another_identity(tmp_path: Path) -> None:
    """A few flips in the JSON's whitespace are harmless."""
    store = filled(tmp_path / "data", 1)
    store.join("c" * 32)
    store.close()
    path = tmp_path / "data" / "identity.json"
    whole = path.read_bytes()
    identity = read_identity(tmp_path / "data", NAME)
    refused = 0
    for bit in range(8 * len(whole)):
        content = bytearray(whole)
        content[bit // 8] ^= 1 << bit % 8
        path.write_bytes(content)
        try:
            assert read_identity(tmp_path / "data", NAME) == identity
        except StorageError:
            refused += 1
    assert refused > 0.9 * 8 * len(whole)
