"""A server's data directory, with power failures and bit flips.

At a power failure the files are copied to a new directory, possibly torn, and the next incarnation opens the copy.
So files that the old store still has open can do no harm. Synced data survives. Of unsynced data and directory
entries, any part may survive.
"""

import contextlib
import os
import shutil
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

from coordd.errors import CoorddError, DamagedError, DiskFullError
from coordd.server.snapshots.resync import has_other_voter
from coordd.state.machine import examine
from coordd.storage import log_store, snapshot_store
from coordd.storage.files import sync_directory, sync_path
from coordd.storage.high_water import HighWater, Mark
from coordd.storage.identity import Identity
from coordd.storage.journal import COPY_BYTES, JOURNAL, Journal
from coordd.storage.log_store import LogStore
from coordd.storage.recovery import Recovered
from coordd.storage.resync import discard_log
from coordd.storage.snapshot_store import SnapshotStore
from coordd.storage.throttle import Throttle
from coordd.storage.writer import CompactLog, InstallBase, Job
from coordd.types import Index, LogWrite
from tests.correctness.sim.randomness import SeededRandom
from tests.correctness.sim.virtual.disk_health import DiskHealth
from tests.correctness.sim.virtual.environment import Environment
from tests.correctness.sim.virtual.machine import WatchedMachine
from tests.correctness.sim.virtual.snapshot_store import VirtualSnapshotStore
from tests.correctness.sim.virtual.torn_writes import mixed, torn
from tests.correctness.sim.virtual.worker import VirtualWorker, Work
from tests.correctness.sim.virtual.writer import VirtualWriter
from tests.support.storage.wal import read_frames

_WAL = "raft.db-wal"
_DATABASE = "raft.db"
_MARK = "high_water"
_HEADER = 32
"""The size of a WAL's header, which SQLite syncs before it writes any frame."""


TRIES = 50
"""The number of random offsets to try in search of a nonzero byte to corrupt."""


class _PowerLost(BaseException):
    """Raised inside production code at the point where the power fails."""


