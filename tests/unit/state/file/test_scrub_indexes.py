"""A scrub verifies every index of the schema, in both layouts, with steps of bounded work."""

import random
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from coordd.messages.key_bytes import BYTES
from coordd.messages.node_check import NODE_CHECK
from coordd.state.file.btrees import BTree, TableTrees, read_trees
from coordd.state.file.scans import IndexScan, MismatchError, RowScan, Scan
from coordd.state.file.scrub import integrity_error
from coordd.state.file.state_file import StateFile
from coordd.state.file.tables import Table
from tests.unit.state.file.damage import Row, Saboteur, after, use_layout

pytestmark = pytest.mark.slow

WORDS = ("", "web", "Web", "WEB", "a\0b", "A\0c", "é", "É", "'", "x/.lock", f"k{chr(BYTES + 200)}", "\U0001f600")
SPECIAL = {
    "id": (NODE_CHECK,),
    "status": ("passing", "critical"),
    "kind": ("key", "node"),
    "definition": ("broken", "[]", *("[" + ",".join([f'"{token}"'] * 40) + "]" for token in "ab")),
}


def random_row(rng: random.Random, table: Table[Any], width: int) -> Row:
    """Return a row whose key is probably new, and whose other columns have few distinct values."""
    values: list[Any] = []
    for place, (name, kind) in enumerate(table.columns.items()):
        if name == "last_entry":  # an index compares it with a column of the key
            values.append(rng.choice((0, 10**9)))
        elif kind is int:
            values.append(rng.randrange(10**9) if place < width else rng.choice((0, 0, 1, 2)))
        elif name in SPECIAL and (place >= width or table.name == "checks"):
            values.append(rng.choice(SPECIAL[name] * 6 + WORDS))
        else:
            is_unique = name == "secret_sha256" or place in (0, width - 1)
            text = rng.choice(WORDS) + (str(rng.randrange(10**9)) if is_unique else "")
            values.append(text.encode() if kind is bytes else text)
    return (*values, 0)


class Filled:
    """A file in which each table with an index has random rows."""

    def __init__(self, path: Path, rows: int) -> None:
        self.rng = random.Random(rows)
        self.file = StateFile.open(str(path), None, 16)
        self.connection = self.file.rows.connection
        self.indexes: list[tuple[Table[Any], TableTrees, BTree]] = []
        self.connection.execute("BEGIN")
        for table in self.file.rows.tables:
            trees = read_trees(self.connection, table.name)
            if trees.indexes and not table.name.startswith("restored_"):
                saboteur = Saboteur(self.connection, table.name)
                for _ in range(rows):
                    saboteur.insert(random_row(self.rng, table, saboteur.width))
                self.indexes += [(table, trees, index) for index in trees.indexes]
        self.connection.execute("COMMIT")

    def scans(self, trees: TableTrees, index: BTree) -> list[Scan]:
        connection = self.connection
        return [RowScan(connection, trees._replace(indexes=(index,))), IndexScan(connection, index, trees.rows)]

    def is_damaged(self, trees: TableTrees, index: BTree) -> bool:
        rows = self.rng.choice((1, 3, 1000))
        try:
            for scan in self.scans(trees, index):
                while not scan.advance(after(rows)):
                    pass
        except MismatchError:
            return True
        except sqlite3.DatabaseError as error:
            return error.sqlite_errorname.startswith("SQLITE_CORRUPT")
        return False

    def pick(self, table: Table[Any], index: BTree, wanted: Callable[[Row], bool] = lambda row: True) -> Row | None:
        """Return a new row that belongs in the index."""
        width = Saboteur(self.connection, table.name).width
        rows = (random_row(self.rng, table, width) for _ in range(300))
        return next((row for row in rows if self.entry(table, index, row) and wanted(row)), None)

    def entry(self, table: Table[Any], index: BTree, row: Row) -> Row | None:
        values = ", ".join(f"? AS {name}" for name in table.columns)
        sql = f"SELECT {index.key} FROM (SELECT 0 AS rowid, {values}) WHERE {index.condition}"
        entry: Row | None = self.connection.execute(sql, row[:-1]).fetchone()
        return entry


