"""Describes the b-trees of a table from the file's schema, and scans them from any position.

A table has one b-tree that stores its rows, by rowid or by primary key, and one for each index. An
entry of an index ends with the key under which its row is stored.
"""

import math
import re
import sqlite3
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing
from typing import Any, NamedTuple

_ROWID, _EXPRESSION = -1, -2
"""Column numbers in `PRAGMA index_xinfo`."""
_TOKEN = re.compile(r"""'[^']*'|"[^"]*"|[(),]""")


class Term(NamedTuple):
    """A column or expression by which a b-tree is ordered."""

    value: str
    collation: str = "BINARY"

    def __str__(self) -> str:
        return self.value if self.collation == "BINARY" else f"{self.value} COLLATE {self.collation}"


class BTree(NamedTuple):
    name: str
    source: str
    """A FROM clause that makes SQLite use this b-tree."""
    terms: tuple[Term, ...]
    """The whole key, which is unique."""
    condition: str = "1"
    """The WHERE clause of a partial index."""

    @property
    def key(self) -> str:
        return ", ".join(term.value for term in self.terms)

    def last(self, connection: sqlite3.Connection, columns: str) -> tuple[Any, ...] | None:
        """Return the columns of the last entry, or None if there is none."""
        order = ", ".join(f"{term} DESC" for term in self.terms)
        sql = f"SELECT {columns} FROM {self.source} WHERE {self.condition} ORDER BY {order} LIMIT 1"  # noqa: S608  # the file's schema
        return next(iter(connection.execute(sql).fetchall()), None)

    def after(self, connection: sqlite3.Connection, columns: str, key: Sequence[Any]) -> Generator[tuple[Any, ...]]:
        """Yield the columns of the entries after `key`, or of all if it is empty. The caller closes
        the generator."""
        for bounds, parameters, fixed in self._ranges(key):
            # Of two lower bounds SQLite seeks to the first, and a partial index may have one too.
            where = " AND ".join([*bounds, f"({self.condition})"])
            order = ", ".join(map(str, self.terms[fixed:]))
            sql = f"SELECT {columns} FROM {self.source} WHERE {where} ORDER BY {order}"  # noqa: S608
            with closing(connection.execute(sql, parameters)) as cursor:
                yield from cursor

    def _ranges(self, key: Sequence[Any]) -> Iterator[tuple[list[str], Sequence[Any], int]]:
        """Split what follows a key into ranges that each take one seek: (a, b) > (1, 2) becomes
        `a IS 1 AND b > 2`, then `a > 1`. SQLite can't seek to a row value with expressions or NULL.
        Yield the conditions, their parameters, and the number of terms that they fix."""
        if not key:
            yield [], (), 0
        for fixed in reversed(range(len(key))):
            equal, term = [f"{term} IS ?" for term in self.terms[:fixed]], self.terms[fixed]
            if key[fixed] is None:  # SQLite would not seek for IS NOT NULL
                yield [*equal, f"{term} >= ?"], (*key[:fixed], -math.inf), fixed
            else:
                yield [*equal, f"{term} > ?"], key[: fixed + 1], fixed


class TableTrees(NamedTuple):
    rows: BTree
    """The b-tree that stores the rows."""
    primary: BTree
    """The b-tree in primary-key order: `rows`, or else one of `indexes`."""
    indexes: tuple[BTree, ...]


def read_trees(connection: sqlite3.Connection, table: str) -> TableTrees:
    listed = connection.execute("SELECT name, origin FROM pragma_index_list(?) ORDER BY name", (table,)).fetchall()
    indexes = {name: _read_index(connection, table, name, origin) for name, origin in listed}
    rows = BTree(table, f"{table} NOT INDEXED", (Term("rowid"),))
    primary = next((indexes[name] for name, origin in listed if origin == "pk"), None)
    if primary is None:  # an INTEGER PRIMARY KEY is the rowid
        return TableTrees(rows, rows, tuple(indexes.values()))
    if primary.terms[-1].value != "rowid":
        return TableTrees(primary, primary, tuple(index for index in indexes.values() if index is not primary))
    return TableTrees(rows, primary._replace(terms=primary.terms[:-1]), tuple(indexes.values()))


def _read_index(connection: sqlite3.Connection, table: str, name: str, origin: str) -> BTree:
    definitions = connection.execute("SELECT sql FROM sqlite_schema WHERE name = ? AND sql NOT NULL", (name,))
    expressions, condition = _parse_index("".join(sql for (sql,) in definitions))
    terms = []
    for place, number, column, _, collation, is_key in connection.execute(
        "SELECT * FROM pragma_index_xinfo(?)", (name,)
    ).fetchall():
        if number == _ROWID:
            terms.append(Term("rowid"))
        elif is_key or origin != "pk":  # the primary key of a table without rowid lists all other columns too
            terms.append(Term(f"({expressions[place]})" if number == _EXPRESSION else column, collation))
    return BTree(name, f'{table} INDEXED BY "{name}"', tuple(terms), condition)


def _parse_index(sql: str) -> tuple[list[str], str]:
    """Return the indexed expressions and the condition of a CREATE INDEX. No pragma reports them."""
    expressions: list[str] = []
    depth = start = 0
    for token in _TOKEN.finditer(sql):
        if depth == 1 and token[0] in ",)":
            expressions.append(sql[start : token.start()])
            start = token.end()
        if token[0] == "(":
            depth, start = depth + 1, start or token.end()
        elif token[0] == ")" and not (depth := depth - 1):
            break
    return expressions, sql[start:].strip()[len("WHERE") :] or "1"
