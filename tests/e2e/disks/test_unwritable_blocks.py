"""A disk of which some blocks can't be written for a while, like a volume whose pool is used up until somebody extends it.

The kernel finds out late, tells it once to each descriptor that was open, and keeps in its cache what the disk does not have.
The process ends, as it must. Whoever comes after it reads from that cache, and syncs it without an error; so nothing may be
built on it, or it is gone, or undoes what is newer, after the next reboot.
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
from tests.unit.storage.support import NAME, append

pytestmark = pytest.mark.needs("mounts", "mkfs.ext4")

BLOCK = 4096
IMAGE_MIB = 64
KEYS = 200
ENTRIES = 1000
STATE = "state-0-" + "0" * 32 + ".db"


class Disk(LoopDisk):
    """Its image is held in memory, where blocks that are taken away can't be had again before `reconnect`."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._memory = directory / "memory"
        self._image = self._memory / "image"
        self._rest = self._memory / "rest"
        self.data = self.path / "data"

    def _format(self, mounts: ExitStack) -> None:
        self._memory.mkdir()
        _run("mount", "-t", "tmpfs", "-o", f"size={IMAGE_MIB + 8}m", "tmpfs", self._memory)
        mounts.callback(_run, "umount", self._memory)
        self._image.write_bytes(bytes(IMAGE_MIB << 20))
        _run("mkfs.ext4", "-q", "-F", "-b", BLOCK, "-E", "nodiscard,lazy_itable_init=0", self._image)
        self._image.write_bytes(self._image.read_bytes())  # what was punched out as empty is there again

    def spoil(self, file: Path, kept: int = 0) -> None:
        """Nothing can be written to the blocks of `file` any more, but for the first few."""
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

    def spoil_free(self) -> None:
        """Nor to any that no file has yet."""
        filler = self.path / "filler"
        _fill(filler)
        self.spoil(filler)
        filler.unlink()
        os.sync()

    def reconnect(self) -> None:
        self._rest.unlink()

    def reboot(self) -> None:
        """What only the kernel knew is gone."""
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


def _life(function: str, disk: Disk) -> str:
    """Of a process that ends without closing anything, as a server does whose disk has failed."""
    script = f"import {__name__} as test, os, sys; test.{function}(test.Disk(test.Path(sys.argv[1]))); os._exit(0)"
    return _run(sys.executable, "-c", script, disk.path.parent)


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Disk]:
    with Disk(tmp_path) as disk:
        yield disk


# --- the state ----------------------------------------------------------------------------------------------------------


def apply_up_to(machine: Machine, last: int) -> None:
    for index in range(machine.applied + 1, last + 1):
        letter = b"abc"[(index - 1) // KEYS : (index - 1) // KEYS + 1]
        entry = encode_command(CommandHeader(1, 0, 0, 0), encode(KvPut(f"k{index % KEYS:04}", letter * 3000)))
        machine.apply(index, [(1, entry)])


def state_fails(disk: Disk) -> None:
    """A third of the changes reaches the kernel's cache only."""
    LogStore.open(disk.data, NAME)
    store = SnapshotStore(disk.data)
    machine = Machine.open(str(store.path(STATE)))
    for round_ in (1, 2):  # after two the write-ahead log has all its blocks, and begins anew
        apply_up_to(machine, round_ * KEYS)
        assert machine.checkpoint()
    disk.spoil(store.path(f"{STATE}-wal"), kept=64)
    apply_up_to(machine, 3 * KEYS)
    store.start_writeback(STATE)
    os.sync()  # whatever was begun has failed by now
    try:
        checkpoint_file(store.path(STATE))
    except StorageError as error:
        print(error, flush=True)


def state_goes_on(disk: Disk) -> None:
    """From where it is on the disk: the log has the rest."""
    LogStore.open(disk.data, NAME)
    path = disk.data / STATE
    machine = Machine.open(str(path))
    print(machine.applied, flush=True)
    apply_up_to(machine, 3 * KEYS)
    checkpoint_file(path)
    assert machine.checkpoint()


@pytest.mark.parametrize("reader", [False, True])
def test_rule_8_a_state_that_could_not_be_synced_is_not_built_on(disk: Disk, reader: bool) -> None:
    """Nor does an operator's shell, connected all the while, keep an index of what is gone."""
    assert "can't be written" in _life("state_fails", disk), "a checkpoint must be told what has failed before it"
    disk.reconnect()
    with (
        closing(sqlite3.connect(f"{(disk.data / STATE).as_uri()}?mode=ro", uri=True))
        if reader
        else nullcontext() as shell
    ):
        if shell is not None:
            shell.execute("SELECT count(*) FROM digests").fetchone()
        assert 2 * KEYS <= int(_life("state_goes_on", disk)) < 3 * KEYS
    disk.reboot()
    machine = Machine.open(str(disk.data / STATE))
    applied = machine.applied
    machine.close()
    assert applied == 3 * KEYS


# --- the log ------------------------------------------------------------------------------------------------------------


def write_up_to(store: LogStore, last: int) -> None:
    while store.last < last:
        store.write([append(store.last + 1, store.last + 1, ["entry"] * 10, size=3000)])


def log_fails(disk: Disk) -> None:
    """What is acknowledged lies in the write-ahead log, and raft.db can't grow."""
    store = LogStore.open(disk.data, NAME)
    store.recover()
    write_up_to(store, ENTRIES // 2)
    store.checkpoint()
    write_up_to(store, ENTRIES)
    disk.spoil_free()
    try:
        store.checkpoint()
    except StorageError as error:
        print(error, flush=True)


def log_goes_on(disk: Disk) -> None:
    try:
        store = LogStore.open(disk.data, NAME)
    except StorageError as error:
        print(error, flush=True)
        return
    assert store.recover().tail.last == ENTRIES
    write_up_to(store, ENTRIES + 10)


def test_rule_8_a_log_that_could_not_be_moved_into_its_file_loses_nothing(disk: Disk) -> None:
    assert "can't be used" in _life("log_fails", disk)
    disk.reconnect()
    if refusal := _life(
        "log_goes_on", disk
    ):  # some kernels read no block that they could not write, until the next mount
        assert refusal.startswith(f"{disk.data}/raft.db can't be used (Input/output error)")
        disk.reboot()
        assert not _life("log_goes_on", disk)
    disk.reboot()
    store = LogStore.open(disk.data, NAME)
    recovered = store.recover()
    store.close()
    assert (recovered.tail.last, recovered.forgot) == (ENTRIES + 10, False)