@pytest.fixture(params=[True, False], ids=["rowid", "without rowid"])
def fill(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[[int], Filled]]:
    use_layout(monkeypatch, request.param)
    files: list[Filled] = []

    def create(rows: int) -> Filled:
        files.append(Filled(tmp_path / f"{rows}.db", rows))
        return files[-1]

    yield create
    for filled in files:
        filled.file.close()


def test_each_step_seeks_to_its_cursor_and_each_entry_is_visited_once(fill: Callable[[int], Filled]) -> None:
    """Many rows share an indexed value, so a seek has to use the whole key."""
    filled = fill(400)
    instructions = [0]

    def tick() -> bool:
        instructions[0] += 20
        return False

    filled.connection.set_progress_handler(tick, 20)
    declared = filled.connection.execute(
        "SELECT name FROM sqlite_schema WHERE type = 'index' AND name NOT LIKE '%restored%' AND tbl_name <> 'digests'"
    )
    assert {index.name for _, _, index in filled.indexes} == {name for (name,) in declared}
    costly = {}
    for table, trees, index in filled.indexes:
        for scan, condition in zip(filled.scans(trees, index), ("1", index.condition), strict=True):
            is_complete = False
            while not is_complete:
                instructions[0] = 0
                is_complete = scan.advance(after(3))
                if instructions[0] > 1300:
                    costly[index.name, type(scan).__name__] = instructions[0]
            assert 0 < scan.visited == len(Saboteur(filled.connection, table.name).select(condition)), index.name
    assert not costly


@pytest.mark.parametrize("damage", ["missing", "extra", "wrong", "second"])
def test_damaged_entry_is_found_in_each_index(fill: Callable[[int], Filled], damage: str) -> None:
    filled = fill(12)
    planted, unnoticed = 0, []
    for table, trees, index in filled.indexes:
        if index.name.startswith("sqlite_autoindex") and table.name not in ("kv", "key_events"):
            continue
        saboteur = Saboteur(filled.connection, table.name)
        row = filled.pick(table, index)
        assert row is not None, index.name
        # With a rowid, even the entry of another key can refer to this row.
        kept = 0 if table.has_rowid else saboteur.width
        other = filled.pick(
            table,
            index,
            lambda new: (  # called at once
                filled.entry(table, index, (*row[:kept], *new[kept:])) not in (None, filled.entry(table, index, row))  # noqa: B023
            ),
        )
        if other is None and damage in ("wrong", "second"):
            continue  # the index holds only the primary key
        other = (*row[:kept], *(other or row)[kept:])
        filled.connection.execute("BEGIN")
        if damage == "extra":
            saboteur.add_entry(index.name, row)
        else:
            saboteur.insert(row)
            if damage == "missing":
                saboteur.remove_entry(index.name, row)
            else:
                (saboteur.replace_entry if damage == "wrong" else saboteur.add_second_entry)(index.name, row, other)
        planted += 1
        if not filled.is_damaged(trees, index):
            unnoticed.append(index.name)
            if damage == "extra" and not table.has_rowid and is_hidden_from_queries(filled, table, trees, index):
                # Newer versions of SQLite don't count the entries of a partial index.
                assert index.condition != "1" or integrity_error(filled.connection, table.name)
                unnoticed.pop()
        filled.connection.execute("ROLLBACK")
    assert planted > 30
    assert not unnoticed


def is_hidden_from_queries(filled: Filled, table: Table[Any], trees: TableTrees, index: BTree) -> bool:
    """Return whether SQLite skips the extra entry, as it does if it looks up the row for another column."""
    with closing(index.after(filled.connection, trees.rows.key, ())) as entries:
        seen = len(list(entries))
    rows = filled.connection.execute(f"SELECT count(*) FROM {trees.rows.source} WHERE {index.condition}")
    return bool(seen == rows.fetchone()[0])
