"""The scans by which a scrub verifies one table while it is being written.

Each call of `advance` sees a newer commit, and continues after the last key of the call before. A
scan ends at the key that was the last when it began, so that appended rows don't prolong it.

| Damage | Found by |
|---|---|
| a row that is corrupt, missing, outdated or extra | `DigestScan` |
| a row whose index entry is missing or wrong | `RowScan` |
| an extra index entry | `IndexScan` |
"""

import sqlite3
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import closing
from typing import Any

from coordd.state.file.btrees import BTree, TableTrees, Term
from coordd.state.file.stored_table import MODULUS, Key
from coordd.state.file.tables import Delta, Table


class MismatchError(Exception):
    """The file is damaged, as the message describes."""


class Scan(ABC):
    def __init__(self, connection: sqlite3.Connection, tree: BTree) -> None:
        self._connection = connection
        self.tree = tree
        self.visited = 0
        """Number of entries that were verified."""
        self._cursor: Key = ()
        """The last verified key."""
        self._end: Key = ()
        """The last key to verify, or () before the scan has begun."""

    @abstractmethod
    def advance(self, enough: Callable[[], bool]) -> bool:
        """Verify entries until `enough()`, but at least one. Return whether the scan is complete.
        The caller holds a read transaction. Raises: MismatchError, SQLite's errors."""

    def _move_to(self, key: Key) -> None:
        """Move the cursor in a b-tree of plain columns, whose keys Python orders as SQLite does."""
        if key <= self._cursor:
            raise MismatchError(f"the keys of {self.tree.name} are out of order")
        self._cursor = key
        self.visited += 1


class DigestScan(Scan):
    """Sums the hashes of the rows in primary-key order, and compares that with the table's digest.

    A commit may change a row that the scan has passed, or that lies beyond its end. `on_commit` adds
    such changes to the sum. The scan itself will see all others.
    """

    def __init__(
        self, connection: sqlite3.Connection, tree: BTree, table: Table[Any], committed: Callable[[], int]
    ) -> None:
        """`committed` returns the digest that the writer has committed."""
        super().__init__(connection, tree)
        self._table = table
        self._committed = committed
        self._columns = ", ".join([*table.columns, "checksum"])
        self._sum = 0
        self._observed = 0
        """The digest when the scan began, plus all changes since."""

    def on_commit(self, deltas: Sequence[Delta] | None) -> None:
        cursor, end = self._cursor, self._end
        if deltas is None:
            self._end = ()
        elif end:
            self._observed += sum([delta for _, delta in deltas])
            self._sum += sum([delta for key, delta in deltas if key <= cursor or key > end])

    def advance(self, enough: Callable[[], bool]) -> bool:
        width, digest = len(self.tree.terms), self._committed()
        if stored_digest(self._connection, self._table.name) != digest:
            raise MismatchError(f"the digest of table {self._table.name} is not the one that was written")
        # If a change was not reported, the sum proves nothing, and must not condemn the state.
        if not self._end or self._observed % MODULUS != digest:
            self._cursor, self._end, self._sum, self._observed = (), (), 0, digest
            if (last := self.tree.last(self._connection, self._columns)) is not None:
                self._hash(last)
                self._end = last[:width]
        with closing(self.tree.after(self._connection, self._columns, self._cursor)) as rows:
            for stored in rows:
                hashed, key = self._hash(stored), stored[:width]
                if key > self._end:
                    break
                self._move_to(key)
                self._sum += hashed
                if enough():
                    return False
        if self._sum % MODULUS != digest:
            raise MismatchError(f"the rows of table {self._table.name} do not match their stored digest")
        return True

    def _hash(self, stored: tuple[Any, ...]) -> int:
        if not (hashed := self._table.stored_hash(stored)):
            raise MismatchError(f"a row of table {self._table.name} does not match its checksum")
        return hashed


def stored_digest(connection: sqlite3.Connection, table: str) -> int:
    """Raises: ValueError or TypeError if it is missing or garbled."""
    [(digest,)] = connection.execute("SELECT digest FROM digests WHERE name = ?", (table,)).fetchall()
    return int(digest, 16)


