"""The row layer between the state and SQLite: a write buffer over a `StoredTable`.

A batch's changes are buffered in memory and written together:

- `get`, `put` and `delete` use the buffered changes and a `RowCache` of clean rows.
- `flush` writes the changes with two statements, and updates `digest`.
- `select` and similar methods flush first, which costs as much as ten changes. Frequent callers
  pass the predicate `among`, so that a flush happens only if a matching row changed.
- `group` returns the few rows that share their first key column. It needs no flush, and no statement
  once the group is cached.
- The owner may leave changes buffered after a batch, and then sets `flush_context`.
- After a commit the owner calls `note_commit`. After a rollback it calls `forget`, and the rows that
  the transaction had written are reread from the file.

Before its first change after a mark, a table adds a record to the `UndoLog`. That takes no flush and
no copy: new keys are at the end of `changed`, and only overwritten changes have to be remembered.

All work is charged to a `Meter`, so any method may abort or pause its caller.
"""

import sqlite3
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing
from itertools import islice
from typing import Any, TypeAlias

import msgspec

from coordd.errors import InvariantError
from coordd.state.file import row_cache
from coordd.state.file.connections import FAILURES, storage_error
from coordd.state.file.meter import ROW_CACHED, ROW_CHANGED, STATEMENT, Meter
from coordd.state.file.stored_table import CHECKSUM_MASK, MODULUS, READ_AT_ONCE, Key, SqlValue, StoredTable
from coordd.state.file.undo import UndoLog

Delta: TypeAlias = tuple[Key, int]
"""The key of a changed row, and what the change has added to the table's digest."""
OnCommit: TypeAlias = Callable[[Sequence[Delta] | None], None]
_Changes: TypeAlias = dict[Key, tuple[Any, int]]

_WORTH_ONE_STATEMENT = 4
_FEW_ROWS = 1_000
_ROW_TAKEN = 20
"""The work of deleting or copying a row in `take`, with the triggers of `access/lookups.py`."""
_NO_ROW = None, 0
_MAX_GROUP_ROWS, _MAX_GROUPS = 16, 512


class _Savepoint(msgspec.Struct, frozen=True):
    """A table's state at a mark. The containers are shared with the table, and are truncated to these lengths."""

    changed: _Changes
    changed_length: int
    overwritten: _Changes
    uncommitted: list[Key] | None
    uncommitted_length: int
    deltas_length: int
    count: int
    digest: int
    replaced: bool
    flush_context: Callable[[], AbstractContextManager[None]] | None


