"""Decides when the watch history (`mvcc.py`) drops its oldest events.

An event is dropped when it is older than `keep_ms`, when it is compacted and a minute old, or when
the history exceeds `keep_bytes`. Adding events drops old ones.

From feature level 13 on:

- Deletions of the current and the previous minute raise the size limit by their own size, so that
  watchers can read them. The extra size is at most `Limits.deleted_bytes`, or the size of one larger
  deletion. It enlarges the state if new keys replace the deleted ones.
- The leader's entries drop excess and compacted events too, so that an idle cluster releases their
  space. It keeps its other events, however old they are.
- Dropped deletions are summarized in `deleted_ranges.py`.

On a small or full volume, the leader caps that allowance, and drops more
(`server/leader/history_space.py`).
"""

import math
from typing import NamedTuple

from coordd.messages import levels
from coordd.state.keys import deleted_ranges
from coordd.state.keys.schema import KeyEventRow, KeyHistoryRow, KeyRetentionRow
from coordd.state.rows import MAX_BUFFER_USAGE, Rows
from coordd.types import Index

KEYS = "keys"
"""Name of the only row in `key_history`, and in `key_retention`."""
MIN_BYTES = 1 << 20
"""The lowest `keep_bytes`. The leader proposes no entry to clean up a smaller history."""
EVENT_BYTES = 128
"""Size of an event without its key and value."""
_LOOK_EVERY, _DROPPED_AT_ONCE, _DROPPED_BYTES = 256, 512, 4 << 20
"""How many events are added between cleanups, and the most that one cleanup deletes."""
_MINUTE_NS = 60 * 10**9
_OVERDUE_NS = 10 * 10**9
"""How long the leader waits for writes to drop an expired event."""
_MAX_SCANNED = 8 * _DROPPED_AT_ONCE


class OldestEvents(NamedTuple):
    revision: Index
    """The revision of the last of these events, or 0 if there are none."""
    cleanups: int
    """About how many calls of `clean_up` drop them."""


def after_adding(rows: Rows, at: KeyHistoryRow) -> KeyHistoryRow:
    """Drop old events if a cleanup is due, and return the new extent of the history."""
    if rows.key_events.count % _LOOK_EVERY == 0 or (at.bytes > at.keep_bytes and _is_oversized(rows, at)):
        return _drop_old(rows, at)
    return at


def allow_deletion(rows: Rows, at: KeyHistoryRow, size: int) -> None:
    """Raise the size limit for the events of a deletion."""
    row = _current(rows, at)
    limit = max(rows.limits.deleted_bytes, row.deleted, size)
    rows.key_retention.put(row._replace(deleted=min(row.deleted + size, limit)))


def allowance(rows: Rows, at: KeyHistoryRow) -> int:
    """Return by how many bytes recent deletions raise the size limit."""
    row = _current(rows, at)
    return min(row.deleted + row.deleted_before, max(rows.limits.deleted_bytes, row.deleted, row.deleted_before))


def cap_allowance(rows: Rows, at: KeyHistoryRow, max_bytes: int) -> None:
    """Lower the allowance to at most `max_bytes`, and begin to drop the excess events."""
    row = _current(rows, at)
    deleted = min(row.deleted, max_bytes)
    rows.key_retention.put(row._replace(deleted=deleted, deleted_before=min(row.deleted_before, max_bytes - deleted)))
    clean_up(rows)


def tracked_from(rows: Rows, at: KeyHistoryRow) -> Index:
    """Return the revision from which each deletion is an event, or is in `deleted_ranges`."""
    return _current(rows, at).tracked_from


