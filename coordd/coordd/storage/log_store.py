"""The on-disk log: raft.db and its high-water mark, in a directory locked by this process.

    store = LogStore.open(directory, "s1")
    recovered = store.recover()        # hard state, newest entries and configurations, for the core
    store.write([LogWrite(...), ...])  # durable when the method returns

Every method is synchronous, and its effects are durable on return. A write has three ordered steps:

1. If the write truncates the log, the mark is lowered to the truncation point and synced.
2. One SQLite transaction stores entries and hard state together (rule 3), with one fdatasync of
   the WAL.
3. The mark is raised to the new end of the log and synced. Only then may the write be acked.

After a DiskFullError nothing may be acked, and the call can be retried once there is space. After
any other StorageError the process must exit without retrying (rule 8); `abandon` leaves the files
untouched.

The store has one connection, and only one thread may use it at a time.
"""

import struct
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import msgspec

from coordd.errors import DamagedError, DiskFullError, StorageError, invariant
from coordd.processes.file_access import exists
from coordd.processes.free_space import free_bytes
from coordd.storage import vacuum
from coordd.storage.checksum import Row, chain_of, rows_of
from coordd.storage.examine import DATABASE, HIGH_WATER, WAL, examine
from coordd.storage.failures import storing
from coordd.storage.files import DirectoryLock, prepare_directory
from coordd.storage.high_water import HighWater, Mark
from coordd.storage.identity import Identity, new_identity, next_boot, read_identity, store_start, write_identity
from coordd.storage.journal import JOURNAL, read_journal
from coordd.storage.log_schema import store_base, store_hard_state
from coordd.storage.log_tail import joined
from coordd.storage.opening import create, drop_caches, examine_with_advice, open_database, prepare
from coordd.storage.recovery import Recovered, Verdict, term_runs
from coordd.storage.replay import replay
from coordd.types import Base, Index, LogSlice, LogWrite, Term

_TAIL_BYTES = 16 * 1024 * 1024
"""How much of the log's end `recover` returns by default."""
_WAL_LIMIT_BYTES = 16 * 1024 * 1024
"""A checkpoint is due when about this much was written since the last one."""
_TRIM_ENTRIES = 512
_TRIM_BYTES = 8 * 1024 * 1024
"""Limits of a compaction batch. SQLite reads each page of a deleted entry."""
_LAST_TO_TRIM = (
    "SELECT max(idx) FROM (SELECT idx, sum(size) OVER (ORDER BY idx) - size AS before"
    " FROM (SELECT idx, length(data) AS size FROM entries WHERE idx <= ? ORDER BY idx LIMIT ?)) WHERE before < ?"
)
_PAGES_OF_A_WRITE = 4
"""Upper bound on the pages that a transaction changes in addition to its entries."""
_BYTES_OF_A_ROW = 40
_PAGE_BYTES = 4096
_MIB = 1024 * 1024


