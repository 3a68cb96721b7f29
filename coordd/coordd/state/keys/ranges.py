"""Translates key ranges to SQL, in byte order (`messages/key_bytes.py`).

Binary keys are stored as strings that sort differently, so `kv` and `key_events` have a byte-order
index (`indexes.byte_order`). Below feature level 7, ranges use string order.
"""

from typing import Any, NamedTuple

from coordd.messages import levels
from coordd.messages.key_bytes import byte_range, bytes_of, common_prefix, first_text, ordered_part
from coordd.messages.keyspace import prefix_end
from coordd.state.file.indexes import HAS_BYTES, byte_order
from coordd.state.file.tables import SqlValue, Table
from coordd.state.rows import Rows
from coordd.state.topics import key_range


class Keys(NamedTuple):
    where: str
    values: tuple[SqlValue, ...]
    order: str


def keys_by_index(rows: Rows, key: str, end: str | None) -> Keys:
    """Return SQL for the keys from `key` on and below `end`; `topics.key_range` explains `end`.

    The SQL reads only the matching entries of the byte-order index of `kv` or `key_events`. Any
    column other than the key costs a lookup in the table.
    """
    if end is None or rows.feature_level < levels.BYTE_ORDER_RANGES:
        return Keys(*key_range("key", key, end), "key")
    return _in_byte_order(key, end, "+key", byte_order("key"))  # "+" keeps SQLite from using an index


def keys_within(rows: Rows, key: str, end: str | None, table: Table[Any] | None = None, column: str = "key") -> Keys:
    """Return SQL for the same keys as `keys_by_index`, for a statement that reads other columns.

    Pass `rows.kv` as `table` to search that table: the SQL scans it directly if it has no binary key
    near the range, and uses the byte-order index otherwise. Without `table`, the SQL works on any
    table, and filters all rows that share the range's text prefix.
    """
    if end is None or rows.feature_level < levels.BYTE_ORDER_RANGES:
        return Keys(*key_range(column, key, end), column)
    if table is None:
        return _in_byte_order(key, end, column, byte_order(f"+{column}"))
    where, values = _enclosing_text_range(column, key, end)
    if table.column("1", f"WHERE {HAS_BYTES} AND {where} LIMIT 1", values):
        return keys_by_index(rows, key, end)
    bounds = byte_range(key, end)
    low, high = first_text(bounds.first), first_text(bounds.end) or ""
    return Keys("0", (), column) if low is None else Keys(*key_range(column, low, high), column)


def _in_byte_order(key: str, end: str, column: str, order: str) -> Keys:
    # The text range is part of the result: it excludes some keys from before level 7 that spell text
    # with the characters for bytes, and all versions must agree on them.
    text_where, text_values = _enclosing_text_range(column, key, end)
    bounds = byte_range(key, end)
    where, values = key_range(order, bounds.first.hex().upper(), bounds.end.hex().upper())
    return Keys(f"{text_where} AND {where}", (*text_values, *values), order)


def _enclosing_text_range(column: str, key: str, end: str) -> tuple[str, tuple[str, ...]]:
    return key_range(column, ordered_part(key), prefix_end(common_prefix(key, end)))


def is_within(rows: Rows, candidate: str, key: str, end: str | None) -> bool:
    if end is None:
        return candidate == key
    if rows.feature_level < levels.BYTE_ORDER_RANGES:
        return candidate >= key and (not end or candidate < end)
    return byte_range(key, end).has(bytes_of(candidate))
