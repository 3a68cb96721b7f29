"""Reading the log position from a snapshot file."""

from pathlib import Path

import pytest

from coordd.errors import DamagedError, UnsupportedError
from coordd.messages.command import KvPut
from coordd.messages.entry import encode_configuration
from coordd.state.file.position import Position, read_configuration, read_position
from tests.support.state.harness import CONFIGURATION, StateHarness, checksums, execute_sql


def snapshot(directory: Path, *, configured: bool = True) -> Path:
    """Return a snapshot file of a state at index 3."""
    state = StateHarness(str(directory / "state.db"))
    state.done(KvPut("a", b""))
    state.term = 2
    if configured:
        state.machine.apply(2, [(2, encode_configuration(CONFIGURATION))])
    else:
        state.done(KvPut("b", b""))
    state.done(KvPut("c", b""))
    copy = directory / "copy.db"
    state.machine._connection.execute("VACUUM INTO ?", (str(copy),))
    state.close()
    return copy


def test_snapshot_reports_its_position_and_stays_unchanged(tmp_path: Path) -> None:
    copy = snapshot(tmp_path)
    before = checksums(tmp_path)
    assert read_position(copy) == Position(3, 2, CONFIGURATION, 2)
    assert checksums(tmp_path) == before
    assert read_configuration(copy) == CONFIGURATION


def test_file_without_a_configuration_is_damaged(tmp_path: Path) -> None:
    with pytest.raises(DamagedError, match="copy"):
        read_position(snapshot(tmp_path, configured=False))


@pytest.mark.parametrize(
    "damage",
    [
        "DELETE FROM meta",
        "UPDATE meta SET configuration = '{'",
        "UPDATE meta SET configuration = 'k' || x'ff'",
        "DROP TABLE meta",
    ],
)
def test_file_with_a_malformed_meta_table_is_damaged(tmp_path: Path, damage: str) -> None:
    copy = snapshot(tmp_path)
    execute_sql(copy, damage)
    with pytest.raises(DamagedError, match=r"copy\.db"):
        read_position(copy)
    assert read_configuration(copy) is None


@pytest.mark.parametrize("later", ["PRAGMA user_version = 99", "UPDATE meta SET feature_level = 99"])
def test_rule_95_file_of_a_later_version_is_unsupported_not_damaged(tmp_path: Path, later: str) -> None:
    copy = snapshot(tmp_path)
    execute_sql(copy, later)
    with pytest.raises(UnsupportedError, match=r"copy\.db .* 99"):
        read_position(copy)


def test_foreign_database_file_is_damaged(tmp_path: Path) -> None:
    other = tmp_path / "other.db"
    execute_sql(other, "CREATE TABLE meta (name TEXT)")
    with pytest.raises(DamagedError, match="other"):
        read_position(other)


def test_missing_file_is_reported_and_not_created(tmp_path: Path) -> None:
    with pytest.raises(DamagedError, match="nowhere"):
        read_position(tmp_path / "nowhere.db")
    assert not (tmp_path / "nowhere.db").exists()
