"""MVCC for keys, as an undo log: every change is retained for a while as an event.

An event holds the key as it was *before* the change: put x=1 and put x=2 produce "x did not exist"
and "x was 1". The value written is in the key's next event, or in the key itself. So a past
revision is the current state with later changes undone, the oldest events can simply be deleted,
and enabling the history copies no keys.

Revisions before `compacted` can't be read. Events before `begins` are incomplete, so a watch can
start earlier only if its range did not change in between, or only by puts at its start revision,
which `mvcc_reads.py` rebuilds from the keys. `retention.py` decides when events are dropped.
"""

from collections.abc import Iterable, Iterator

from coordd.access.authorizer import Authorizer
from coordd.messages import levels
from coordd.messages.command import Done
from coordd.messages.keyspace import CapHistoryAllowance, CompactHistory, GetHistory, HistoryInfo, SetHistory
from coordd.messages.refusals import Compacted, Future, Invalid, NoHistory, Refused
from coordd.state.file.stored_table import new_row
from coordd.state.keys import retention
from coordd.state.keys.retention import EVENT_BYTES, KEYS, MIN_BYTES
from coordd.state.keys.schema import KeyEventRow, KeyHistoryRow, KvRow
from coordd.state.locks import claims as lock_claims
from coordd.state.rows import Rows
from coordd.state.topics import KV

DELETED, MOVED = 1, 2
_MAX_MS = _MAX_BYTES = 1 << 40


# --- changes ------------------------------------------------------------------------------------------------------------


def note(rows: Rows, key: str, old: KvRow | None, *, deleted: int = 0) -> None:
    """Add an event for a key that is about to change. There must be a row in `rows.key_history`.
    Every change of a row's `modify_index` needs an event (`chains.py`)."""
    at = rows.key_history.peek(KEYS) or rows.key_history.need(KEYS)
    if not at.enabled:
        return
    if old is None:
        gone = rows.topics.get(KV, key)
        old = KvRow(key, 0, 0, gone.modify_index if gone is not None else 0, 0, 0, "", b"")
    place = at.place + 1 if at.revision == rows.index else 1
    rows.key_events.add(new_row(KeyEventRow, (rows.index, place, rows.now, deleted) + old))  # noqa: RUF005
    _extend(rows, at, place, EVENT_BYTES + len(key) + len(old.value), is_deletion=deleted > 0)


def note_deletions(rows: Rows, batches: Iterable[list[KvRow]]) -> Iterator[list[KvRow]]:
    """Yield the same deleted rows, and add an event for each if the history is on. The caller must
    consume all of them, and add no other events meanwhile."""
    if not current_revision(rows):
        yield from batches
        return
    at, index, now = rows.key_history.need(KEYS), rows.index, rows.now
    place, size = at.place if at.revision == index else 0, 0
    for batch in batches:
        events = [KeyEventRow._make((index, n, now, DELETED, *row)) for n, row in enumerate(batch, place + 1)]
        rows.key_events.add_all(events)
        place += len(batch)
        size += sum([EVENT_BYTES + len(row.key) + len(row.value) for row in batch])
        yield batch
    _extend(rows, at, place, size, is_deletion=True)


def _extend(rows: Rows, at: KeyHistoryRow, place: int, added: int, *, is_deletion: bool) -> None:
    """Record that this entry has added events of this size, up to `place`."""
    rows.buffered_bytes += added
    if is_deletion and rows.feature_level >= levels.BULK_DELETION:
        retention.allow_deletion(rows, at, added)
    name, enabled, _, _, compacted, begins, size, keep_ms, keep_bytes = at  # `_replace` takes three times as long
    at = new_row(
        KeyHistoryRow, (name, enabled, rows.index, place, compacted, begins, size + added, keep_ms, keep_bytes)
    )
    rows.key_history.put(retention.after_adding(rows, at))


def configure(rows: Rows, command: SetHistory) -> Done:
    at = rows.key_history.get(KEYS)
    if command.first_use and at is not None:
        return Done(rows.index, ok=bool(at.enabled))
    if not 0 <= command.keep_ms <= _MAX_MS:
        raise Refused(Invalid.HISTORY_AGE_RANGE, _MAX_MS)
    if not MIN_BYTES <= command.keep_bytes <= _MAX_BYTES:
        raise Refused(Invalid.HISTORY_SIZE_RANGE, MIN_BYTES, _MAX_BYTES)
    if at is None and rows.feature_level >= levels.FIFO_ETCD_CLAIMS:
        lock_claims.close_free_locks(rows)
    if at is None or not (at.enabled and command.enabled):
        at = _empty_history(rows)
    rows.key_history.put(
        at._replace(enabled=int(command.enabled), keep_ms=command.keep_ms, keep_bytes=command.keep_bytes)
    )
    rows.touch("settings")
    return Done(rows.index)


def reset(rows: Rows) -> None:
    """Delete all events, after a restore has replaced the keys."""
    rows.key_log.invalidate()
    if (at := rows.key_history.get(KEYS)) is not None:
        rows.key_history.put(
            _empty_history(rows)._replace(enabled=at.enabled, keep_ms=at.keep_ms, keep_bytes=at.keep_bytes)
        )


def _empty_history(rows: Rows) -> KeyHistoryRow:
    for table in (rows.key_events, rows.key_retention, rows.deleted_ranges):
        table.clear()
    return KeyHistoryRow(KEYS, revision=rows.index, compacted=rows.index, begins=rows.index + 1)


def compact(rows: Rows, command: CompactHistory) -> Done:
    at = position(rows)
    if command.revision <= at.compacted:
        raise Refused(Compacted.ALREADY_COMPACTED, at.compacted)
    if command.revision > at.revision:
        raise Refused(Future.COMPACTS_FUTURE, at.revision)
    rows.key_history.put(at._replace(compacted=command.revision))
    if rows.feature_level >= levels.EXACT_REVISIONS:
        rows.touch("settings")
    return Done(rows.index)


def cap_allowance(rows: Rows, command: CapHistoryAllowance) -> Done:
    retention.cap_allowance(rows, position(rows), command.max_bytes)
    return Done(rows.index)


def position(rows: Rows) -> KeyHistoryRow:
    """Return the current revision and compaction state. Raises: Refused if the history is
    disabled."""
    at = rows.key_history.get(KEYS) if rows.key_history.count else None
    if at is None or not at.enabled:
        raise Refused(NoHistory.HISTORY_OFF)
    return at


def current_revision(rows: Rows) -> int:
    """Return the revision of the last change of any key, or 0 if the history is disabled."""
    at = rows.key_history.get(KEYS) if rows.key_history.count else None
    return at.revision if at is not None and at.enabled else 0


def information(rows: Rows, query: GetHistory, authorizer: Authorizer, accessor: str) -> HistoryInfo:
    at = rows.key_history.get(KEYS)
    if at is None or not at.enabled:
        return HistoryInfo(False)
    return HistoryInfo(
        True, at.revision, at.compacted, at.begins, rows.key_events.count, at.bytes, at.keep_ms, at.keep_bytes
    )
