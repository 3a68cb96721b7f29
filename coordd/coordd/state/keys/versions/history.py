"""Lists the versions of a key, a prefix or a change, newest first.

Only the keys that the token may read are searched, so hidden versions affect neither the
pages, the cursors nor the counts. A page of a prefix sorts the positions of all its versions. A page
of a change is in descending key order, and reads only its own rows, unless range rules require a check
of each key.
"""

from functools import cache, partial
from typing import NamedTuple, cast

from coordd.access.authorizer import EVERYTHING, Authorizer, Span
from coordd.messages.key_bytes import ordered_part
from coordd.messages.key_versions import MAX_PAGE, Action, KeyVersion, KeyVersions, ListVersions, Status
from coordd.messages.refusals import Conflict, Invalid, Refused
from coordd.state import pages
from coordd.state.events.wall_clock import WallClock
from coordd.state.keys.kv import unsigned
from coordd.state.keys.versions import prefixes, store
from coordd.state.keys.versions.schema import KeyChangeRow, KeyVersionRow
from coordd.state.keys.versions.store import content
from coordd.state.rows import Rows

_MAX_DIGITS = 18
_OF_CHANGE = "epoch = ? AND change = ?"


class _Position(NamedTuple):
    """The sort key of a version. A marker has no key."""

    epoch: int
    entry: int
    key: str = ""
    number: int = 0

    def cursor(self) -> str:
        return f"{self.epoch} {self.entry} {self.number} {self.key}"


def _parse_cursor(text: str) -> _Position | None:
    if not text:
        return None
    *numbers, key = text.split(" ", 3)
    if len(numbers) < 3 or not all(part.isdecimal() and len(part) <= _MAX_DIGITS for part in numbers):
        raise Refused(Invalid.INVALID_CURSOR)
    epoch, entry, number = map(int, numbers)
    return _Position(epoch, entry, key, number)


def listed(rows: Rows, query: ListVersions, authorizer: Authorizer, accessor: str) -> KeyVersions:
    """Return a page. Raises: Refused."""
    after, limit = _parse_cursor(query.after), max(1, min(query.limit, MAX_PAGE))
    if rows.homes.count and (cluster := rows.places.owners(query.key)[0][0]):
        raise Refused(Conflict.VERSIONS_IN_GROUP, query.key[:64], cluster)
    only_key = _only_key(query)
    is_enabled = any(
        any(pages.readable_ranges(max(prefix, query.key), "", authorizer, only_key))
        for prefix in prefixes.overlapping(rows, query.key)
    )
    positions, is_incomplete = [], False
    if not query.index:
        positions = _newest(rows, query, authorizer, after, limit + 1)
    elif (change := _find_change(rows, query.index)) is not None:
        positions = _in_change(rows, change, query, authorizer, after, limit + 1)
        is_incomplete = bool(positions) and _has_lost(change, query, authorizer)
    is_recorded = is_enabled and (query.recurse or rows.kv.get(query.key) is not None)
    if is_recorded or positions or ((is_enabled or after) and _newest(rows, query, authorizer, None, 1)):
        positions = sorted([*positions, *_markers(rows, query.index, after)], reverse=True)
    versions = _page(rows, positions[:limit], authorizer, with_previous=query.previous)
    cursor = positions[len(versions) - 1].cursor() if len(versions) < len(positions) else ""
    return KeyVersions(versions, cursor, is_enabled, is_incomplete)


def _only_key(query: ListVersions) -> Span | None:
    return None if query.recurse else (query.key, query.key + "\0")


def _newest(
    rows: Rows, query: ListVersions, authorizer: Authorizer, after: _Position | None, limit: int
) -> list[_Position]:
    """Return the newest `limit` readable positions in any order, and possibly some older ones."""
    positions: list[_Position] = []
    older = " AND (+epoch, entry, key, number) < (?, ?, ?, ?)" if after else ""
    readable = pages.readable_keys(rows.key_versions, query.key, authorizer, part=_only_key(query))
    for where, bounds in readable if rows.key_versions.count else ():
        sql = f"SELECT epoch, entry, key, number FROM key_versions WHERE {where}{older}"  # noqa: S608  no input
        matches = rows.look(f"{sql} ORDER BY 1 DESC, 2 DESC, 3 DESC, 4 DESC LIMIT ?", (*bounds, *(after or ()), limit))
        positions += map(_Position._make, matches)
        if len(positions) > 2 * limit:
            positions = sorted(positions)[-limit:]
    return positions


def _find_change(rows: Rows, index: int) -> KeyChangeRow | None:
    epoch, tail = rows.version_epoch, "WHERE last_entry > change AND last_entry = ? AND +epoch = ? ORDER BY +change"
    return rows.key_changes.get(epoch, index) or next(iter(rows.key_changes.select(tail, (index, epoch))), None)


