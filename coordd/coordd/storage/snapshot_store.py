"""The files that hold the replicated state: the live database, and outgoing and incoming snapshots.

    state-<index>-<uuid>.db     a state database; raft.db names the live one
    snapshot-<uuid>.db          a copy to be sent to a follower or kept as a backup
    incoming-<digest>.part      being received; it survives a restart, so that the transfer can resume
    damaged-state.db            the last corrupt state file, kept as evidence while there is space

Names are never reused, because SQLite would apply a leftover `-wal` to a new file of that name.
This module treats a snapshot as opaque bytes with a SHA-256; the tables belong to `coordd.state`.

`build` and `IncomingSnapshot.finish` process whole files: they belong on a worker thread, release
the GIL, and are throttled (`throttle.py`). A log sync must never wait for a whole file. So `build`
syncs incrementally, `start_writeback` does the like for files that grow in other ways, and a deleted
file's space is returned in the background (`deletion.py`).
"""

import hashlib
import os
import re
import sqlite3
import uuid
from collections.abc import Callable, Collection
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import msgspec

from coordd.errors import DamagedError, DiskFullError, StorageError, invariant
from coordd.processes.file_access import exists
from coordd.processes.sqlite_errors import Failure, classify
from coordd.storage.deletion import delete_gradually
from coordd.storage.failures import storing, sync_file
from coordd.storage.files import FILE_MODE, start_writeback, sync_directory, sync_path
from coordd.storage.reserve import available_bytes
from coordd.storage.throttle import Throttle
from coordd.storage.vacuum import enable_incremental
from coordd.types import Base, Index, SnapshotMeta

SOURCE_WAL_LIMIT_BYTES = 256 * 1024 * 1024
"""How much the state's WAL may always grow during a long read, which keeps it from being reset."""
_PROGRESS_STEPS = 400
"""SQLite copies about 100 rows in this many steps. Each call of the handler takes the GIL, but more
rows could be hundreds of megabytes."""
_CHECK_STEPS = 20_000
_PACED_BYTES = 64 * 1024
_SYNC_BYTES = 8 * 1024 * 1024
_CHUNK_BYTES = 1024 * 1024
EVIDENCE = "damaged-state.db"
_SQLITE_SUFFIXES = ("", "-wal", "-shm", "-journal")
_OURS = re.compile(r"(state-\d+-[0-9a-f]{32}\.db|snapshot-[0-9a-f]{32}\.db)(-wal|-shm|-journal)?")


class SnapshotFile(msgspec.Struct, frozen=True):
    """A finished snapshot, synced and verified."""

    name: str
    size: int
    digest: str
    """SHA-256, hexadecimal."""


def wal_bytes(path: Path) -> int:
    """Return the size of a state file's WAL. SQLite reuses a checkpointed WAL from the start, so
    this is not the amount in use."""
    try:
        return path.with_name(path.name + "-wal").stat().st_size
    except FileNotFoundError:
        return 0


def is_wal_too_large(grown: int, room: Callable[[], int], limit: int = SOURCE_WAL_LIMIT_BYTES) -> bool:
    """Return whether to abort a read of the whole state, during which the WAL has `grown`.

    A new attempt would fare no better on a large and busy cluster. So beyond `limit` the read
    continues while the disk has `room` to checkpoint that growth.
    """
    return grown > limit and grown > room()


def _content_bytes(source: Path) -> int:
    """Return an upper bound on the size of a copy: all live pages, including those in the WAL. The
    file size would also count free pages."""
    with storing(source), closing(sqlite3.connect(f"{source.absolute().as_uri()}?mode=ro", uri=True)) as connection:
        pages, unused, size = (
            connection.execute(f"PRAGMA {of}").fetchone()[0] for of in ("page_count", "freelist_count", "page_size")
        )
    return int((pages - unused) * size)


def _delete_at_once(path: Path) -> None:
    path.unlink(missing_ok=True)