class Disk:
    def __init__(self, env: Environment, host: str, rng: SeededRandom) -> None:
        self._env = env
        self._host = host
        self._rng = rng
        self._copies = 0
        self.health = DiskHealth()
        self.state_damage = ""
        """The corruption that `open` found in the state, which must then be replaced."""
        self.verified: WatchedMachine | None = None
        """The state that `open` verified, if it can be used as it is."""
        self.flipped = False
        """Whether the log, journal or mark has had a bit flip. Their redundancy covers only one."""
        self._synced = b"", 0
        """Header and length of the state's WAL when it was last synced."""
        self.directory = env.directory / f"{host}-0"

    @property
    def files(self) -> SnapshotStore:
        pace = Throttle(clock=lambda: 0.0, wait=lambda _: None)
        return VirtualSnapshotStore(self.directory, pace, lambda: f"{self._rng.getrandbits(128):032x}", self.health)

    def open(self) -> LogStore:
        """Open the log store and verify the state file, as the daemon does. A new directory gets a seeded identity."""

        def identity(name: str) -> Identity:
            return Identity(name, f"{self._rng.getrandbits(128):032x}")

        def approve(identity: Identity, recovered: Recovered) -> None:
            if not recovered.base.state_file:
                return
            try:
                self.verified = WatchedMachine.open_as_it_is(str(self.directory / recovered.base.state_file))
            except DamagedError as error:
                if not has_other_voter(recovered.newest_configuration, identity.server):
                    raise
                self.state_damage = str(error)

        self.state_damage, self.verified = "", None

        tuning = self._env.tuning
        with (
            mock.patch.object(log_store, "new_identity", identity),
            mock.patch.object(log_store, "next_boot", lambda last: last + 1),
        ):
            return LogStore.open(
                self.directory, self._host, tail_bytes=tuning.tail_bytes, wal_limit=tuning.wal_limit, approve=approve
            )

    def flip(self) -> str:
        """Flip one bit in one file, and return the kind of file, or "" if there is none.

        The log, journal and high-water mark get at most one flip per disk. State files can get any number.
        """
        names = sorted(path.name for path in self.directory.iterdir() if path.name.startswith("state-"))
        states = [name for name in names if name.endswith(".db")]
        wals = [name for name in names if name.endswith("-wal")]
        files = {"state": states, "state wal": wals}
        if not self.flipped:
            files |= {"log": [_DATABASE], "log wal": [_WAL], "journal": [JOURNAL], "mark": [_MARK]}
        candidates = [(kind, name) for kind, all_names in files.items() for name in all_names if self._content(name)]
        if not candidates:
            return ""
        (chosen,) = self._rng.choices(candidates, [4 if kind == "log wal" else 1 for kind, _ in candidates])
        kind, name = chosen
        self.flipped |= not kind.startswith("state")
        path = self.directory / name
        content = path.read_bytes()
        offsets = (self._rng.randrange(len(content)) for _ in range(TRIES))
        self._flip_bit(
            path, next((offset for offset in offsets if content[offset]), 0)
        )  # most of a small database is empty
        return kind

    def end_of_log(self) -> int:
        """Return the offset at which the last transaction in the log's WAL ends."""
        return read_frames(self.directory / _WAL).end

    def lose_transaction(self, end: int) -> bool:
        """Flip a bit in the WAL transaction that ends at `end`, which loses it and all later ones.

        Return False if the WAL was reset since, or if this disk has already had its flip.
        """
        path = self.directory / _WAL
        wal = read_frames(path)
        if self.flipped or not wal.page_size < end <= wal.end:
            return False
        self.flipped = True
        self._flip_bit(path, end - self._rng.randint(1, wal.page_size))
        return True

    def _flip_bit(self, path: Path, offset: int) -> None:
        with path.open("r+b") as file:
            file.seek(offset)
            (byte,) = file.read(1)
            file.seek(offset)
            file.write(bytes([byte ^ 1 << self._rng.randrange(8)]))

    def damage(self, state_file: str) -> str:
        """Return the corruption that a reader of this state file would find now, or "".

        A flipped bit in a WAL frame that no reader needs is only found at the next start.
        """
        try:
            examine(str(self.directory / state_file))
        except DamagedError as error:
            return str(error)
        return ""

    def resync(self) -> bool:
        """Discard the log, as the operator's resync command does. Return False if the high-water mark is corrupt."""
        try:
            discard_log(self.directory, self._host)
        except DamagedError:
            return False
        return True

    def wipe(self) -> None:
        """Replace the disk of a stopped server, which will start with a new ID."""
        shutil.rmtree(self.directory)
        self._renew()

    def _renew(self) -> Path:
        self._copies += 1
        self.directory = self._env.directory / f"{self._host}-{self._copies}"
        return self.directory

    # --- power failures ---

    def power_off(self, writer: VirtualWriter, worker: VirtualWorker | None = None, state_file: str = "") -> str:
        """Simulate a power failure or a kill, and return what happened to the work in progress."""
        jobs, work, old = writer.end(), worker.end() if worker else None, self.directory
        if jobs and (work is None or self._rng.happens(0.5)):
            fate = self._interrupt_jobs(writer, jobs)
        elif work is not None:
            fate = self._interrupt_work(work, state_file)
        else:
            fate = "idle"
        if self.directory == old:
            self._copy()
        if state_file and fate != "checkpoint torn":
            self._lose_state(f"{state_file}-wal")
        for part in sorted(self.directory.glob("incoming-*.part")):
            self._lose_unsynced(part)
        writer.log.abandon()
        self._release(old)
        return fate

    def leave(self) -> None:
        """Move to a copy of the directory after the process exited without closing its log."""
        old = self.directory
        self._copy()
        self._release(old)

    def _release(self, old: Path) -> None:
        for connection in log_store._abandoned:
            connection.close()
        log_store._abandoned.clear()
        shutil.rmtree(old)

    def _copy(self) -> None:
        """Switch to a copy of the directory, so that later writes through open files are lost."""
        old = self.directory
        shutil.copytree(old, self._renew())

    def _content(self, name: str) -> bytes:
        path = self.directory / name
        return path.read_bytes() if path.exists() else b""

    def state_synced(self, state_file: str) -> None:
        """Record that SQLite has synced the state's WAL, as it does before a checkpoint."""
        path = self.directory / f"{state_file}-wal"
        if path.exists():
            with path.open("rb") as file:
                self._synced = file.read(_HEADER), path.stat().st_size

    def applied_without_wal(self, state_file: str) -> Index | None:
        """Return the applied index in the state file without its WAL, or None if the file is unreadable."""
        alone = f"file:{self.directory / state_file}?mode=ro&immutable=1"
        try:
            with contextlib.closing(sqlite3.connect(alone, uri=True)) as file:
                return Index(file.execute("SELECT applied FROM meta").fetchone()[0])
        except sqlite3.Error, TypeError, ValueError:
            return None

    def _lose_state(self, name: str) -> None:
        """Keep, drop or tear the unsynced part of the state's WAL."""
        fate, wal = self._rng.choice(["kept", "kept", "lost", "torn"]), self._content(name)
        if fate == "kept" or not wal:
            return
        header, length = self._synced
        synced = wal[: length if header == wal[:_HEADER] else _HEADER]  # a different header means a reset WAL
        (self.directory / name).write_bytes(synced if fate == "lost" else torn(synced, wal, self._rng))
        (self.directory / name.replace("-wal", "-shm")).unlink(missing_ok=True)

    def _lose_unsynced(self, path: Path) -> None:
        """Keep, delete, empty or tear a file that was never synced."""
        fate = self._rng.choice(["kept", "gone", "empty", "torn"])
        if fate == "gone":
            path.unlink()
        elif fate != "kept":
            path.write_bytes(b"" if fate == "empty" else torn(b"", path.read_bytes(), self._rng))

    # --- power failure during a log write ---

    def _interrupt_jobs(self, writer: VirtualWriter, jobs: list[Job]) -> str:
        """Draw how far the log writer's current jobs get, and perform that part."""
        fate = self._rng.choice(["lost", "done", "torn", "torn", "mark torn"])
        writes = [job for job in jobs if isinstance(job, LogWrite)]
        (first, *_) = jobs
        if fate == "lost":
            return fate
        if isinstance(first, InstallBase | CompactLog):
            self._env.invariants.base_interrupted(writer.server, first.base)  # resolved at the next start
        elif not writes:
            return "lost"
        before = {name: self._content(name) for name in (_WAL, _DATABASE)}
        try:
            with self._power_lost_at_the_mark(fate, before) as lost:
                if writes:
                    writer.log.write(writes)
                elif isinstance(first, InstallBase):
                    writer.log.install(first.base)
                elif isinstance(first, CompactLog):
                    writer.log.set_base(first.base)
        except DiskFullError:
            return "lost"
        if not lost and (writes or isinstance(first, InstallBase) or fate != "torn"):
            return "done"
        if lost in ([], ["torn"]):
            self._copy_torn(before)
        return "torn"

    @contextlib.contextmanager
    def _power_lost_at_the_mark(self, fate: str, before: dict[str, bytes]) -> Iterator[list[str]]:
        """Fail the power at the next write of the high-water mark or the journal, which is then lost or torn.

        Yield a list that names the lost write once there is one.
        """
        lost: list[str] = []
        real_write, real_write_record = HighWater.write, Journal.write

        def write_record(journal: Journal, content: bytes) -> None:
            old = self._content(JOURNAL)
            real_write_record(journal, content)
            if fate != "done":
                new = self._content(JOURNAL)
                lost.append("journal torn")
                self._copy()
                halves = slice(COPY_BYTES), slice(COPY_BYTES, None)
                (self.directory / JOURNAL).write_bytes(
                    b"".join(mixed(old[half], new[half], self._rng) for half in halves)
                )
                raise _PowerLost

        def write(high_water: HighWater, new: Mark) -> None:
            lowering = all(self._content(name) == content for name, content in before.items())
            if fate == "done" or (lowering and (fate == "torn" or self._rng.happens(0.5))):
                real_write(high_water, new)
            elif fate == "torn":
                lost.append("torn")
                raise _PowerLost
            else:
                old = self._content(_MARK)
                real_write(high_water, new)
                lost.append("mark torn")
                self._copy()
                (self.directory / _MARK).write_bytes(_torn_slot(old, self._content(_MARK), self._rng))
                raise _PowerLost

        with (
            mock.patch.object(HighWater, "write", write),
            mock.patch.object(Journal, "write", write_record),
            contextlib.suppress(_PowerLost),
        ):
            yield lost

    def _copy_torn(self, before: dict[str, bytes]) -> None:
        """Switch to a copy in which the last WAL transaction may be torn."""
        self._copy()
        wal, database = self._content(_WAL), self._content(_DATABASE)
        if database == before[_DATABASE] and not self._rng.happens(0.25):
            (self.directory / _WAL).write_bytes(torn(wal[:_HEADER] + before[_WAL][_HEADER:], wal, self._rng))

    # --- power failure during background work ---

    def _interrupt_work(self, work: Work, state_file: str) -> str:
        """Run a snapshot or checkpoint job, and fail the power before a random sync or after the last one."""
        before, names = self._content(state_file), set(os.listdir(self.directory))
        syncs = self._rng.randint(0, 2)

        def reached() -> bool:
            nonlocal syncs
            syncs -= 1
            return syncs < 0

        def before_file(path: Path) -> None:
            if not reached():
                return sync_path(path)
            self._copy()
            self._lose_unsynced(self.directory / path.name)
            raise _PowerLost

        def before_directory(directory: Path) -> None:
            if not reached():
                return sync_directory(directory)
            self._copy()
            self._lose_names(names)
            raise _PowerLost

        try:
            with (
                mock.patch.object(snapshot_store, "sync_path", before_file),
                mock.patch.object(snapshot_store, "sync_directory", before_directory),
            ):
                work()
        except _PowerLost:
            return "snapshot torn"
        except CoorddError:
            return "helper failed"
        after = self._content(state_file)
        if after == before or not self._rng.happens(0.7):
            return "helper done"
        self._copy()
        (self.directory / state_file).write_bytes(mixed(before, after, self._rng))
        return "checkpoint torn"

    def _lose_names(self, before: set[str]) -> None:
        """Possibly undo the file creations and renames that were not synced."""
        if self._rng.happens(0.5):
            return
        now = set(os.listdir(self.directory))
        old, new = sorted(before - now), sorted(now - before)
        for made in new:
            if old and made.startswith("state-") and made.endswith(".db"):
                (self.directory / made).rename(self.directory / old.pop())
            else:
                (self.directory / made).unlink()


def _torn_slot(before: bytes, after: bytes, rng: SeededRandom) -> bytes:
    """Return the file with the changed slot written only up to a random byte."""
    differs = [offset for offset, (old, new) in enumerate(zip(before, after, strict=True)) if old != new]
    cut = rng.randint(differs[0], differs[-1] + 1) if differs else 0
    return after[:cut] + before[cut:]
