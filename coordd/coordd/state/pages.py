"""Pagination of long lists, so that no response blocks a server for long.

Each page ends with a cursor for the next one, or "" on the last page. Neither the cursor nor the
page size may reveal anything about hidden rows. Hidden keys and locks are skipped using the names
in the token's rules. Checks and instances are paginated only for tokens that may see all of them.

A query that lists, counts or measures the keys of a prefix gets its SQL conditions from `readable_keys`.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from itertools import chain, groupby
from typing import Any, TypeAlias

import msgspec

from coordd.access.authorizer import Authorizer, Span
from coordd.messages.query import Catalog, CatalogEntry, CheckInfo, NodeInfo, ServiceInfo
from coordd.state.file.meter import spend_running
from coordd.state.file.stored_table import SqlValue
from coordd.state.file.tables import Table
from coordd.state.keys.schema import KvRow
from coordd.state.rows import Rows
from coordd.state.schema import CheckRow, LockRow, ServiceRow
from coordd.state.topics import key_range, prefix_range

MAX_ROWS, MAX_KEYS = 1000, 8000
MAX_BYTES = 1 << 20
MAX_LOCKS = 250
"""Each lock is shown with all who hold it or wait for it."""
_CHECK_COST = 3
"""The microseconds that authorizing one key takes."""
_INSTANCE_BYTES = 4 * 1024
"""Each instance is shown with its node and its checks."""
_LEAST = "\0"
"""Appending this to a string gives its successor in sort order."""
_BETWEEN = "\0"
"""The cursor separator. No name contains it."""

Condition: TypeAlias = tuple[str, tuple[SqlValue, ...]]
"""An SQL expression and its parameters."""


def pairs(
    rows: Rows, prefix: str, after: str, authorizer: Authorizer, part: tuple[str, str] | None = None
) -> tuple[list[KvRow], str]:
    page: list[KvRow] = []
    room = MAX_BYTES
    for where, bounds in readable_keys(rows.kv, prefix, authorizer, after=after, part=part):
        tail = f"WHERE {where} ORDER BY key LIMIT ?"
        with closing(rows.kv.select_each(tail, (*bounds, MAX_ROWS - len(page)))) as matches:
            for row in matches:
                room -= len(row.value)
                if room < 0 and page:
                    return page, page[-1].key
                page.append(row)
        if len(page) == MAX_ROWS:
            return page, page[-1].key
    return page, ""


def keys(
    rows: Rows, prefix: str, after: str, authorizer: Authorizer, part: tuple[str, str] | None = None
) -> tuple[list[str], str]:
    page: list[str] = []
    for where, bounds in readable_keys(rows.kv, prefix, authorizer, after=after, part=part):
        limit = MAX_KEYS - len(page)
        page += [str(key) for key in rows.kv.column("key", f"WHERE {where} ORDER BY key LIMIT ?", (*bounds, limit))]
        if len(page) == MAX_KEYS:
            return page, page[-1]
    return page, ""


def version(rows: Rows, prefix: str, authorizer: Authorizer) -> str:
    """Return a version string that changes exactly when a key that the token may read changes."""
    count = index = 0
    for where, bounds in readable_keys(rows.kv, prefix, authorizer):
        count += rows.kv.scalar("count(*)", f"WHERE {where}", bounds)
        tail = f"{rows.kv.access_path(where, bounds)} WHERE {where}"
        index = max(index, rows.kv.scalar("max(modify_index)", tail, bounds))
    return f"{count} {index}"


def readable_keys(
    table: Table[Any],
    prefix: str,
    authorizer: Authorizer,
    *,
    after: str = "",
    part: Span | None = None,
    matching: Condition = ("1", ()),
    column: str = "key",
) -> Iterator[Condition]:
    """Yield conditions that select a table's `matching` rows with a readable key, in key order.

    For a token with `key_range` rules, each matching key is checked, and the ranges are split around
    the hidden ones. The ranges of other tokens are exact, so no row is read for them.
    """
    extra, values = matching

    def condition(low: str, high: str) -> Condition:
        where, bounds = key_range(column, low, high)
        return f"{where} AND {extra}", (*bounds, *values)

    for low, high in readable_ranges(prefix, after, authorizer, part):
        if not authorizer.has_key_ranges:
            yield condition(low, high)
            continue
        start = low
        while True:
            where, bounds = condition(start, high)
            tail = f"WHERE {where} ORDER BY {column} LIMIT ?"
            chunk = [str(key) for key in table.column(column, tail, (*bounds, MAX_ROWS))]
            spend_running(_CHECK_COST * len(chunk))
            for is_readable, run in groupby(chunk, lambda key: authorizer.allows("key", key, "read")):
                if is_readable:
                    adjacent = list(run)
                    yield condition(adjacent[0], adjacent[-1] + _LEAST)
            if len(chunk) < MAX_ROWS:
                break
            start = chunk[-1] + _LEAST


def readable_locks(prefix: str, after: str, authorizer: Authorizer) -> Iterator[Condition]:
    """Return conditions that select the lock names that the token may read, in order."""
    return (key_range("name", *span) for span in readable_ranges(prefix, after, authorizer, of="lock"))


def readable_ranges(
    prefix: str, after: str, authorizer: Authorizer, part: tuple[str, str] | None = None, *, of: str = "key"
) -> Iterator[Span]:
    """Return the ranges within a prefix that the token may read, in order. Its permissions can only
    change at names that its rules mention, so hidden rows cost no time.

    The ranges are in the order of strings, but `key_range` rules compare bytes. So a range may contain
    hidden keys: use `readable_keys` to read rows."""
    _, (_, *ends) = prefix_range("key", prefix)
    first, before = part or ("", "")
    low = max(prefix, first, after + _LEAST if after else "")
    end = min(filter(None, (before, *ends)), default=None)
    return authorizer.readable(of, low, end or "", spend_running)


def checks(rows: Rows, where: Sequence[str], values: Sequence[str], after: str) -> tuple[list[CheckRow], str]:
    return _by_node(rows.checks, where, values, after, lambda row: len(row.output) + len(row.notes))


def instances(rows: Rows, where: Sequence[str], values: Sequence[str], after: str) -> tuple[list[ServiceRow], str]:
    return _by_node(rows.services, where, values, after, lambda row: _INSTANCE_BYTES + len(row.tags))


def locks(rows: Rows, prefix: str, after: str | None, authorizer: Authorizer) -> tuple[list[LockRow], str]:
    """Return one page of the locks that the token may read, or all of them if `after` is None."""
    page: list[LockRow] = []
    for where, bounds in readable_locks(prefix, after or "", authorizer):
        maximum = -1 if after is None else MAX_LOCKS - len(page)
        page += rows.locks.select(f"WHERE {where} ORDER BY name LIMIT ?", (*bounds, maximum))
        if len(page) == MAX_LOCKS and after is not None:
            return page, page[-1].name
    return page, ""


def of_node[Row: (CheckRow, ServiceRow)](
    table: Table[Row], where: str, values: Sequence[str | int | bytes], after: str | None
) -> Iterator[Row]:
    """Yield one node's rows whose id is above `after`, in chunks. None yields no rows."""
    while after is not None:
        chunk = table.select(f"WHERE {where} AND id > ? ORDER BY id LIMIT ?", (*values, after, MAX_ROWS))
        yield from chunk
        after = chunk[-1].id if len(chunk) == MAX_ROWS else None