class Table[Row: tuple[SqlValue, ...]](StoredTable[Row]):
    """A table of NamedTuple rows. `digest` is current as of the last flush."""

    def __init__(
        self,
        connection: sqlite3.Connection,
        meter: Meter,
        touched: dict[Table[Any], None],
        name: str,
        row: type[Row],
        key: int,
        stands_for: str = "",
        has_rowid: bool = False,
        undo: UndoLog | None = None,
    ) -> None:
        """The table adds itself to `touched` when it changes. For a staging table, `stands_for`
        names the live table. `has_rowid` selects the layout of a new table (`layout.py`)."""
        super().__init__(connection, meter, name, row, key, stands_for, has_rowid)
        self.count = 0
        self.digest = 0
        self.stored_digest = 0
        self._touched = touched
        self._get_small = f"{self._get_many} AND length({list(self.columns)[-1]}) <= {row_cache.CACHED_VALUE_BYTES}"
        self.changed: dict[Key, tuple[Row | None, int]] = {}
        """The changed rows, None for a deleted one, each with the hash that SQLite still has, or 0."""
        self._filed: dict[Key, tuple[Row | None, int]] = {}
        self._filed_count = 0
        self._by_first: dict[SqlValue, list[Key]] = {}
        """The keys of the first `_filed_count` changes, by their first column."""
        self._groups: dict[SqlValue, dict[Key, Row] | None] = {}
        """The rows that SQLite has in recently read groups, or None if a group has had too many."""
        self._cache: row_cache.RowCache[Row] = row_cache.RowCache(list(self.columns.values()), key)
        self._absent: Key = ()
        """The key of the last lookup miss. An insert usually follows a miss for the same key."""
        self.flush_context: Callable[[], AbstractContextManager[None]] | None = None
        """Encloses the next flush, which has changes of earlier batches and may be caused by a query."""
        self._uncommitted: list[Key] | None = []
        """Keys that were flushed since the last commit. None means that any row may have changed."""
        self._undo = undo or UndoLog(connection, meter)
        self._epoch = -1
        """The epoch of the undo log in which `_save` was last called."""
        self._overwritten: _Changes = {}
        """The former values in `changed` of the keys that were changed again since `_save` or a flush."""
        self._replaced = False
        """Whether all rows were replaced since the last commit."""
        self._on_commit: OnCommit | None = None
        self._deltas: list[Delta] | None = None
        """The flushed changes since the last commit, if `_on_commit` was set before the first one."""

    def get(self, *key: SqlValue) -> Row | None:
        self._meter.spend(ROW_CACHED)
        known = self.changed.get(key) or self._cache.rows.get(key) or self._fetch(key)
        return known[0] if known is not None else None

    def peek(self, *key: SqlValue) -> Row | None:
        """Return the row if it exists and is in memory. The file is never read."""
        known = self.changed.get(key) or self._cache.rows.get(key)
        return known[0] if known is not None else None

    def need(self, *key: SqlValue) -> Row:
        row = self.get(*key)
        if row is None:
            raise InvariantError(f"{self.name} has no row {key!r}, which another row refers to")
        return row

    def read_ahead(self, keys: Iterable[SqlValue]) -> bool:
        """Prefetch up to `READ_AT_ONCE` rows with single-column keys into the cache.

        One statement for all takes half the time of one per row. Return False if at most half of
        the rows were cached, because the others are new or have large values.
        """
        wanted = [key for key in keys if (key,) not in self._cache.rows and (key,) not in self.changed]
        if len(wanted) < _WORTH_ONE_STATEMENT:
            return True
        rows = self._read(self._get_small, _padded(wanted))  # large values would not stay in the cache
        for stored in rows:
            row, hashed = self._verified(stored)
            self._cache.put(row[:1], row, hashed)
        return 2 * len(rows) > len(wanted)

    def need_each(self, keys: Sequence[SqlValue]) -> Iterator[Row]:
        """Yield the row of each one-column key, reading several at once while their values are
        small. The caller may change rows meanwhile."""
        helps = True
        for start in range(0, len(keys), READ_AT_ONCE):
            batch = keys[start : start + READ_AT_ONCE]
            helps = helps and self.read_ahead(batch)
            yield from map(self.need, batch)

    def pop_batches(self, keys: Sequence[SqlValue]) -> Iterator[list[Row]]:
        """Delete and yield the row of each one-column key, in order. A row with a large value ends
        its batch. The caller may flush meanwhile, but not change the rows to come."""
        for start in range(0, len(keys), READ_AT_ONCE):
            wanted, batch = keys[start : start + READ_AT_ONCE], list[Row]()
            matches = self._read(self._get_small, _padded(wanted))
            small = {stored[0]: stored for stored in matches if stored[:1] not in self.changed}
            self._meter.spend(ROW_CHANGED * len(small))
            self._prepare_change()
            for key in wanted:
                if key in small:
                    row, hashed = self._verified(small[key])
                    self.changed[key,] = None, hashed
                    self.count -= 1
                    batch.append(row)
                else:
                    batch.append(self.need(key))
                    self.delete(key)
                    yield batch
                    batch = []
            self._touched[self] = None
            yield batch

    def put_each(self, rows: Iterable[Row]) -> None:
        """Put small rows with distinct keys that differ only in the last column. Several are looked
        up at once, and all are written as they come."""
        self.flush()
        width, rows = self._width, iter(rows)
        while batch := list(islice(rows, READ_AT_ONCE)):
            parameters = [*batch[0][: width - 1], *_padded([row[width - 1] for row in batch])]
            hashes = {stored[:width]: self._verified(stored)[1] for stored in self._read(self._get_many, parameters)}
            self._meter.spend(ROW_CHANGED * len(batch))
            self._prepare_change()
            self.changed = {row[:width]: (row, hashes.get(row[:width], 0)) for row in batch}
            self._absent = ()
            self._touched[self] = None
            self.count += len(batch) - len(hashes)
            self.flush(evict=True)

    def put(self, row: Row) -> None:
        self._meter.spend(ROW_CHANGED)
        if self._epoch != self._undo.epoch:  # `_prepare_change`, without the call
            self._save()
        key = row[: self._width]
        if buffered := self.changed.get(key):
            self._overwritten.setdefault(key, buffered)
        old, before = buffered or self._cache.rows.get(key) or self._fetch(key) or _NO_ROW
        self.changed[key] = row, before
        self._absent = ()
        self._touched[self] = None
        if old is None:
            self.count += 1

    def add(self, row: Row) -> None:
        """Insert a row whose key is known to be new, without a lookup."""
        self._meter.spend(ROW_CHANGED)
        if self._epoch != self._undo.epoch:
            self._save()
        key = row[: self._width]
        if deleted := self.changed.get(key):
            self._overwritten.setdefault(key, deleted)
        self.changed[key] = row, 0
        self._absent = ()
        self._touched[self] = None
        self.count += 1

    def add_all(self, rows: Sequence[Row]) -> None:
        """Insert rows whose keys were never used."""
        self._meter.spend(ROW_CHANGED * len(rows))
        self._prepare_change()
        self.changed.update([(row[: self._width], (row, 0)) for row in rows])
        self._absent = ()
        self._touched[self] = None
        self.count += len(rows)

    def delete(self, *key: SqlValue) -> bool:
        self._meter.spend(ROW_CHANGED)
        buffered = self.changed.get(key)
        old, before = buffered or self._cache.rows.get(key) or self._fetch(key) or _NO_ROW
        if old is None:
            return False
        self._prepare_change()
        if buffered:
            self._overwritten.setdefault(key, buffered)
        self.changed[key] = None, before
        self._touched[self] = None
        self.count -= 1
        return True

    def delete_selected(self, tail: str, parameters: Sequence[SqlValue] = ()) -> list[Row]:
        """Delete and return the rows that `tail` picks."""
        self.flush()
        selected = [self._verified(stored) for stored in self._read(f"{self._select} {tail}", parameters)]
        self._meter.spend(ROW_CHANGED * len(selected))
        self._prepare_change()
        self.changed = {row[: self._width]: (None, hashed) for row, hashed in selected}
        self._touched[self] = None
        self.count -= len(selected)
        return [row for row, _ in selected]

    def select(
        self, tail: str = "", parameters: Sequence[SqlValue] = (), among: Callable[[Row], bool] | None = None
    ) -> list[Row]:
        """Return the rows that `tail` picks ("WHERE … ORDER BY … LIMIT …"). `among` must be true of
        each of them, and their keys must begin with the first parameter."""
        if not self.count:
            return []
        self._flush_for(among, parameters)
        return [self._verified(stored)[0] for stored in self._read(f"{self._select} {tail}", parameters)]

    def group(self, first: SqlValue) -> list[Row] | None:
        """Return the rows whose keys begin with `first`, in any order, or None if `select` is cheaper.

        Reading whole rows pays only for a busy group, so one is cached once it has two buffered
        changes. A group that has, or recently had, more than `_MAX_GROUP_ROWS` is not cached.
        """
        buffered = self._changed_keys(first)
        is_due = len(buffered) > 1 and first not in self._groups
        stored = self._read_group(first) if is_due else self._groups.get(first)
        if stored is None or len(buffered) > 2 * _MAX_GROUP_ROWS:  # each new row may come with a deletion
            return None
        self._meter.spend(ROW_CACHED + len(buffered))
        return list(_with_changes(stored, buffered, self.changed).values())

    def _read_group(self, first: SqlValue) -> dict[Key, Row] | None:
        tail = f"WHERE {next(iter(self.columns))} = ? LIMIT {_MAX_GROUP_ROWS + 1}"
        matches = self._read(f"{self._select} {tail}", (first,))
        rows = None
        if len(matches) <= _MAX_GROUP_ROWS:
            rows = {stored[: self._width]: self._verified(stored)[0] for stored in matches}
        if len(self._groups) >= _MAX_GROUPS:
            self._groups = {}
        self._groups[first] = rows
        return rows

    def _update_groups(self) -> None:
        """Apply the buffered changes to the cached groups, because they are about to be written."""
        for first in self._groups.keys() & {key[0] for key in self.changed}:
            if (stored := self._groups[first]) is not None:
                rows = _with_changes(stored, self._changed_keys(first), self.changed)
                self._groups[first] = rows if len(rows) <= _MAX_GROUP_ROWS else None

    def select_each(self, tail: str, parameters: Sequence[SqlValue]) -> Generator[Row]:
        """Yield the rows of `select` as SQLite finds them. Close the generator before the next write."""
        self.flush()
        self._meter.spend(STATEMENT)
        try:
            with closing(self._connection.execute(f"{self._select} {tail}", parameters)) as cursor:
                for stored in cursor:
                    yield self._verified(stored)[0]
        except FAILURES as error:
            raise storage_error(error, f"table {self.name} of the replicated state", "read") from error

    def access_path(self, where: str, parameters: Sequence[SqlValue]) -> str:
        """Return the SQL to put after the table's name, in a statement that reads all rows of a range
        in any order. Scanning the table takes a quarter as long as looking up each row of an index,
        so it is scanned if the range has most of them."""
        tail = f"WHERE {where} LIMIT 1 OFFSET ?"
        is_most = self.count > _FEW_ROWS and self.column("1", tail, (*parameters, self.count // 2))
        return "NOT INDEXED" if is_most else ""

    def column(
        self, name: str, tail: str, parameters: Sequence[SqlValue] = (), among: Callable[[Row], bool] | None = None
    ) -> list[SqlValue]:
        self._flush_for(among, parameters)
        sql = f"SELECT {name} FROM {self.name} {tail}"  # noqa: S608
        return [value for (value,) in self._read(sql, parameters)]

    def scalar(
        self,
        expression: str,
        tail: str = "",
        parameters: Sequence[SqlValue] = (),
        among: Callable[[Row], bool] | None = None,
    ) -> int:
        """Return one integer over the rows that `tail` picks. NULL is 0, and so is an empty table."""
        if not self.count:
            return 0
        self._flush_for(among, parameters)
        sql = f"SELECT {expression} FROM {self.name} {tail}"  # noqa: S608
        [(value,)] = self._read(sql, parameters)
        return int(value or 0)

    def twin(self, name: str) -> Table[Row]:
        """Return a staging table with the same row type, which can replace this one."""
        shared = self._connection, self._meter, self._touched
        return Table(*shared, name, self.row, self._width, self.name, self.has_rowid, self._undo)

    def exchange(self, twin: Table[Row]) -> None:
        """Exchange all rows with the twin, however many there are. Both must have the same indexes."""
        self.flush()
        twin.flush()
        temporary = f"{self.name}_aside"
        for table, name in ((self.name, temporary), (twin.name, self.name), (temporary, twin.name)):
            self._undo.write(f"ALTER TABLE {table} RENAME TO {name}")
        own = self.count, self.digest
        self._note_replaced(twin.count, twin.digest)
        twin._note_replaced(*own)

    def clear(self) -> None:
        """Delete all rows. SQLite does that in one step, which can't be paused."""
        self._meter.spend(ROW_CHANGED * self.count)
        self._undo.write(f"DELETE FROM {self.name}")  # noqa: S608
        self._note_replaced(0, 0)

    def _note_replaced(self, count: int, digest: int) -> None:
        self._prepare_change()
        self._touched[self] = None
        self.changed, self._overwritten, self.flush_context = {}, {}, None
        self._cache.rows, self._groups, self._absent, self._uncommitted = {}, {}, (), None
        self.count, self.digest, self._replaced = count, digest, True

    def take(self, twin: Table[Row]) -> None:
        """Take over the twin's rows, and leave it empty. Only for tables that are never large."""
        twin.flush()
        self._meter.spend(_ROW_TAKEN * (self.count + twin.count))
        self.clear()
        self._undo.write(f"INSERT INTO {self.name} SELECT * FROM {twin.name}")  # noqa: S608
        self.count, self.digest = twin.count, twin.digest
        twin.clear()

    def remove_first(self, goes: Callable[[Row], bool], maximum: int) -> None:
        """Delete rows in the order of their keys, until `maximum` are gone or `goes` is false of one."""
        self.flush()
        hashes = self._first_hashes(goes, maximum)
        self._prepare_change()
        self.changed.update([(key, (None, hashed)) for key, hashed in hashes.items()])
        self.count -= len(hashes)
        self._touched[self] = None

    def _first_hashes(self, goes: Callable[[Row], bool], maximum: int) -> dict[Key, int]:
        """Return the hashes of the stored rows that `remove_first` deletes, in the order of their keys."""
        hashes = dict[Key, int]()
        for stored in self._connection.execute(f"{self._select} ORDER BY {self.key_columns} LIMIT ?", (maximum,)):
            row, hashed = self._verified(stored)
            if not goes(row):
                break
            hashes[row[: self._width]] = hashed
        return hashes

    def flush(self, *, evict: bool = False) -> None:
        """Write the changes into the open transaction. With `evict` they are not cached, so that a
        bulk operation displaces no other rows."""
        if not self.changed:
            return
        self._prepare_change()
        context, self.flush_context = self.flush_context, None
        if context is None:
            self._write_changes(evict)
            return
        with context():
            self._write_changes(evict)

    def _write_changes(self, evict: bool) -> None:
        if self._groups:
            self._update_groups()
        changed, self.changed, self._overwritten = self.changed, {}, {}
        self._note_written(changed)  # before rows are cached, because the loop may be aborted
        puts: list[Key] = []
        deletes: list[Key] = []
        digest, hash_of, deltas = self.digest, self._hash, self._deltas
        for key, (row, before) in changed.items():
            digest -= before
            hashed = 0
            if row is not None:
                hashed = hash_of(row)
                digest += hashed
                puts.append(row + (hashed & CHECKSUM_MASK,))  # noqa: RUF005  # unpacking takes three times as long
                if not evict:
                    self._cache.put(key, row, hashed)
            elif before:
                deletes.append(key)
                if not evict:
                    self._cache.put(key, None, 0)
            if deltas is not None:
                deltas.append((key, hashed - before))
        self.digest = digest % MODULUS
        if evict:
            self._uncache(changed)
        if deletes:
            self._undo.write_each(self._delete, deletes)
        if puts:
            self._undo.write_each(self._put, puts)

    def _note_written(self, keys: Iterable[Key]) -> None:
        if self._uncommitted is not None:
            self._uncommitted += keys
            if len(self._uncommitted) > row_cache.CACHED_ROWS:
                self._uncommitted = None

    def _uncache(self, rows: Mapping[Key, object]) -> None:
        for key in self._cache.rows.keys() & rows.keys():
            del self._cache.rows[key]

    def _flush_for(self, among: Callable[[Row], bool] | None, parameters: Sequence[SqlValue]) -> None:
        if among is None or self._has_changed(parameters[0], among):
            self.flush()

    def _has_changed(self, first: SqlValue, among: Callable[[Row], bool]) -> bool:
        """Return whether `among` is or was true of a changed row whose key begins with `first`."""
        for key in self._changed_keys(first):
            row, before = self.changed[key]
            old, _ = self._cache.rows.get(key) or _NO_ROW
            if (row is not None and among(row)) or (before and (old is None or among(old))):
                return True
        return False

    def _changed_keys(self, first: SqlValue) -> Sequence[Key]:
        """Return the keys in `changed` that begin with `first`."""
        if self._filed is not self.changed:
            self._filed, self._filed_count, self._by_first = self.changed, 0, {}
        for key in islice(reversed(self.changed), len(self.changed) - self._filed_count):  # those that came since
            self._by_first.setdefault(key[0], []).append(key)
        self._filed_count = len(self.changed)
        return self._by_first.get(first, ())

    def digest_with(self, rows: Iterable[Row]) -> int:
        """Return the digest that the table would have after putting these rows. Nothing is
        written."""
        digest = self.digest
        for row in rows:
            key = row[: self._width]
            _, before = self._cache.rows.get(key) or self._fetch(key) or _NO_ROW
            digest += self._hash(row) - before
        return digest % MODULUS

    def buffered_digest(self) -> int:
        """Return what the next flush will add to `digest`. Nothing is written."""
        return sum((0 if row is None else self._hash(row)) - before for row, before in self.changed.values())

    def _prepare_change(self) -> None:
        if self._epoch != self._undo.epoch:
            self._save()

    def _save(self) -> None:
        """Add the table's state to the undo log, if there is a mark."""
        undo = self._undo
        self._epoch = undo.epoch
        if undo.marks:
            self._overwritten = {}
            saved = _Savepoint(
                self.changed,
                len(self.changed),
                self._overwritten,
                self._uncommitted,
                len(self._uncommitted or ()),
                len(self._deltas or ()),
                self.count,
                self.digest,
                self._replaced,
                self.flush_context,
            )
            undo.records.append((self._restore, saved))

    def _restore(self, saved: _Savepoint) -> None:
        """Return to a saved state. SQLite must be back at its savepoint."""
        changed, uncommitted, flushed = saved.changed, saved.uncommitted, saved.uncommitted_length
        self.count, self.digest = saved.count, saved.digest
        self._replaced, self.flush_context = saved.replaced, saved.flush_context
        if self.changed is not changed:
            self._uncache_flushed(flushed)
        while len(changed) > saved.changed_length:
            changed.popitem()
        changed.update([(key, former) for key, former in saved.overwritten.items() if key in changed])
        self.changed, self._uncommitted, self._filed, self._absent = changed, uncommitted, {}, ()
        if uncommitted is not None:
            del uncommitted[flushed:]
        if self._deltas is not None:
            del self._deltas[saved.deltas_length :]

    def _uncache_flushed(self, start: int) -> None:
        """Drop the rows from the cache whose keys are in `_uncommitted` from this position on,
        and all groups."""
        self._groups = {}
        if self._uncommitted is None:
            self._cache.rows = {}
        else:
            for key in self._uncommitted[start:]:
                self._cache.rows.pop(key, None)

    def observe(self, on_commit: OnCommit | None) -> None:
        """Call `on_commit` after each commit with the rows that it has changed, or with None if they
        are unknown: all rows were replaced, or some were flushed before this call. It is called by
        the thread that commits. There is one observer at a time."""
        self._on_commit = on_commit
        self._deltas = [] if on_commit is not None and self._uncommitted == [] else None

    def note_commit(self) -> None:
        was_replaced, self._replaced, self._uncommitted = self._replaced, False, []
        if self._on_commit is not None:
            deltas, self._deltas = self._deltas, []
            self._on_commit(None if was_replaced else deltas)

    def forget(self, count: int | None = None) -> None:
        """Drop the uncommitted rows after a rollback. Without `count`, the number of committed rows,
        the whole cache is dropped and the rows are counted, which reads a whole index."""
        self._uncache_flushed(0)
        self.changed, self._overwritten, self.flush_context = {}, {}, None
        self._absent, self._uncommitted, self._replaced = (), [], False
        self._deltas = None if self._on_commit is None else []
        if count is None:
            self._cache.rows = {}
            (count,) = self._connection.execute(f"SELECT count(*) FROM {self.name}").fetchone()  # noqa: S608
        self.count = count

    def _fetch(self, key: Key) -> tuple[Row, int] | None:
        if not self.count or key == self._absent:
            return None
        matches = self._read(self._get, key)
        if not matches:
            self._absent = key
            return None
        known = self._verified(matches[0])
        self._cache.put(key, *known)
        return known


def _with_changes[Row: tuple[SqlValue, ...]](
    stored: dict[Key, Row], keys: Iterable[Key], changes: _Changes
) -> dict[Key, Row]:
    rows = stored.copy()
    for key in keys:
        if (row := changes[key][0]) is not None:
            rows[key] = row
        elif key in rows:
            del rows[key]
    return rows


def _padded(keys: Sequence[SqlValue]) -> list[SqlValue]:
    """Return `READ_AT_ONCE` parameters, so that one prepared statement serves any number of keys."""
    return [*keys, *[keys[-1]] * (READ_AT_ONCE - len(keys))]