def next_cleanup(rows: Rows) -> int | None:
    """Return the state time at which the leader should propose an entry for `clean_up`, or None."""
    at = rows.key_history.get(KEYS) if rows.feature_level >= levels.BULK_DELETION else None
    if at is None or at.bytes <= MIN_BYTES:
        return None
    if _is_oversized(rows, at):
        return rows.now
    ((revision, time),) = rows.look("SELECT revision, time FROM key_events ORDER BY revision, place LIMIT 1", ())
    times = [int(time) + _lifetime_ns(rows, at, revision) + _OVERDUE_NS] if revision <= at.compacted else []
    if _excess(at) > 0:
        times.append((rows.now // _MINUTE_NS + 1) * _MINUTE_NS)
    return min(times, default=None)


def clean_up(rows: Rows) -> None:
    """Drop a bounded number of old events, if `next_cleanup` has been reached."""
    if (due := next_cleanup(rows)) is not None and due <= rows.now:
        rows.key_history.put(_drop_old(rows, rows.key_history.need(KEYS)))


def oldest_events(rows: Rows, before: int, max_bytes: int) -> OldestEvents:
    """Return a bounded number of the oldest events, up to the one that reaches `max_bytes`.

    Each was added at least `_OVERDUE_NS` before the time `before`. So if `before` is `keep_ms` ago,
    `clean_up` is due for these events once they are compacted.
    """
    sql = "SELECT revision, time, length(key) + length(value) FROM key_events ORDER BY revision, place LIMIT ?"
    before -= _OVERDUE_NS
    if not any(time <= before for _, time, _ in rows.look(sql, (1,))):
        return OldestEvents(0, 0)
    last = count = size = 0
    for revision, time, length in rows.look(sql, (_MAX_SCANNED,)):
        if time > before or size >= max_bytes:
            break
        last, count, size = revision, count + 1, size + EVENT_BYTES + length
    return OldestEvents(last, math.ceil(max(count / _DROPPED_AT_ONCE, min(size, max_bytes) / _DROPPED_BYTES)))


def with_margin(keep_bytes: int) -> int:
    """Return the size that the history may reach without deletions. The margin makes cleanups less frequent."""
    return keep_bytes + keep_bytes // 8


def _current(rows: Rows, at: KeyHistoryRow) -> KeyRetentionRow:
    """Return the row of `key_retention`, advanced to the current minute."""
    minute = rows.now // _MINUTE_NS
    row = rows.key_retention.get(KEYS) or KeyRetentionRow(KEYS, at.begins, minute, deleted=0, deleted_before=0)
    if row.minute == minute:
        return row
    return KeyRetentionRow(KEYS, row.tracked_from, minute, 0, row.deleted if row.minute == minute - 1 else 0)


def _excess(at: KeyHistoryRow) -> int:
    return at.bytes - with_margin(at.keep_bytes)


def _is_oversized(rows: Rows, at: KeyHistoryRow) -> bool:
    excess = _excess(at)
    return excess > 0 and excess > allowance(rows, at)


def _lifetime_ns(rows: Rows, at: KeyHistoryRow, revision: Index) -> int:
    is_compacted = revision < at.compacted or (revision < at.begins and rows.feature_level >= levels.BULK_DELETION)
    return min(at.keep_ms * 10**6, _MINUTE_NS) if is_compacted else at.keep_ms * 10**6


def _drop_old(rows: Rows, at: KeyHistoryRow) -> KeyHistoryRow:
    size = begins = 0
    max_bytes, is_tracked, deleted_at = (
        at.keep_bytes + allowance(rows, at),
        rows.feature_level >= levels.BULK_DELETION,
        {},
    )

    def goes(event: KeyEventRow) -> bool:
        nonlocal size, begins
        is_due = event.time < rows.now - _lifetime_ns(rows, at, event.revision) or at.bytes - size > max_bytes
        if event.revision == rows.index or not is_due or (is_tracked and size >= _DROPPED_BYTES):
            return False
        size += EVENT_BYTES + len(event.key) + len(event.value)
        begins = event.revision + 1
        if event.deleted:
            deleted_at[event.key] = event.revision
        return True

    if rows.buffer_usage() >= MAX_BUFFER_USAGE:  # or a large batch would keep all its events in memory
        rows.key_events.flush()
    rows.key_events.remove_first(goes, _DROPPED_AT_ONCE)
    if is_tracked and begins:
        rows.key_retention.put(_current(rows, at))  # fixes `tracked_from` before `begins` rises
        deleted_ranges.add(rows, deleted_at)
    # The state at a revision needs only the later events. A paged read may still be at that revision.
    compacted = begins - 1 if rows.feature_level >= levels.EXACT_REVISIONS else begins
    return at._replace(begins=max(begins, at.begins), compacted=max(compacted, at.compacted), bytes=at.bytes - size)
