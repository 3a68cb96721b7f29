"""Validation of the rows of an archive."""

from typing import Any

import pytest

from coordd.errors import InvalidError
from coordd.messages import levels
from coordd.messages.keyspace import SetHistory
from coordd.messages.query import ListTokens, Tokens
from coordd.messages.timeline import MAX_ROWS, Before
from coordd.state.backups.archived_rows import READERS, deletes_its_keys, past, require_readable
from coordd.state.keys.schema import KeyHistoryRow
from coordd.state.schema import ARCHIVED, TABLES, ClockRow, TimelineRow
from tests.support.state.empty import open_state
from tests.support.state.harness import StateHarness
from tests.unit.state import recording

Row = tuple[Any, ...]


@pytest.fixture(scope="module")
def written() -> dict[str, set[Row]]:
    """Return every row that the archived tables held while the recorded logs were applied."""
    seen: dict[str, set[Row]] = {name: set() for name in ARCHIVED}
    for level in (levels.FIRST, levels.SUPPORTED):
        machine = open_state()
        tables = [table for table in machine._rows.tables if table.name in ARCHIVED]
        for line in recording.load(recording.file_of(level)):
            before = machine.digests
            machine.apply(line.index, [(line.term, bytes.fromhex(line.entry))])
            for table in tables:
                if table.digest != before[table.name]:
                    seen[table.name].update(table.rows())
        machine.close()
    return seen


@pytest.mark.slow
def test_every_row_that_the_state_writes_is_valid(written: dict[str, set[Row]]) -> None:
    assert {name for name, seen in written.items() if not seen} <= {"session_owners"}
    require_readable(tuple((name, tuple(seen)) for name, seen in written.items()))


@pytest.mark.slow
def test_malformed_column_is_named(written: dict[str, set[Row]]) -> None:
    for name, readers in READERS.items():
        kind, facts = TABLES[name]
        for column in readers:
            row = min(written[name])
            position = kind._fields.index(column)
            bad = (*row[:position], "[[", *row[position + 1 :])
            with pytest.raises(InvalidError) as raised:
                require_readable(((name, (row, bad)),))
            assert f"table {name}, row {bad[: facts.key]!a}: column {column} can't be read" in raised.value.text


SERVICE = ("n", "web1", "web", '["v1"]', "", 80, "{}", "{}", 1, 1, 0, 1, 1)


@pytest.mark.parametrize(
    ("table", "row", "text"),
    [
        ("services", (*SERVICE[:3], "5", *SERVICE[4:]), r"\('n', 'web1'\): column tags"),
        ("services", (*SERVICE[:3], "[5]", *SERVICE[4:]), "column tags"),
        ("services", (*SERVICE[:7], '{"lan": "10.0.0.1"}', *SERVICE[8:]), "column tagged_addresses"),
        ("services", SERVICE[:5], "does not fit table services"),
        ("policies", ("p", "", '{"kay": {}}', 1, 1), r"\('p',\): column rules.*unknown part 'kay'"),
        ("sessions", ("s", "", "", 1000, 0, "forget", "[]", "[]", 1, 1), "column behavior"),
    ],
)
def test_malformed_rows_are_refused(table: str, row: Row, text: str) -> None:
    with pytest.raises(InvalidError, match=text):
        require_readable(((table, (row,)),))


@pytest.mark.parametrize("behavior", ["delete", "release"])
def test_session_behavior_decides_whether_keys_are_deleted(behavior: str) -> None:
    row = ("s", "", "", 1000, 0, behavior, "[]", "[]", 1, 1)
    require_readable((("sessions", (row,)),))
    assert deletes_its_keys(row) == (behavior == "delete")


def test_tables_of_later_versions_are_left_to_the_state() -> None:
    require_readable((("later", ((1, 2),)),))


def test_token_with_a_missing_role_is_listed(state: StateHarness) -> None:
    """Only a hand-edited archive has such a token."""
    token = ("t", "ff", "", "[]", 0, 1, 1)
    details = ("t", "[]", "[]", "[]", '["gone"]', 0, 0, 0, "", "", "")
    state.restore_tables(access_control=True, tokens=[token], token_details=[details])
    listed = state.get(Tokens, ListTokens())
    assert [(token.accessor, token.details.roles, token.details.role_names) for token in listed.tokens] == [
        ("t", (), ())
    ]


def test_timeline_is_imported_into_another_cluster() -> None:
    tables: dict[str, list[tuple[Any, ...]]] = {
        "key_history": [KeyHistoryRow("keys", 1, 9, 1, 1, 1, 0, 60_000, 1 << 20)],
        "clock": [ClockRow(100, 2, 5)],
        "timeline": [TimelineRow(n, 1, 100 + n, "node", "a", "", "a", "joined", "") for n in range(MAX_ROWS + 1)],
    }
    settings, first, rest = past(lambda table: tables.get(table, []))
    assert settings.history == SetHistory(True, 60_000, 1 << 20)
    assert (len(first.rows), first.rows[0]) == (MAX_ROWS, Before(105, "node", "a", "joined", "a"))
    assert (rest.first, len(rest.rows)) == (MAX_ROWS + 1, 1)
    assert list(past(lambda _: [])) == []