class LogStore:
    """An open log, created by `open`. `fdatasyncs` counts its syncs."""

    def __init__(
        self, directory: Path, lock: DirectoryLock, identity: Identity, verdict: Verdict, wal_limit: int
    ) -> None:
        """Take over files that were examined and prepared. Only `open` calls this."""
        self.identity = identity
        self._directory = directory
        self._path = directory / DATABASE
        self._lock = lock
        self._recovered: Recovered | None = verdict.recovered
        self._base = verdict.recovered.base
        self.last = verdict.recovered.tail.last
        self._last_term = verdict.recovered.last_term
        self._chain = verdict.chain
        self._hard_state = verdict.recovered.hard_state
        self._stored_hard_state = verdict.stored_hard_state
        self._wal_limit = wal_limit
        self._unsaved_bytes = self._database_syncs = 0
        self._is_vacuum_due = False
        self._high_water = HighWater(directory / HIGH_WATER)
        self._connection = open_database(self._path, wal_limit)
        try:
            self._stored_first = self._apply_verdict(verdict)
        except DiskFullError:
            self.close()  # a full disk may be retried, even by this process
            raise
        except BaseException:
            self.abandon()
            raise

    @classmethod
    def open(
        cls,
        directory: Path,
        name: str,
        *,
        tail_bytes: int = _TAIL_BYTES,
        wal_limit: int = _WAL_LIMIT_BYTES,
        approve: Callable[[Identity, Recovered], None] = lambda identity, recovered: None,
    ) -> LogStore:
        """Open the log of server `name`, or create one in an empty or missing directory.

        `approve` is called with the recovered data before anything is modified, and may reject it
        by raising. Raises: DamagedError, InUseError, StorageError, each naming the path. No file
        has changed in that case.
        """
        vacuum.require_version()
        prepare_directory(directory)
        lock = DirectoryLock(directory)
        try:
            drop_caches(directory)
            identity = read_identity(directory, name)
            examined = examine_with_advice(directory, identity is not None, tail_bytes)
            if identity is not None and examined is not None:
                approve(identity, examined[1].recovered)
        except BaseException:
            lock.undo()
            raise
        try:
            if examined is None:
                create(directory)
                examined = examine(directory, False, tail_bytes)
            if examined is None:
                raise StorageError(f"{directory / DATABASE} disappeared right after it was created")
            mark, verdict = examined
            prepare(directory, verdict)
            identity = identity or new_identity(name)
            identity = msgspec.structs.replace(identity, boot=next_boot(max(identity.boot, mark.boot)))
            return cls(directory, lock, identity, verdict, wal_limit)
        except DiskFullError as error:
            lock.release()
            wal = directory / WAL
            needed = 1 + (wal.stat().st_size if exists(wal) else 0) // _MIB  # the WAL must fit into the database
            text = f"no space left for {directory / DATABASE}: free {needed} MiB on its disk, or enlarge the disk"
            raise DiskFullError(text) from error
        except BaseException:
            lock.release()
            raise

    @property
    def fdatasyncs(self) -> int:
        return self._database_syncs + self._high_water.syncs

    @property
    def base(self) -> Base:
        return self._base

    @property
    def directory(self) -> Path:
        return self._directory

    @property
    def mark(self) -> Mark:
        return self._high_water.mark

    def recover(self) -> Recovered:
        """Return the data that `open` recovered. May be called only once, because the result holds
        much of the log in memory."""
        recovered, self._recovered = self._recovered, None
        invariant(recovered is not None, "recover was called a second time")
        assert recovered is not None
        return recovered

    def join(self, cluster_id: str) -> None:
        """Store which cluster this server belongs to. Raises: StorageError if it is another one."""
        joined = self.identity.joined(cluster_id)
        if joined != self.identity:
            write_identity(self._directory, joined)
            self.identity = joined

    # --- Writing ------------------------------------------------------------------------------------------------------

    def write(self, writes: Sequence[LogWrite]) -> None:
        """Store any number of writes in one transaction."""
        invariant(len(writes) > 0, "an empty write")
        before = self._hard_state
        self._hard_state = writes[-1].hard_state
        first, rows = self._rows(writes)
        try:
            with self._lowered_mark(first - 1):
                self._store(first, rows)
        except DiskFullError:
            self._hard_state = before
            raise
        self._raise_mark()

    def _rows(self, writes: Sequence[LogWrite]) -> tuple[Index, list[Row]]:
        """Return the index of the first new entry, and the rows to store from there on. Older
        entries from that index on are replaced."""
        piece = joined([write.slice for write in writes], self.last) or LogSlice(self.last + 1, [], ())
        invariant(
            self._base.index < piece.first,
            "entries that do not continue the log",
            first=piece.first,
            base=self._base.index,
        )
        before = self._chain if piece.first > self.last else self._term_and_chain(piece.first - 1)[1]
        return piece.first, list(rows_of(piece, before))

    def _store(self, first: Index, rows: list[Row]) -> None:
        with self._transaction():
            if first <= self.last:
                self._connection.execute("DELETE FROM entries WHERE idx >= ?", (first,))
            self._connection.executemany("INSERT INTO entries VALUES (?, ?, ?, ?, ?)", rows)
            if self._hard_state != self._stored_hard_state:
                store_hard_state(self._connection, self._hard_state)
        self._stored_hard_state = self._hard_state
        if rows:
            self.last, self._last_term, self._chain = rows[-1][0], rows[-1][1], rows[-1][4]
        self._unsaved_bytes += sum(len(row[3]) for row in rows) + _BYTES_OF_A_ROW * len(rows)

    def install(self, base: Base) -> None:
        """Delete all entries and restart the log after `base`, the position of a received
        snapshot."""
        with self._lowered_mark(base.index - 1), self._transaction():
            self._connection.execute("DELETE FROM entries")
            store_base(self._connection, base)
        self._base, self.last, self._last_term, self._chain = base, base.index, base.term, base.chain
        self._stored_first = base.index + 1
        self._raise_mark()

    # --- The mark -----------------------------------------------------------------------------------------------------

    @contextmanager
    def _lowered_mark(self, last: Index) -> Iterator[None]:
        """Lower the mark to `last` before later entries are truncated, and restore it if a full
        disk leaves the log unchanged. During a resync the mark is not lowered, since it records
        what was acked."""
        mark = self._high_water.mark
        if not mark.refilling and mark.last > last:
            term, chain = self._term_and_chain(last) if last >= self._base.index else (0, 0)
            self._high_water.write(msgspec.structs.replace(mark, last=max(last, 0), last_term=term, chain=chain))
        try:
            yield
        except DiskFullError:
            if self._high_water.mark != mark:
                with suppress(DiskFullError):
                    self._high_water.write(mark)
            raise

    def _raise_mark(self) -> None:
        """Raise the mark to the end of the log. During a resync the mark keeps the acked position
        until the log reaches it again (`Replica.lacks_acknowledged_entries`)."""
        mark = self._high_water.mark
        resyncing = mark.refilling and (self._last_term, self.last) < (mark.last_term, mark.last)
        hard, boot = self._hard_state, self.identity.boot
        current = Mark(self.last, self._last_term, self._chain, hard.term, hard.vote, boot, journal=mark.journal)
        acked = msgspec.structs.replace(current, last=mark.last, last_term=mark.last_term, chain=0, refilling=True)
        self._high_water.write(acked if resyncing else current)

    def name_journal(self, number: int) -> None:
        """Write the number of a journal, or 0, into both slots of the mark. Raises: DiskFullError,
        StorageError."""
        mark = msgspec.structs.replace(self._high_water.mark, journal=number)
        for _ in range(2):
            self._high_water.write(mark)

    # --- Reading ------------------------------------------------------------------------------------------------------

    def read(self, first: Index, max_bytes: int) -> tuple[Term, LogSlice] | None:
        """Return the term before `first`, and the entries from there on that fit into `max_bytes`.
        At least one entry is returned if there is any. Returns None if the entries are compacted.
        Raises: DamagedError if an entry does not match its checksum."""
        if first <= self._base.index:
            return None
        if first > self.last + 1:
            return 0, LogSlice(first, [], ())
        previous_term, chain = self._term_and_chain(first - 1)
        terms: list[Term] = []
        entries: list[bytes] = []
        size = 0
        query = "SELECT idx, term, data, chain FROM entries WHERE idx >= ? ORDER BY idx"
        with storing(self._path), closing(self._connection.execute(query, (first,))) as rows:
            for index, term, data, stored in rows:
                chain = self._verified(chain, index, term, data, stored)
                if index != first + len(entries):
                    raise self._missing(first + len(entries))
                size += len(data)
                if entries and size > max_bytes:
                    break
                terms.append(term)
                entries.append(data)
            else:
                if first + len(entries) <= self.last:
                    raise self._missing(first + len(entries))
        return previous_term, LogSlice(first, entries, term_runs(first, terms))

    def chain_at(self, index: Index) -> int | None:
        """Return the chain at an index, or None if the entry is compacted or does not exist yet."""
        return self._term_and_chain(index)[1] if self._base.index <= index <= self.last else None

    def _term_and_chain(self, index: Index) -> tuple[Term, int]:
        """Return term and chain of the entry at `index`, which may be the base. Both are verified,
        because other servers rely on them."""
        if index == self._base.index:
            return self._base.term, self._base.chain
        query = "SELECT idx, term, data, chain FROM entries WHERE idx IN (?, ?) ORDER BY idx"
        with storing(self._path):
            rows = self._connection.execute(query, (index - 1, index)).fetchall()
        if not rows or rows[-1][0] != index or (len(rows) < 2 and index - 1 > self._base.index):
            raise self._missing(index)
        before = self._base.chain if index - 1 == self._base.index else rows[0][3]
        return rows[-1][1], self._verified(before, *rows[-1])

    def _verified(self, before: object, index: Index, term: Term, data: bytes, stored: int) -> int:
        """Verify and return the chain of an entry just read. A corrupt row may hold values of any
        type. Raises: DamagedError on a mismatch."""
        with suppress(TypeError, ValueError, struct.error):
            if chain_of(before, index, term, data) == stored:  # type: ignore[arg-type]  # see above
                return stored
        raise DamagedError(f"{self._path} is damaged (entry {index} does not match its checksum)")

    def _missing(self, index: Index) -> DamagedError:
        return DamagedError(f"{self._path} is damaged (entry {index} is missing)")

    # --- --- Compaction and maintenance -----------------------------------------------------------------------------------

    def compact(self, base: Base) -> Base:
        """Set the base and delete all entries up to it at once. See `set_base`."""
        completed = self.set_base(base)
        while self._stored_first <= self._base.index:
            self._trim()
        return completed

    def set_base(self, base: Base) -> Base:
        """Durably compact the log up to `base.index`; `upkeep` deletes the rows later. Return the
        base with term and chain filled in. If the caller supplies them, they must match the log."""
        invariant(self._base.index <= base.index <= self.last, "a base outside the log", base=base, last=self.last)
        term, chain = self._term_and_chain(base.index)
        invariant(base.term in (0, term) and base.chain in (0, chain), "a base of another history", base=base)
        completed = msgspec.structs.replace(base, term=term, chain=chain)
        with self._transaction():
            store_base(self._connection, completed)
        self._base = completed
        return completed

    @property
    def upkeep_due(self) -> bool:
        return self._unsaved_bytes >= self._wal_limit or self._stored_first <= self._base.index or self._is_vacuum_due

    def upkeep(self, new_slice: vacuum.NewSlice = vacuum.endless_slice) -> None:
        """Do one short maintenance task: a checkpoint, one compaction batch, or one slice of a vacuum."""
        if self._unsaved_bytes >= self._wal_limit:
            self.checkpoint()
        elif self._stored_first <= self._base.index:
            self._trim()
            if self._stored_first > self._base.index:
                self._vacuum(new_slice)
        elif self._is_vacuum_due:
            self._vacuum(new_slice)

    def _vacuum(self, new_slice: vacuum.NewSlice) -> None:
        self._is_vacuum_due = False  # after a failure, the next compaction tries again
        self._is_vacuum_due = vacuum.reclaim(self._connection, self._path, self.checkpoint, new_slice)

    def checkpoint(self, mode: str = "RESTART") -> None:
        """Checkpoint the WAL into raft.db. The WAL file is kept, since overwriting it is cheaper
        than growing a new one.

        Raises: DiskFullError if raft.db can't grow. This is checked first, because an attempt would
        consume all free space and then fail.
        """
        with storing(self._path):
            lacking = self._growth() - free_bytes(self._directory)
            if lacking > 0:
                raise DiskFullError(f"no space left for {self._path}: free {lacking} bytes on its disk")
            busy, frames, moved = self._connection.execute(f"PRAGMA wal_checkpoint({mode})").fetchone()
        if busy or frames != moved:
            raise StorageError(f"{self._path} can't be checkpointed ({moved} of {frames} pages): restart the server")
        self._database_syncs += 2
        self._unsaved_bytes = 0

    def _growth(self) -> int:
        """Return by how many bytes raft.db will grow when the WAL is moved into it."""
        pages, page_bytes = (
            self._connection.execute(f"PRAGMA {number}").fetchone()[0] for number in ("page_count", "page_size")
        )
        return max(0, int(pages * page_bytes) - self._path.stat().st_size)

    def _trim(self) -> None:
        """Delete one batch of compacted entries. This is not synced: entries that reappear after a
        crash are deleted again."""
        with storing(self._path):
            limits = self._base.index, _TRIM_ENTRIES, _TRIM_BYTES
            stop = self._connection.execute(_LAST_TO_TRIM, limits).fetchall()[0][0] or self._base.index
            self._connection.execute("PRAGMA synchronous=NORMAL")
        try:
            with self._transaction(synced=False):
                self._connection.execute("DELETE FROM entries WHERE idx <= ?", (stop,))
        finally:
            with storing(self._path):
                self._connection.execute("PRAGMA synchronous=FULL")
        self._stored_first = stop + 1

    # --- --- Startup and shutdown -----------------------------------------------------------------------------------------

    def _apply_verdict(self, verdict: Verdict) -> Index:
        """Bring the files into the state that the verdict describes. Returns the index of the first
        stored entry, which may lie below the base."""
        records = read_journal(self._directory / JOURNAL, self._high_water.mark)
        if records.newest:
            with suppress(DiskFullError):
                self.checkpoint("TRUNCATE")  # the records may need the space of the WAL
            with self._transaction():
                self._high_water.mark = replay(self._connection, self._path, self._high_water.mark, records)
        with storing(self._path):
            first, last = self._connection.execute("SELECT min(idx), max(idx) FROM entries").fetchone()
        if max(last or 0, self._base.index) != verdict.stored_last:
            raise DamagedError(f"{self._path} ends at {last}, though its files were read up to {verdict.stored_last}")
        with suppress(DiskFullError):
            self.checkpoint("TRUNCATE")
        if verdict.stored_last > self.last or self._hard_state != self._stored_hard_state:
            with self._transaction():
                self._connection.execute("DELETE FROM entries WHERE idx > ?", (self.last,))
                store_hard_state(self._connection, self._hard_state)
            self._stored_hard_state = self._hard_state
        store_start(self._directory, self.identity)
        if verdict.recovered.forgot:
            self._high_water.begin_resync(verdict.recovered.promised_term)
        self._raise_mark()
        if self._high_water.mark.journal:
            self.name_journal(0)
        return first if first is not None else self._base.index + 1

    def close(self) -> None:
        """Persist the hard state, checkpoint, and unlock the directory. The lock is released even
        on failure."""
        try:
            with suppress(DiskFullError):
                if self._hard_state != self._stored_hard_state:
                    self._store(self.last + 1, [])
                self.checkpoint("TRUNCATE")
        except StorageError:
            self.abandon()
            raise
        try:
            with storing(self._path):
                self._connection.close()
        finally:
            self._high_water.close()
            self._lock.release()

    def abandon(self) -> None:
        """Unlock the directory after an error. The connection stays open, because closing it would
        attempt a checkpoint."""
        _abandoned.append(self._connection)
        self._high_water.close()
        self._lock.release()

    @contextmanager
    def _transaction(self, synced: bool = True) -> Iterator[None]:
        with storing(self._path):
            self._connection.execute("BEGIN IMMEDIATE")
            try:
                yield
                self._connection.execute("COMMIT")
            except BaseException:
                if self._connection.in_transaction:
                    self._connection.execute("ROLLBACK")
                raise
        self._database_syncs += synced
        self._unsaved_bytes += _PAGES_OF_A_WRITE * _PAGE_BYTES


_abandoned: list[object] = []
"""Connections that must never be closed, kept referenced until the process exits."""