def entry_position(after: str) -> tuple[str | None, str]:
    """Return the last service id and check id for a cursor of `node_entry`. None is past all services."""
    kind, _, last_id = after.partition(_BETWEEN)
    return (None, last_id) if kind == "check" else (last_id, "")


def node_entry(node: NodeInfo, services: Iterable[ServiceInfo], checks: Iterable[CheckInfo]) -> Catalog:
    """Return a page of a node's entry. Services come before checks."""
    shown_services: list[ServiceInfo] = []
    shown_checks: list[CheckInfo] = []
    room, cursor = MAX_BYTES, ""
    for info in chain[ServiceInfo | CheckInfo](services, checks):
        if isinstance(info, ServiceInfo):
            shown_services.append(info)
            position = "service", info.service.id
        else:
            shown_checks.append(info)
            position = "check", info.check.id
        room -= len(msgspec.msgpack.encode(info))
        if room < 0 or len(shown_services) + len(shown_checks) == MAX_ROWS:
            cursor = _BETWEEN.join(position)
            break
    return Catalog((CatalogEntry(node, tuple(shown_services), tuple(shown_checks)),), cursor)


def _by_node[Row: (CheckRow, ServiceRow)](
    table: Table[Row], where: Sequence[str], values: Sequence[str], after: str, size: Callable[[Row], int]
) -> tuple[list[Row], str]:
    node, _, last_id = after.partition(_BETWEEN)
    tail = f"WHERE {' AND '.join([*where, '(node, id) > (?, ?)'])} ORDER BY node, id LIMIT ?"
    candidates = table.select(tail, (*values, node, last_id, MAX_ROWS))
    shown = candidates[: _fitting([size(row) for row in candidates], MAX_BYTES)]
    if not shown or (len(shown) == len(candidates) and len(candidates) < MAX_ROWS):
        return shown, ""
    return shown, f"{shown[-1].node}{_BETWEEN}{shown[-1].id}"


def _fitting(sizes: Sequence[int], room: int) -> int:
    total = 0
    for count, size in enumerate(sizes):
        total += size
        if total > room:
            return max(1, count)
    return len(sizes)
