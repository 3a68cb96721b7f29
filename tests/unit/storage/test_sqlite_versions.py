"""The minimum version of SQLite, and the memory and disk space that a VACUUM needs."""

import re
import sqlite3
from pathlib import Path

import pytest

from coordd.errors import StorageError
from coordd.storage import vacuum
from coordd.storage.log_store import LogStore
from tests.support.storage.raft_log import NAME, filled


def test_old_sqlite_is_refused_before_any_file_is_created(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    vacuum.require_version((3, 37, 0))
    monkeypatch.setattr(vacuum.require_version, "__defaults__", ((3, 36, 0),))
    with pytest.raises(StorageError, match=r"SQLite 3\.36\.0, and 3\.37\.0 or newer is needed"):
        LogStore.open(tmp_path / "data", NAME)
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize(("max_bytes", "kind"), [(1 << 20, "MEMORY"), (100, "FILE")])
def test_only_a_small_log_is_copied_in_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, max_bytes: int, kind: str
) -> None:
    monkeypatch.setattr(vacuum, "_MAX_IN_MEMORY", max_bytes)
    store = filled(tmp_path / "data", 20)
    statements: list[str] = []
    store._connection.set_trace_callback(statements.append)
    vacuum.run(store._connection, 0, vacuum.endless_slice)
    store._connection.set_trace_callback(None)
    assert statements.index(f"PRAGMA temp_store = {kind}") < statements.index("VACUUM")
    assert statements[-1] == "PRAGMA temp_store = MEMORY"


def test_vacuum_needs_space_for_its_temporary_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    connection = sqlite3.connect(tmp_path / "db", isolation_level=None)
    connection.execute("CREATE TABLE t (x)")
    connection.execute("INSERT INTO t VALUES (randomblob(1000000))")
    connection.execute("INSERT INTO t VALUES (randomblob(3000000))")
    connection.execute("DELETE FROM t WHERE length(x) > 1000000")

    class Disk:
        f_frsize = 1
        f_blocks = f_bfree = f_bavail = 1_500_000

    monkeypatch.setattr("os.statvfs", lambda path: Disk)
    assert vacuum.is_due(connection, tmp_path)
    monkeypatch.setattr(vacuum, "_MAX_IN_MEMORY", 100)
    assert not vacuum.is_due(connection, tmp_path)
    connection.close()


def test_vacuum_is_incremental_after_one_full_pass(tmp_path: Path) -> None:
    connection = sqlite3.connect(tmp_path / "db", isolation_level=None)
    connection.execute("PRAGMA journal_mode = WAL")
    connection.execute("CREATE TABLE t AS SELECT randomblob(2000000) AS b")
    connection.execute("INSERT INTO t SELECT randomblob(100000)")
    connection.execute("DELETE FROM t WHERE length(b) > 100000")
    vacuum.run(connection, 0, vacuum.endless_slice)
    before = vacuum._sizes(connection)
    assert before[1] == 0, "the first vacuum rewrites the whole file"
    connection.execute("INSERT INTO t SELECT randomblob(2000000)")
    connection.execute("DELETE FROM t WHERE length(b) > 100000")
    unused = [vacuum._sizes(connection)[1]]
    while unused[-1]:
        vacuum.run(connection, 4 * 500_000, vacuum.endless_slice)
        unused.append(vacuum._sizes(connection)[1])
        assert len(unused) < 9
    assert 400_000 < unused[0] - unused[1] <= 500_000
    connection.close()


def test_no_statement_uses_the_json_operators_of_sqlite_3_38() -> None:
    sources = Path(vacuum.__file__).parents[1].rglob("*.py")
    assert not [path.name for path in sources if re.search(r"->>|\w -> ('\$|\d+[,)])", path.read_text())]