class SnapshotStore:
    """The state files and snapshots of one data directory."""

    def __init__(
        self,
        directory: Path,
        pace: Throttle | None = None,
        new_id: Callable[[], str] = lambda: uuid.uuid4().hex,
        reserve: int = 0,
    ) -> None:
        """`new_id` returns 32 hex digits, unique per call. `reserve` is the size of this
        directory's `Reserve`, in bytes."""
        self.directory = directory
        self.pace = pace or Throttle()
        self._new_id = new_id
        self._reserve = reserve
        self._synced: int | None = None
        """Descriptor of the state file that `sync_state` syncs."""

    def path(self, name: str) -> Path:
        return self.directory / name

    def new_name(self, index: Index) -> str:
        """Return a name for a state file that was never used before."""
        return f"state-{index}-{self._new_id()}.db"

    def build(self, source: str, wal_limit: int = SOURCE_WAL_LIMIT_BYTES) -> SnapshotFile:
        """Copy the committed state of `source`, which may be in use, into a new snapshot.

        Raises: DiskFullError, DamagedError, StorageError (including when the throttle is stopped,
        or `is_wal_too_large` with `wal_limit`). No file is left behind on error.
        """
        target = self.path(f"snapshot-{self._new_id()}.db")
        self._require_space(_content_bytes(self.path(source)), target)
        try:
            with storing(target):
                target.touch(FILE_MODE)
                self._vacuum(self.path(source), target, wal_limit)
            return self._finished(target)
        except BaseException:
            delete_gradually(target)
            raise

    def start_writeback(self, name: str) -> None:
        """Ask the kernel to begin writing the WAL of a state file that is in use. This is safe for
        SQLite's locks, which are on the database and not on its WAL."""
        start_writeback(self.path(f"{name}-wal"))

    def sync_state(self, name: str) -> None:
        """Sync a live state file. Do nothing if it can't be opened, since SQLite eventually syncs
        it too.

        The descriptor stays open until `close`, because closing it drops SQLite's locks on the
        file. Raises: StorageError.
        """
        path = self.path(name)
        if self._synced is None:
            with suppress(OSError):
                self._synced = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        if self._synced is not None:
            sync_file(self._synced, path)

    def close(self) -> None:
        """Close the descriptor that `sync_state` keeps open. Call this when the state file is no
        longer in use, or when its space is needed, but not during `sync_state`."""
        if self._synced is not None:
            os.close(self._synced)
            self._synced = None

    def room(self) -> int:
        """Return how many bytes a snapshot may take."""
        with storing(self.directory):
            return available_bytes(self.directory, self._reserve)

    def _require_space(self, size: int, path: Path) -> None:
        """Raise DiskFullError if a file of this size does not fit. An attempt would consume space
        that the log needs, fail, and be retried."""
        lacking = size - self.room()
        if lacking > 0:
            raise DiskFullError(f"no space left for {path}: free {lacking} bytes on its disk")

    def _vacuum(self, source: Path, target: Path, wal_limit: int) -> None:
        before = wal_bytes(source)
        work = self.pace.begin()
        synced = paced = 0
        failed: StorageError | None = None

        def should_abort() -> bool:
            nonlocal synced, paced, failed
            size = os.fstat(descriptor).st_size
            if size - paced < _PACED_BYTES:
                return self.pace.stopped
            paced, grown = size, wal_bytes(source) - before
            try:
                if size - synced >= _SYNC_BYTES:
                    sync_file(descriptor, target)
                    synced = size
                if is_wal_too_large(grown, self.room, wal_limit):
                    raise StorageError(
                        f"the snapshot of {source} was given up: its write-ahead log has grown by {grown} bytes,"
                        " more than is free on its disk; free some space"
                    )
            except StorageError as error:  # kept here, because SQLite will only report an interruption
                failed = error
                return True
            # Skip throttling once the WAL is large. That loads the disk, but so does its checkpoint.
            hurry = grown > wal_limit // 2
            return self.pace.stopped or not (hurry or work.reached(size))

        uri = f"{source.absolute().as_uri()}?mode=ro"
        with (
            closing(sqlite3.connect(uri, uri=True, isolation_level=None)) as connection,
            target.open("rb", buffering=0) as file,
        ):
            descriptor = file.fileno()
            connection.set_progress_handler(should_abort, _PROGRESS_STEPS)
            try:
                enable_incremental(connection)
                connection.execute("VACUUM INTO ?", (str(target),))
            except sqlite3.DatabaseError as error:
                if failed is not None:
                    raise failed from error
                if classify(error) is Failure.CORRUPT:
                    # SQLite does not report which of the two files was unreadable. The caller then
                    # verifies the state.
                    raise DamagedError(f"{source} is damaged, or {target} can't be read ({error})") from error
                if classify(error) is not Failure.INTERRUPTED:
                    raise
                raise StorageError(f"the snapshot of {source} was given up: the server is shutting down") from error

    def _finished(self, target: Path) -> SnapshotFile:
        sync_path(target)
        sync_directory(self.directory)
        digest = digest_of(target, self.pace)  # first, so that it can't vouch for damage that the checks have missed
        with (
            storing(target),
            closing(sqlite3.connect(f"{target.absolute().as_uri()}?mode=ro&immutable=1", uri=True)) as connection,
        ):
            work = self.pace.begin()
            connection.set_progress_handler(lambda: not work.pace_reads(), _CHECK_STEPS)
            # This verifies indexes too. VACUUM copies them unchecked, and digests of rows don't cover them.
            problem = connection.execute("PRAGMA integrity_check(1)").fetchone()[0]
        if problem != "ok":
            raise DamagedError(f"{target} is damaged ({problem}): check memory and disk of this host")
        return SnapshotFile(target.name, target.stat().st_size, digest)

    def receive(self, snapshot: SnapshotMeta) -> IncomingSnapshot:
        """Start or resume receiving a snapshot. Other partial snapshots are deleted, because only
        one is received at a time.

        Raises: StorageError; DiskFullError if the remainder does not fit, in which case the partial
        file is deleted.
        """
        part = self.path(f"incoming-{snapshot.digest}.part")
        self.remove_parts(but=part, at_once=snapshot.size > self.room())
        incoming = IncomingSnapshot(part, snapshot, self.path(self.new_name(snapshot.index)), self.pace)
        try:
            self._require_space(snapshot.size - incoming.offset, part)
        except DiskFullError:
            incoming.discard()
            raise
        return incoming

    def remove_parts(self, but: Path | None = None, *, at_once: bool = False) -> None:
        """Delete all partly received snapshots except `but`. With `at_once` their space is free on return."""
        delete = _delete_at_once if at_once else delete_gradually
        with storing(self.directory):
            for part in self.directory.glob("incoming-*.part"):
                if part != but:
                    delete(part)

    def read_chunk(self, name: str, offset: int, size: int) -> bytes:
        """Return a chunk of a finished file. It is short at the end of the file, and empty past the
        end."""
        path = self.path(name)
        with storing(path), path.open("rb", buffering=0) as file:
            return os.pread(file.fileno(), size, offset)

    def state_path(self, base: Base) -> str:
        """Return the path of the state to start with.

        If the file is missing, the state is rebuilt from the log. If the log has been compacted,
        the server starts with an empty in-memory state (":memory:") and waits for another server's
        state.
        """
        path = self.path(base.state_file)
        return str(path) if base.index == 0 or exists(path) else ":memory:"

    def quarantine(self, name: str) -> None:
        """Durably rename a corrupt state file and its SQLite side files to damaged-state.db,
        replacing any earlier one."""
        self.remove(EVIDENCE)
        with storing(self.path(name)):
            for suffix in _SQLITE_SUFFIXES:
                path = self.path(name + suffix)
                if exists(path):
                    path.rename(self.path(EVIDENCE + suffix))
        sync_directory(self.directory)

    def drop_evidence(self) -> bool:
        """Delete the quarantined state, whose space is needed at once. Return False if there was
        none."""
        existed = exists(self.path(EVIDENCE))
        self.remove(EVIDENCE, _delete_at_once)
        return existed

    def remove(self, name: str, delete: Callable[[Path], None] = delete_gradually) -> None:
        """Delete a database and its SQLite side files. Idempotent."""
        for path in (self.path(name + suffix) for suffix in _SQLITE_SUFFIXES):
            with storing(path):
                delete(path)

    def remove_all_but(self, names: Collection[str], delete: Callable[[Path], None] = _delete_at_once) -> list[str]:
        """Durably delete all state files and snapshots not in `names`, and return the deleted
        names. By default their space is free on return, since a start may need it.

        Never call this while a snapshot is being built. A partly received snapshot is kept, since
        its transfer may resume.
        """
        with storing(self.directory):
            files = {
                (path.name, match[1]) for path in self.directory.iterdir() if (match := _OURS.fullmatch(path.name))
            }
            removed = sorted(name for name, owner in files if owner not in names)
            for name in removed:
                delete(self.path(name))
        if removed:
            sync_directory(self.directory)
        return removed


