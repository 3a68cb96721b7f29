"""Translates key ranges to SQL, in byte order (`messages/key_bytes.py`).

Binary keys are stored as strings that sort differently, so `kv` and `key_events` have a byte-order
index (`indexes.byte_order`). Below feature level 7, ranges use string order.

`key_events` has no other index by key, and that index has only the anchors (`chains.py`). A statement
that searches them by key must get its condition from `events_by_index` or `narrow_events`.
"""

from typing import Any, NamedTuple

from coordd.messages import levels
from coordd.messages.key_bytes import ByteRange, behind, byte_range, bytes_of, common_prefix, first_text, ordered_part
from coordd.messages.keyspace import prefix_end
from coordd.state.file.indexes import HAS_BYTES, byte_order
from coordd.state.file.stored_table import SqlValue
from coordd.state.file.tables import Table
from coordd.state.rows import Rows
from coordd.state.topics import key_range

_EVENTS_OF_KEY = f"{byte_order('key')} = ? AND key IS ?"
"""With "key = ?", SQLite would substitute the value in the indexed expression, and then not use the index."""


class Keys(NamedTuple):
    where: str
    values: tuple[SqlValue, ...]
    order: str


def keys_by_index(rows: Rows, key: str, end: str | None) -> Keys:
    """Return SQL for the keys from `key` on and below `end`; `topics.key_range` explains `end`.

    The SQL reads only the matching entries of an index of `kv`. Any column other than the key costs
    a lookup in the table.
    """
    if end is None or rows.feature_level < levels.BYTE_ORDER_RANGES:
        return Keys(*key_range("key", key, end), "key")
    return _in_byte_order(key, end, "+key", byte_order("key"))  # "+" keeps SQLite from using an index


def keys_within(rows: Rows, key: str, end: str | None, table: Table[Any] | None = None, column: str = "key") -> Keys:
    """Return SQL for the same keys as `keys_by_index`, in the cheaper string order if possible.

    Pass `rows.kv` as `table` to search that table: the SQL uses its primary key if it has no binary
    key near the range, and the byte-order index otherwise. Without `table`, the SQL works on any
    table, and filters all rows that share the range's text prefix.
    """
    if end is None or rows.feature_level < levels.BYTE_ORDER_RANGES:
        return Keys(*key_range(column, key, end), column)
    if table is None:
        return _in_byte_order(key, end, column, byte_order(f"+{column}"))
    if not (key.isascii() and end.isascii()):  # converting such bounds takes far longer than the statement
        rows.meter.spend((len(key) + len(end)) // 2)
    where, values = _enclosing_text_range(column, key, end)
    if table.column("1", f"WHERE {HAS_BYTES} AND {where} LIMIT 1", values):
        return keys_by_index(rows, key, end)
    bounds = byte_range(key, end)
    low, high = first_text(bounds.first), first_text(bounds.end) or ""
    return Keys("0", (), column) if low is None else Keys(*key_range(column, low, high), column)


def events_by_index(rows: Rows, key: str, end: str | None) -> Keys:
    """Return SQL for the events of the same keys as `keys_by_index`."""
    return narrow_events(keys_by_index(rows, key, end), key, end)


def events_of_key(key: str) -> Keys:
    return Keys(_EVENTS_OF_KEY, (bytes_of(key).hex().upper(), key), "key")


def narrow_events(keys: Keys, key: str, end: str | None) -> Keys:
    """Return SQL that selects the same events as `keys`, and can use their index. A range in string
    order scans the events that share the prefix of its bounds."""
    if end is None:
        return events_of_key(key)
    if keys.order != "key" or len(keys.values) < 2:  # in byte order already, or without a common prefix
        return keys
    prefix = ordered_part(_text_prefix(*map(str, keys.values))).encode()
    where, values = key_range(byte_order("key"), prefix.hex().upper(), behind(prefix).hex().upper())
    return Keys(f"{keys.where} AND {where}", (*keys.values, *values), keys.order)


def _text_prefix(low: str, high: str) -> str:
    """Return a prefix of all strings from `low` on and below `high`."""
    length = next((place for place, char in enumerate(low) if high[place : place + 1] != char), len(low))
    return low[: length + 1] if prefix_end(low[: length + 1]) == high else low[:length]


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
    return candidate == key if end is None else sort_range(rows, key, end).has(sort_key(rows, candidate))


def sort_key(rows: Rows, key: str) -> bytes:
    """Return the bytes by which ranges compare a key. UTF-8 has the order of strings."""
    return key.encode() if rows.feature_level < levels.BYTE_ORDER_RANGES else bytes_of(key)


def sort_range(rows: Rows, key: str, end: str) -> ByteRange:
    """Return the range that has the `sort_key` of each key from `key` on and below `end`."""
    if rows.feature_level < levels.BYTE_ORDER_RANGES:
        return ByteRange(key.encode(), end.encode())
    return byte_range(key, end)