class RowScan(Scan):
    """Looks up each row in each index that should have it."""

    def __init__(self, connection: sqlite3.Connection, trees: TableTrees) -> None:
        # The schema's expressions don't name their table. A subquery gives their values other names.
        terms = tuple(Term(f"key_{place}") for place in range(len(trees.rows.terms)))
        values = [f"{term.value} AS {alias}" for term, alias in zip(trees.rows.terms, terms, strict=True)]
        cases = []
        for number, index in enumerate(trees.indexes):
            values.append(f"({index.condition}) AS is_in_{number}")
            equal = []
            for place, term in enumerate(index.terms):
                values.append(f"{term.value} AS term_{number}_{place}")
                equal.append(f"{term} IS term_{number}_{place}")
                if str(term) != term.value:  # queries may return the index's copy, so its case matters too
                    equal.append(f"+{term.value} IS term_{number}_{place}")
            lookup = f"SELECT 1 FROM {index.source} WHERE {' AND '.join(equal)} AND ({index.condition})"  # noqa: S608  # the file's schema
            cases.append(f"WHEN is_in_{number} AND NOT EXISTS ({lookup}) THEN {number}")
        source = f"(SELECT {', '.join(values)} FROM {trees.rows.source})"  # noqa: S608
        super().__init__(connection, BTree(trees.rows.name, source, terms))
        self._indexes = trees.indexes
        self._columns = f"{self.tree.key}, CASE {' '.join(cases)} END"

    def advance(self, enough: Callable[[], bool]) -> bool:
        self._end = self._end or self.tree.last(self._connection, self.tree.key) or ()
        with closing(self.tree.after(self._connection, self._columns, self._cursor)) as rows:
            for row in rows:
                if row[-1] is not None:
                    raise MismatchError(f"a row is missing from index {self._indexes[row[-1]].name}")
                self._move_to(row[:-1])
                if self._cursor >= self._end:
                    break
                if enough():
                    return False
        return True


class IndexScan(Scan):
    """Follows each entry of an index to its row, and requires that the rows' keys strictly ascend.

    SQL can't read the stored value of an indexed expression, but an entry with a wrong value is out
    of order, or repeats a row. SQLite compares the keys, because only it knows their collations.
    """

    def __init__(self, connection: sqlite3.Connection, index: BTree, rows: BTree) -> None:
        super().__init__(connection, index)
        self._row_key = rows.key
        width = len(index.terms)
        self._names = [f"cursor{place}" for place in range(width)] + [f"end{place}" for place in range(width)]
        self._names += [f"row{place}" for place in range(len(rows.terms))]
        match = " AND ".join(f"{term} = :row{place}" for place, term in enumerate(rows.terms))
        self._lookup = (
            f"SELECT {index.key}, ({index.condition}), {_follows(index, 'cursor')}, {_follows(index, 'end')}"  # noqa: S608  # the file's schema
            f" FROM {rows.source} WHERE {match}"
        )
        self._lowest: tuple[Any, ...] = (None,) * width

    def advance(self, enough: Callable[[], bool]) -> bool:
        if not self._end:
            if (last := self.tree.last(self._connection, self._row_key)) is None:
                return True
            end, _ = self._read_key(last)
            self._require_next(end, None)
            self._end = end
        with closing(self.tree.after(self._connection, self._row_key, self._cursor)) as entries:
            for entry in entries:
                self._cursor, is_past_end = self._read_key(entry)
                self.visited += 1
                if is_past_end or enough():
                    following = next(entries, None)
                    break
            else:
                return True
        self._require_next(self._cursor, following)
        return is_past_end or following is None

    def _read_key(self, entry: Key) -> tuple[Key, bool]:
        """Return the index key that the entry's row should have, and whether it is past the end."""
        values = (*(self._cursor or self._lowest), *(self._end or self._lowest), *entry)
        for *key, is_included, ascends, is_past_end in self._connection.execute(
            self._lookup, dict(zip(self._names, values, strict=True))
        ).fetchall():
            if is_included and ascends:
                return tuple(key), bool(is_past_end)
        raise self._mismatch()

    def _require_next(self, key: Key, entry: Key | None) -> None:
        """Require that a seek past `key` finds `entry`. Otherwise the key came from a wrong entry,
        and the scan would skip a part of the index."""
        with closing(self.tree.after(self._connection, self._row_key, key)) as entries:
            if next(entries, None) != entry:
                raise self._mismatch()

    def _mismatch(self) -> MismatchError:
        return MismatchError(f"an entry of index {self.tree.name} matches no row")


def _follows(index: BTree, name: str) -> str:
    """Return SQL for whether a row's index key follows the key in the parameters `name`0, `name`1, …"""
    cases = (
        f"WHEN {term} IS NOT :{name}{place} THEN :{name}{place} IS NULL OR {term} > :{name}{place}"
        for place, term in enumerate(index.terms)
    )
    return f"CASE {' '.join(cases)} END"
