"""Tests disks on which some blocks temporarily can't be written, like a thin volume with an exhausted pool.

The kernel reports a failed writeback once to each open descriptor, and keeps the unwritten pages in its cache. The
server exits, but the next process reads those pages and syncs without an error. It must not build on them, because
they vanish at the next reboot.
"""

import os
import re
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, nullcontext, suppress
from pathlib import Path

import pytest

from coordd.errors import StorageError
from coordd.messages.command import KvPut, encode
from coordd.messages.entry import CommandHeader, encode_command
from coordd.state.file.checkpoint import checkpoint_file
from coordd.state.machine import Machine
from coordd.storage.log_store import LogStore
from coordd.storage.snapshot_store import SnapshotStore
from tests.e2e.disks.disk import LoopDisk
from tests.support.storage.raft_log import NAME, append

pytestmark = pytest.mark.needs("mounts", "mkfs.ext4")

BLOCK = 4096
IMAGE_MIB = 64
KEYS = 200
ENTRIES = 1000
STATE = "state-0-" + "0" * 32 + ".db"


class ThinDisk(LoopDisk):
    """A disk whose image is on a small tmpfs, so that punched-out blocks can't be written until `repair`."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._memory = directory / "memory"
        self._image = self._memory / "image"
        self._rest = self._memory / "rest"
        self.data = self.path / "data"

    def _format(self, mounts: ExitStack) -> None:
        self._memory.mkdir()
        _run("mount", "-t", "tmpfs", "-o", f"size={IMAGE_MIB + 8}m", "tmpfs", self._memory)
        mounts.callback(_run, "umount", "--lazy", self._memory)  # another mount namespace may still use the image
        self._image.write_bytes(bytes(IMAGE_MIB << 20))
        _run("mkfs.ext4", "-q", "-F", "-b", BLOCK, "-E", "nodiscard,lazy_itable_init=0", self._image)
        self._image.write_bytes(self._image.read_bytes())  # allocate the holes that mkfs has punched

    def break_blocks(self, file: Path, kept: int = 0) -> None:
        """Make the blocks of `file` unwritable, except for the first `kept`."""
        os.sync()
        for line in _run("filefrag", "-v", f"-b{BLOCK}", file).splitlines():
            extent = re.match(r"\s*\d+:\s*(\d+)\.\.\s*(\d+):\s*(\d+)\.\.", line)
            if extent is None:
                continue
            first, last, place = map(int, extent.groups())
            skipped = max(0, kept - first)
            if first + skipped <= last:
                offset, length = (place + skipped) * BLOCK, (last + 1 - first - skipped) * BLOCK
                _run("fallocate", "--punch-hole", "--offset", offset, "--length", length, self._image)
        _fill(self._rest)

    def break_free_blocks(self) -> None:
        filler = self.path / "filler"
        _fill(filler)
        self.break_blocks(filler)
        filler.unlink()
        os.sync()

    def repair(self) -> None:
        self._rest.unlink()

    def reboot(self) -> None:
        """Remount the disk, which discards the page cache."""
        self.unmount()
        self.mount()


def _fill(path: Path) -> None:
    with suppress(OSError), path.open("wb", buffering=0) as file:
        while file.write(bytes(BLOCK)):
            pass


def _run(*command: object) -> str:
    done = subprocess.run([str(word) for word in command], capture_output=True, text=True, check=False)
    assert done.returncode == 0, (command, done.stderr)
    return done.stdout.strip()


def _run_in_child(function: str, disk: ThinDisk) -> str:
    """Run a function of this module in a process that exits without cleanup, like a server after a disk error."""
    script = f"import {__name__} as test, os, sys; test.{function}(test.ThinDisk(test.Path(sys.argv[1]))); os._exit(0)"
    return _run(sys.executable, "-c", script, disk.path.parent)


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[ThinDisk]:
    with ThinDisk(tmp_path) as disk:
        yield disk


# --- the state ----------------------------------------------------------------------------------------------------------


def apply_up_to(machine: Machine, last: int) -> None:
    for index in range(machine.applied + 1, last + 1):
        letter = b"abc"[(index - 1) // KEYS : (index - 1) // KEYS + 1]
        entry = encode_command(CommandHeader(1, 0, 0, 0), encode(KvPut(f"k{index % KEYS:04}", letter * 3000)))
        machine.apply(index, [(1, entry)])


def state_fails(disk: ThinDisk) -> None:
    """Apply three rounds of changes, of which the last only reaches the page cache."""
    LogStore.open(disk.data, NAME)
    store = SnapshotStore(disk.data)
    machine = Machine.open(str(store.path(STATE)))
    for round_ in (1, 2):  # after two rounds the WAL has all its blocks, and restarts
        apply_up_to(machine, round_ * KEYS)
        assert machine.checkpoint()
    disk.break_blocks(store.path(f"{STATE}-wal"), kept=64)
    apply_up_to(machine, 3 * KEYS)
    store.start_writeback(STATE)
    os.sync()  # all pending writeback has failed after this
    try:
        checkpoint_file(store.path(STATE))
    except StorageError as error:
        print(error, flush=True)


def state_resumes(disk: ThinDisk) -> None:
    """Resume from the index that is on disk, as a server does by replaying its log."""
    LogStore.open(disk.data, NAME)
    path = disk.data / STATE
    machine = Machine.open(str(path))
    print(machine.applied, flush=True)
    apply_up_to(machine, 3 * KEYS)
    checkpoint_file(path)
    assert machine.checkpoint()


@pytest.mark.parametrize("reader", [False, True])
def test_rule_8_state_that_could_not_be_synced_is_not_built_on(disk: ThinDisk, reader: bool) -> None:
    """An operator's open SQLite shell must not keep the WAL index of the lost pages alive."""
    assert "can't be written" in _run_in_child("state_fails", disk), (
        "a checkpoint must report an earlier writeback error"
    )
    disk.repair()
    with (
        closing(sqlite3.connect(f"{(disk.data / STATE).as_uri()}?mode=ro", uri=True))
        if reader
        else nullcontext() as shell
    ):
        if shell is not None:
            shell.execute("SELECT count(*) FROM digests").fetchone()
        assert 2 * KEYS <= int(_run_in_child("state_resumes", disk)) < 3 * KEYS
    disk.reboot()
    machine = Machine.open(str(disk.data / STATE))
    applied = machine.applied
    machine.close()
    assert applied == 3 * KEYS


