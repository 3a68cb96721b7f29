"""A data folder, and what a power cut makes of it.

A cut-off life's files are copied to a new folder, as they were or torn, and the next life opens those: whatever the old
store still holds open can then do no harm. What was synced stays. Of the rest, log, journal, mark, state, snapshots on their way
and names, any part arrives.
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
from tests.correctness.sim.randomness import Chance
from tests.correctness.sim.virtual.condition import Condition
from tests.correctness.sim.virtual.environment import Surroundings
from tests.correctness.sim.virtual.files import VirtualFiles
from tests.correctness.sim.virtual.helper import VirtualHelper, Work
from tests.correctness.sim.virtual.machine import WatchedMachine
from tests.correctness.sim.virtual.tearing import mixed, torn
from tests.correctness.sim.virtual.writer import VirtualWriter
from tests.unit.storage.wal import read_frames

__all__ = ["Disk"]

_WAL = "raft.db-wal"
_DATABASE = "raft.db"
_MARK = "high_water"
_HEADER = 32
"""Bytes of a WAL's header, which SQLite syncs by itself before anything follows it."""


TRIES = 50
"""Places looked at for one that holds something, before a bit is flipped."""


class _PowerLost(BaseException):
    """Raised inside shipped code, where the power goes."""


class Disk:
    """One data folder at a time."""

    def __init__(self, around: Surroundings, host: str, rng: Chance) -> None:
        self._around = around
        self._host = host
        self._rng = rng
        self._copies = 0
        self.condition = Condition()
        self.state_damage = ""
        """What `open` found wrong with the state: another one must take its place."""
        self.verified: WatchedMachine | None = None
        """The state that `open` found whole, if it can be used as it is."""
        self.flipped = False
        """A bit of log or mark has turned round: what one flip damages the others must make good."""
        self._synced = b"", 0
        """Header and length of the state's WAL when it was last synced."""
        self.directory = around.folder / f"{host}-0"

    @property
    def files(self) -> SnapshotStore:
        pace = Throttle(clock=lambda: 0.0, wait=lambda _: None)
        return VirtualFiles(self.directory, pace, lambda: f"{self._rng.getrandbits(128):032x}", self.condition)

    def open(self) -> LogStore:
        """The store judges what it finds, and the state it names is examined, as the daemon does it. A new folder gets an
        identity from the seed."""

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

        tuning = self._around.tuning
        with (
            mock.patch.object(log_store, "new_identity", identity),
            mock.patch.object(log_store, "next_boot", lambda last: last + 1),
        ):
            return LogStore.open(
                self.directory, self._host, tail_bytes=tuning.tail_bytes, wal_limit=tuning.wal_limit, approve=approve
            )

    def flip(self) -> str:
        """One bit of one file turns round, seen by nobody. Returns of which; "" if there is none to take. What a server has
        promised meets that once on a disk; a state may be damaged again and again."""
        names = sorted(path.name for path in self.directory.iterdir() if path.name.startswith("state-"))
        states = [name for name in names if name.endswith(".db")]
        wals = [name for name in names if name.endswith("-wal")]
        files = {"state": states, "state wal": wals}
        if not self.flipped:
            files |= {"log": [_DATABASE], "log wal": [_WAL], "journal": [JOURNAL], "mark": [_MARK]}
        found = [(kind, name) for kind, all_names in files.items() for name in all_names if self._content(name)]
        if not found:
            return ""
        (one,) = self._rng.choices(found, [4 if kind == "log wal" else 1 for kind, _ in found])
        kind, name = one
        self.flipped |= not kind.startswith("state")
        path = self.directory / name
        content = path.read_bytes()
        places = (self._rng.randrange(len(content)) for _ in range(TRIES))
        self._turn(path, next((place for place in places if content[place]), 0))  # most of a small database is empty
        return kind

    def end_of_log(self) -> int:
        """Where the newest transaction ends in the log's WAL."""
        return read_frames(self.directory / _WAL).end

    def forget_from(self, end: int) -> bool:
        """A bit turns round in the transaction that ended there: it and all behind it are as if they had never been. False:
        the WAL has begun anew since, or this disk has had its flip."""
        path = self.directory / _WAL
        wal = read_frames(path)
        if self.flipped or not wal.page_size < end <= wal.end:
            return False
        self.flipped = True
        self._turn(path, end - self._rng.randint(1, wal.page_size))
        return True

    def _turn(self, path: Path, place: int) -> None:
        with path.open("r+b") as file:
            file.seek(place)
            (byte,) = file.read(1)
            file.seek(place)
            file.write(bytes([byte ^ 1 << self._rng.randrange(8)]))

    def damage(self, state_file: str) -> str:
        """What is wrong with this state for whoever reads it now.

        A bit of the WAL that no reader looks at may be wrong as well: a start does, and then gives the state up.
        """
        try:
            examine(str(self.directory / state_file))
        except DamagedError as error:
            return str(error)
        return ""

    def resync(self) -> bool:
        """As `coordd --refill` does it. False: it can't be done, since the mark is damaged."""
        try:
            discard_log(self.directory, self._host)
        except DamagedError:
            return False
        return True

    def wipe(self) -> None:
        """A new disk in a server that is down: it will start as somebody else."""
        shutil.rmtree(self.directory)
        self._renew()

    def _renew(self) -> Path:
        self._copies += 1
        self.directory = self._around.folder / f"{self._host}-{self._copies}"
        return self.directory

    # --- power cuts --------------------------------------------------------------------------------------------------

    def cut(self, writer: VirtualWriter, helper: VirtualHelper | None = None, state_file: str = "") -> str:
        """The power goes, or the process is killed. Returns what became of the work under way."""
        jobs, work, old = writer.end(), helper.end() if helper else None, self.directory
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
        """The process has ended by itself, but could not close its log: what it still has open does no harm."""
        old = self.directory
        self._copy()
        self._release(old)

    def _release(self, old: Path) -> None:
        for connection in log_store._abandoned:
            connection.close()  # type: ignore[attr-defined]
        log_store._abandoned.clear()
        shutil.rmtree(old)

    def _copy(self) -> None:
        """What is written from now on does not reach the disk."""
        old = self.directory
        shutil.copytree(old, self._renew())

    def _content(self, name: str) -> bytes:
        path = self.directory / name
        return path.read_bytes() if path.exists() else b""

    def state_synced(self, state_file: str) -> None:
        """SQLite has synced the state's WAL, as it does before it moves anything into the file."""
        path = self.directory / f"{state_file}-wal"
        if path.exists():
            with path.open("rb") as file:
                self._synced = file.read(_HEADER), path.stat().st_size

    def applied_without_wal(self, state_file: str) -> Index | None:
        """What the file holds alone; None if it can't be read as a state."""
        alone = f"file:{self.directory / state_file}?mode=ro&immutable=1"
        try:
            with contextlib.closing(sqlite3.connect(alone, uri=True)) as file:
                return Index(file.execute("SELECT applied FROM meta").fetchone()[0])
        except (sqlite3.Error, TypeError, ValueError):
            return None

    def _lose_state(self, name: str) -> None:
        """What was written to the state's WAL since its last sync may be lost."""
        fate, wal = self._rng.choice(["kept", "kept", "lost", "torn"]), self._content(name)
        if fate == "kept" or not wal:
            return
        header, length = self._synced
        synced = wal[: length if header == wal[:_HEADER] else _HEADER]  # one with another header was begun anew
        (self.directory / name).write_bytes(synced if fate == "lost" else torn(synced, wal, self._rng))
        (self.directory / name.replace("-wal", "-shm")).unlink(missing_ok=True)

    def _lose_unsynced(self, path: Path) -> None:
        """A file of which nothing was synced."""
        fate = self._rng.choice(["kept", "gone", "empty", "torn"])
        if fate == "gone":
            path.unlink()
        elif fate != "kept":
            path.write_bytes(b"" if fate == "empty" else torn(b"", path.read_bytes(), self._rng))

    # --- in the middle of the log writer's work ----------------------------------------------------------------------

    def _interrupt_jobs(self, writer: VirtualWriter, under_way: list[Job]) -> str:
        """Decide, and carry out what reaches the disk before the power goes."""
        fate = self._rng.choice(["lost", "done", "torn", "torn", "mark torn"])
        writes = [job for job in under_way if isinstance(job, LogWrite)]
        (first, *_) = under_way
        if fate == "lost":
            return fate
        if isinstance(first, InstallBase | CompactLog):
            self._around.invariants.in_doubt(writer.server, first.base)  # the judge finds out at the next start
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
        """Entries reach the files, the mark that would vouch for them does not, or is torn; or the one that is lowered
        before entries are replaced; or a record of the journal is torn. Yields the list of what was lost, empty while
        nothing was."""
        lost: list[str] = []
        genuine, genuine_record = HighWater.write, Journal.write

        def write_record(journal: Journal, content: bytes) -> None:
            old = self._content(JOURNAL)
            genuine_record(journal, content)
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
                genuine(high_water, new)
            elif fate == "torn":
                lost.append("torn")
                raise _PowerLost
            else:
                old = self._content(_MARK)
                genuine(high_water, new)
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
        """Of what the last transaction changed in the WAL a part arrives."""
        self._copy()
        wal, database = self._content(_WAL), self._content(_DATABASE)
        if database == before[_DATABASE] and not self._rng.happens(0.25):
            (self.directory / _WAL).write_bytes(torn(wal[:_HEADER] + before[_WAL][_HEADER:], wal, self._rng))

    # --- in the middle of the helper's work --------------------------------------------------------------------------

    def _interrupt_work(self, work: Work, state_file: str) -> str:
        """Building, verifying or moving the state's WAL: it ends before the first, second, … sync, or after the last."""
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
        """What was created or renamed and not synced may have its old name, or none."""
        if self._rng.happens(0.5):
            return
        now = set(os.listdir(self.directory))
        old, new = sorted(before - now), sorted(now - before)
        for made in new:
            if old and made.startswith("state-") and made.endswith(".db"):
                (self.directory / made).rename(self.directory / old.pop())
            else:
                (self.directory / made).unlink()


def _torn_slot(before: bytes, after: bytes, rng: Chance) -> bytes:
    """The slot that was being written, cut anywhere."""
    differs = [place for place, (one, other) in enumerate(zip(before, after, strict=True)) if one != other]
    cut = rng.randint(differs[0], differs[-1] + 1) if differs else 0
    return after[:cut] + before[cut:]
