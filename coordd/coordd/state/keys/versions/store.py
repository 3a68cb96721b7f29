"""Reads and writes the rows of versions, and keeps the counts of their prefixes and changes.

A restored archive may have been edited, so a missing prefix or change is ignored.
"""

import msgspec

from coordd.state.keys import deleted_ranges
from coordd.state.keys.schema import DeletedRangeRow, KvRow
from coordd.state.keys.versions.schema import KeyChangeRow, KeyVersionRow
from coordd.state.rows import Rows, to_json

TOPIC = "versions"
DELETIONS = frozenset(("delete", "expire"))
lost_ranges = msgspec.json.Decoder(list[tuple[str, str]]).decode
_LOST_RANGES = 8
_ROW_BYTES = 256
_FLUSH_ROWS, _FLUSH_VALUE_BYTES = 256, 16 << 10
"""A large change flushes after this many rows, and after each larger value."""


def size(row: KeyVersionRow) -> int:
    """Return about how much a version adds to the file. Its key is also in three indexes."""
    return _ROW_BYTES + 4 * len(row.key.encode()) + len(row.author) + len(row.value)


def content(row: KeyVersionRow | KvRow | None) -> tuple[int, bytes] | None:
    """Return the flags and the value, or None for a missing key or a deletion."""
    if row is None or (isinstance(row, KeyVersionRow) and row.action in DELETIONS):
        return None
    return row.flags, row.value


def latest(rows: Rows, key: str) -> KeyVersionRow | None:
    number = rows.key_versions.scalar("max(number)", "WHERE key = ?", (key,), among=lambda _: True)
    return rows.key_versions.get(key, number) if number else None


def replace(rows: Rows, old: KeyVersionRow | None, new: KeyVersionRow | None) -> None:
    """Add, change or delete one version. `old` and `new` differ neither in key, number nor change."""
    row = new or old
    assert row is not None
    if old is not None:
        _account(rows, old, -1)
    if new is None:
        rows.key_versions.delete(row.key, row.number)
    else:
        rows.key_versions.put(new)
        _account(rows, new, 1)
    if (old is None or new is None) and (change := _change_of(rows, row)) is not None:
        if versions := change.versions + (1 if old is None else -1):
            rows.key_changes.put(change._replace(versions=versions))
        else:
            rows.key_changes.delete(row.epoch, row.change)
    if len(rows.key_versions.changed) >= _FLUSH_ROWS or len(row.value) > _FLUSH_VALUE_BYTES:
        rows.key_versions.flush()


def drop(rows: Rows, row: KeyVersionRow) -> None:
    """Delete a version, and mark its change as incomplete."""
    replace(rows, row, None)
    if (change := _change_of(rows, row)) is not None:
        rows.key_changes.put(change._replace(lost=to_json(_coarsened([*lost_ranges(change.lost), (row.key, row.key)]))))
    rows.touch(TOPIC)


def _coarsened(ranges: list[tuple[str, str]]) -> list[tuple[str, str]]:
    if len(ranges) <= 2 * _LOST_RANGES:
        return ranges
    encoded = sorted(DeletedRangeRow(first.encode(), last.encode(), 0) for first, last in ranges)
    return [(row.low.decode(), row.high.decode()) for row in deleted_ranges.merged(encoded, _LOST_RANGES)]


def _change_of(rows: Rows, row: KeyVersionRow) -> KeyChangeRow | None:
    return rows.key_changes.get(row.epoch, row.change) if row.change else None


def _account(rows: Rows, row: KeyVersionRow, sign: int) -> None:
    if (owner := rows.versioned_prefixes.get(row.prefix)) is None:
        return
    oldest = owner.oldest
    if sign > 0 and not row.is_current and not 0 <= oldest <= row.since:
        oldest = row.since
    rows.versioned_prefixes.put(
        owner._replace(versions=owner.versions + sign, bytes=owner.bytes + sign * size(row), oldest=oldest)
    )