# --- the log ------------------------------------------------------------------------------------------------------------


def write_up_to(store: LogStore, last: int) -> None:
    while store.last < last:
        store.write([append(store.last + 1, store.last + 1, ["entry"] * 10, size=3000)])


def log_fails(disk: ThinDisk) -> None:
    """Leave acknowledged entries in the WAL, while raft.db can't grow."""
    store = LogStore.open(disk.data, NAME)
    store.recover()
    write_up_to(store, ENTRIES // 2)
    store.checkpoint()
    write_up_to(store, ENTRIES)
    disk.break_free_blocks()
    try:
        store.checkpoint()
    except StorageError as error:
        print(error, flush=True)


def log_resumes(disk: ThinDisk) -> None:
    try:
        store = LogStore.open(disk.data, NAME)
    except StorageError as error:
        print(error, flush=True)
        return
    assert store.recover().tail.last == ENTRIES
    write_up_to(store, ENTRIES + 10)


def test_rule_8_failed_log_checkpoint_loses_nothing(disk: ThinDisk) -> None:
    assert "can't be used" in _run_in_child("log_fails", disk)
    disk.repair()
    if refusal := _run_in_child("log_resumes", disk):  # some kernels can't read such a block until the next mount
        assert refusal.startswith(f"{disk.data}/raft.db can't be used (Input/output error)")
        disk.reboot()
        assert not _run_in_child("log_resumes", disk)
    disk.reboot()
    store = LogStore.open(disk.data, NAME)
    recovered = store.recover()
    store.close()
    assert (recovered.tail.last, recovered.forgot) == (ENTRIES + 10, False)