def _in_change(
    rows: Rows, change: KeyChangeRow, query: ListVersions, authorizer: Authorizer, after: _Position | None, limit: int
) -> list[_Position]:
    positions: list[_Position] = []
    first, end = _only_key(query) or EVERYTHING
    matching: pages.Condition = _OF_CHANGE, (change.epoch, change.change)
    if after:
        end = end if "" < end <= after.key else after.key + "\0"
        matching = f"{_OF_CHANGE} AND (+key, number) < (?, ?)", (*matching[1], after.key, after.number)
    readable = pages.readable_keys(rows.key_versions, query.key, authorizer, part=(first, end), matching=matching)
    for where, values in reversed(list(readable)):
        sql = (
            f"SELECT epoch, change, key, number FROM key_versions WHERE {where} ORDER BY key DESC, number DESC LIMIT ?"  # noqa: S608
        )
        positions += map(_Position._make, rows.look(sql, (*values, limit - len(positions))))
    return positions


def _has_lost(change: KeyChangeRow, query: ListVersions, authorizer: Authorizer) -> bool:
    """Return whether the change may have lost a readable version. The keys within a merged range are unknown."""
    lost = store.lost_ranges(change.lost)
    lost = [(first, last) for first, last in lost if first != last or authorizer.allows("key", first, "read")]
    ranges = pages.readable_ranges(query.key, "", authorizer, _only_key(query))
    return any(low <= last and not "" < high <= first for low, high in ranges for first, last in lost)


def _markers(rows: Rows, index: int, after: _Position | None) -> list[_Position]:
    markers = [_Position(row.epoch, row.entry) for row in rows.version_epochs.select()]
    if index:
        markers = [marker for marker in markers if marker == _Position(rows.version_epoch, index)]
    return [marker for marker in markers if after is None or marker < after]


def _page(
    rows: Rows, positions: list[_Position], authorizer: Authorizer, *, with_previous: bool
) -> tuple[KeyVersion, ...]:
    versions, size, clock = [], 0, WallClock(rows)
    count_others = cache(partial(_count_others, rows, authorizer))
    for position in positions:
        if not position.key:
            marker = rows.version_epochs.need(position.epoch)
            versions.append(
                KeyVersion("", marker.entry, clock.corrected(marker.time), "restore", marker.accessor, marker.author)
            )
            continue
        row = rows.key_versions.need(position.key, position.number)
        before = rows.key_versions.get(row.key, row.number - 1) if row.existed else None
        dated = row._replace(time=clock.corrected(row.time))
        versions.append(_version(rows, dated, before, count_others(row.epoch, row.change), with_previous=with_previous))
        size += store.size(row) + (len(before.value) if before is not None else 0)
        if size >= pages.MAX_BYTES:
            break
    return tuple(versions)


def _count_others(rows: Rows, authorizer: Authorizer, epoch: int, index: int) -> int:
    """Return how many readable versions a change has besides one."""
    change = rows.key_changes.get(epoch, index)
    if change is None:
        return 0
    if change.versions == 1 or authorizer.allows_prefix("key", "", "read"):
        return change.versions - 1
    [first], [last] = (
        rows.key_versions.column(bound, f"WHERE {_OF_CHANGE}", (epoch, index)) for bound in ("min(key)", "max(key)")
    )
    # Where the ranges begin must not depend on a binary key, which may be hidden.
    part, matching = (ordered_part(str(first)), f"{last!s}\0"), (_OF_CHANGE, (epoch, index))
    readable = pages.readable_keys(rows.key_versions, "", authorizer, part=part, matching=matching)
    return max(0, sum(rows.key_versions.scalar("count(*)", f"WHERE {where}", values) for where, values in readable) - 1)


def _version(
    rows: Rows, row: KeyVersionRow, before: KeyVersionRow | None, others: int, *, with_previous: bool
) -> KeyVersion:
    present = rows.kv.get(row.key)
    status: Status = "replaced"
    if row.epoch != rows.version_epoch:
        status = "archived"
    elif content(row) == content(present) and row.is_latest:
        status = "current"
    elif row.change and (before is not None or not row.existed) and content(before) == content(present):
        status = "undone"
    return KeyVersion(
        key=row.key,
        index=row.change or row.entry,
        time=row.time,
        action=cast(Action, row.action),
        accessor=row.accessor,
        author=row.author,
        value=None if row.action in store.DELETIONS else row.value,
        flags=unsigned(row.flags),
        others=others,
        status=status,
        existed=bool(row.existed),
        previous=before.value if before is not None and with_previous else None,
        previous_flags=unsigned(before.flags) if before is not None else 0,
        was_ephemeral=bool(row.was_ephemeral),
        modify_index=present.modify_index if present is not None else 0,
        is_held=present is not None and bool(present.session),
    )