class IncomingSnapshot:
    """A snapshot that is being received, in order. `offset` is where the next chunk begins."""

    def __init__(self, part: Path, snapshot: SnapshotMeta, target: Path, pace: Throttle) -> None:
        """Open the part. Only `SnapshotStore.receive` calls this."""
        self._part = part
        self._pace = pace
        self._target = target
        self._snapshot = snapshot
        with storing(part):
            self._descriptor = os.open(part, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, FILE_MODE)
            size = os.fstat(self._descriptor).st_size
            if size > snapshot.size:
                os.ftruncate(self._descriptor, 0)
                size = 0
        self.offset = self._written_back = size

    @property
    def name(self) -> str:
        """Return the name that the state file will have."""
        return self._target.name

    @property
    def complete(self) -> bool:
        return self.offset == self._snapshot.size

    def write(self, offset: int, chunk: bytes) -> bool:
        """Add a chunk. Returns False, without any effect, if it is not the next one or too long."""
        if offset != self.offset or not chunk or offset + len(chunk) > self._snapshot.size:
            return False
        with storing(self._part):
            written = 0
            while written < len(chunk):
                written += os.pwrite(self._descriptor, chunk[written:], offset + written)
        self.offset += len(chunk)
        return True

    def take_writeback(self) -> Callable[[], None] | None:
        """Return a job that starts writeback, if enough has arrived since the last one. It belongs
        on the thread of `finish`, so that it can't close the file after SQLite has locked it."""
        if self.offset - self._written_back < _SYNC_BYTES:
            return None
        self._written_back = self.offset
        return partial(start_writeback, self._part)

    def finish(self) -> str | None:
        """Verify, rename and sync the snapshot. Return its name, or delete it and return None if
        the digest is wrong. The digest is that of the file, not of the chunks, because the state is
        opened only after the log refers to it.

        The rename precedes the sync. If the sync fails, the file is no longer a `.part`, so the
        next boot can't treat it as received and retry the sync (rule 8). Nothing refers to it yet,
        so that boot deletes it.
        """
        invariant(self.complete, "a snapshot is finished before all of it is here", offset=self.offset)
        self.close()
        if digest_of(self._part, self._pace) != self._snapshot.digest:
            delete_gradually(self._part)
            return None
        with storing(self._part):
            self._part.rename(self._target)
        sync_path(self._target)
        sync_directory(self._target.parent)
        return self._target.name

    def close(self) -> None:
        """Close the file but keep it, so that the transfer can resume. Idempotent."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def discard(self) -> None:
        """Close and delete the file."""
        self.close()
        delete_gradually(self._part)


def digest_of(path: Path, pace: Throttle) -> str:
    """Return the SHA-256 of a file. Raises: StorageError if the throttle is stopped meanwhile."""
    work, hashed = pace.begin(), hashlib.sha256()
    with storing(path), path.open("rb", buffering=0) as file:
        while chunk := file.read(_CHUNK_BYTES):
            hashed.update(chunk)
            if not work.pace_reads():
                raise StorageError(f"{path} was not read to its end: the server is shutting down")
    return hashed.hexdigest()
