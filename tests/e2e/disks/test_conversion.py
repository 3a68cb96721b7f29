"""The conversion of a state file's layout survives a power cut at each step, and a disk that fills up."""

import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from coordd.messages.command import KvPut
from coordd.state.machine import Machine
from tests.e2e.disks.disk import LoopDisk
from tests.support.small_disk import free, small_disk
from tests.support.state.harness import entry
from tests.support.state.layouts import ROWID_TABLES, create_old_file, open_unconverted, rowid_tables

pytestmark = pytest.mark.needs("mounts", "mkfs.ext4")

CUT = 9
CONVERT = f"""
import os, sys
from pathlib import Path
from coordd.state.file import layout
from coordd.state.machine import Machine
from tests.e2e.disks.disk import LoopDisk

disk, left = LoopDisk(Path(sys.argv[1])), iter(range(int(sys.argv[2])))

def step():
    if next(left, None) is None:
        disk.cut()
        os._exit({CUT})

def between_steps(function):
    return lambda *arguments: (step(), function(*arguments), step())

layout._SYNC_BYTES = 2 << 20
os.fsync, os.replace = between_steps(os.fsync), between_steps(os.replace)
Machine.open(str(disk.path / "state.db"))
"""


def write_killed_state(scratch: Path, target: Path) -> int:
    """Write the files of a killed server with the old layout, with half of the keys in the WAL. Return the digest."""
    create_old_file(scratch)
    with closing(open_unconverted(scratch)) as machine:
        for half in "ab":
            machine.checkpoint()
            puts = [KvPut(f"{number}{half}", bytes(1_500)) for number in range(1_000)]
            machine.apply(machine.applied + 1, [(1, entry(put)) for put in puts])
        for suffix in ("", "-wal"):
            Path(f"{target}{suffix}").write_bytes(Path(f"{scratch}{suffix}").read_bytes())
        return machine.digest


def test_power_cut_at_each_step_loses_nothing(tmp_path: Path) -> None:
    digest, layouts = write_killed_state(tmp_path / "scratch.db", tmp_path / "state.db"), set[bool]()
    with LoopDisk(tmp_path) as disk:
        path = disk.path / "state.db"
        for steps in range(100):
            for file in disk.path.glob("*.db*"):
                file.unlink()
            for file in tmp_path.glob("state.db*"):
                (disk.path / file.name).write_bytes(file.read_bytes())
            subprocess.run(["sync", "--file-system", str(path)], check=True)
            code = subprocess.run([sys.executable, "-c", CONVERT, str(tmp_path), str(steps)]).returncode
            if code != CUT:
                break
            disk.restore_power()
            with closing(Machine.open(str(path))) as machine:
                assert machine.digest == digest
                layouts.add(machine.file.was_converted)
            assert [file.name for file in disk.path.glob("*.db")] == ["state.db"]
            assert rowid_tables(path) == ROWID_TABLES
    assert (code, layouts) == (0, {False, True})


@pytest.mark.parametrize("free_kib", [64, 500, 3_000])
def test_disk_that_fills_up_keeps_the_old_layout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free_kib: int
) -> None:
    with small_disk(tmp_path / "disk", 40) as disk:
        digest = write_killed_state(tmp_path / "scratch.db", path := disk / "state.db")
        open_unconverted(path).close()
        (disk / "ballast").write_bytes(bytes(free(disk) - (free_kib << 10)))
        with monkeypatch.context() as patch:  # the space is taken after it was checked
            patch.setattr("coordd.state.file.layout.free_bytes", lambda _: 1 << 30)
            with closing(Machine.open(str(path))) as machine:
                assert (machine.digest, "full" in machine.file.conversion_obstacle) == (digest, True)
        assert [file.name for file in disk.glob("*.db")] == ["state.db"]
        (disk / "ballast").unlink()
        with closing(Machine.open(str(path))) as machine:
            assert (machine.digest, machine.file.was_converted) == (digest, True)
