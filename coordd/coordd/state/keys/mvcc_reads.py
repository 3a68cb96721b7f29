"""MVCC reads: key ranges at a revision, and the events after a revision (`mvcc.py`)."""

from collections import deque
from collections.abc import Generator, Iterator
from contextlib import closing
from itertools import batched, islice
from typing import Any, NamedTuple

from coordd.access.authorizer import Authorizer
from coordd.errors import CompactedError
from coordd.messages import levels
from coordd.messages.key_bytes import bytes_of
from coordd.messages.keyspace import KvEvent, KvEvents, KvPair, ListKvEvents, Range, ReadRange
from coordd.messages.refusals import Compacted, Future, Refused
from coordd.state import views
from coordd.state.file.indexes import HAS_BYTES
from coordd.state.file.stored_table import READ_AT_ONCE, SqlValue, new_row
from coordd.state.keys import chains, deleted_ranges, retention
from coordd.state.keys.chains import IS_ANCHOR, Match, Position
from coordd.state.keys.mvcc import position
from coordd.state.keys.ranges import Keys, events_by_index, events_of_key, keys_by_index, keys_within
from coordd.state.keys.schema import KeyEventRow, KeyHistoryRow, KvRow
from coordd.state.rows import Rows
from coordd.state.topics import KV
from coordd.types import Index, is_skipped

_RESPONSE_BYTES = 1 << 20
PAIR_BYTES = 256
"""Size of a key in an answer, without its value."""
_UNSENT_VALUE_DIVISOR = 16
"""A value that a command's `keys_only` leaves out counts with this fraction of its size, because it is
read to verify its row."""
_WITHOUT_VALUE = f"{', '.join(KvRow._fields[:-1])}, x''"
_SEARCHED_AT_ONCE = 10_000
"""Events scanned per page."""
_MAX_CACHED_BOUNDS, _UNCACHED_KEYS = 4_098, 32
"""A count is cached unless the bounds of the range are longer, or it has no more keys than this."""
_MAX_EVENTS = 1_000
_SUCCESSORS_AT_ONCE = 64
"""Large values fill a page early, so the next events of its keys are looked up in batches."""
_FEW_EVENTS = 1_000
"""If there are fewer later events, all are searched for those of a range, without the index by key."""
_FIRST_OF_KEY = KeyEventRow._fields.index("key")
_COLUMNS = {"version": "version", "create": "create_index", "modify": "modify_index", "value": "value"}
_BOUNDS = (
    ("least_modify", "modify_index >= ?"),
    ("most_modify", "modify_index <= ?"),
    ("least_create", "create_index >= ?"),
    ("most_create", "create_index <= ?"),
)


class _Source(NamedTuple):
    """A table that contains keys of the range, as they were at the revision."""

    table: str
    where: str
    values: tuple[SqlValue, ...]
    in_order: str
    """SQL expression for the order of the keys."""
    is_rewound: bool = False
    """Whether `table` is a subquery from `chains.rewound`."""


class ResponseBudget:
    """The remaining size budget of a response."""

    def __init__(self, *, for_query: bool = False) -> None:
        self.for_query = for_query
        """Whether cached counts and unverified rows may be used. A command's result is replicated."""
        self.left = _RESPONSE_BYTES

    def has(self, size: int) -> bool:
        """Charge an item to the budget, and return whether it fits. The first item always fits."""
        first, self.left = self.left == _RESPONSE_BYTES, self.left - PAIR_BYTES - size
        return first or self.left >= 0


# --- ranges -------------------------------------------------------------------------------------------------------------


def check_revision(at: KeyHistoryRow, revision: Index) -> None:
    if revision and revision < at.compacted:
        raise Refused(Compacted.REVISION_COMPACTED, revision, at.compacted)
    if revision > at.revision:
        raise Refused(Future.FUTURE_REVISION, revision, at.revision)


def read_range(rows: Rows, read: ReadRange, room: ResponseBudget) -> Range:
    at = position(rows)
    check_revision(at, read.revision)
    if read == ReadRange(read.key):  # most reads are of one key, and need no SQL
        row = rows.kv.get(read.key)
        if row is None or not room.has(len(row.value)):
            return Range(count=int(row is not None), cut=row is not None)
        return Range(views.pairs([row]).pairs, 1)
    is_past = 0 < read.revision < at.revision
    count = 0
    if read.count_only or not read.skip:
        count = _cached_count(rows, read, at.revision) if room.for_query else _count(rows, read, is_past)
    if read.count_only:
        return Range(count=count)
    maximum = max(0, room.left) // PAIR_BYTES + 1
    skips_values, sources = read.keys_only and room.for_query, _sources(rows, read, is_past)
    with closing(_listed(rows, read, sources, min(maximum, read.limit or maximum) + 1, skips_values)) as listed:
        wanted = islice(listed, read.limit or None)
        shown, cut = _page(rows, read, _without_values(wanted) if skips_values else _with_values(rows, wanted), room)
        if (
            cut and read.skip and rows.feature_level >= levels.ETCD_LIMITS
        ):  # finding `more` would pass the rest for every page
            return Range(views.pairs(shown).pairs, count, cut=True)
        deque(wanted, maxlen=0)
        return Range(views.pairs(shown).pairs, count, next(listed, None) is not None, cut)


def _page(
    rows: Rows, read: ReadRange, fetched: Iterator[tuple[KvRow, int]], room: ResponseBudget
) -> tuple[list[KvRow], bool]:
    """Take rows until the response is full. Return them, and whether one did not fit."""
    shown = list[KvRow]()
    for row, length in fetched:
        size = 0 if read.keys_only else length
        if rows.feature_level >= levels.ETCD_LIMITS:
            size = len(row.key.encode()) + (size or length // _UNSENT_VALUE_DIVISOR)
        if not room.has(size):
            return shown, True
        shown.append(row._replace(value=b"") if read.keys_only and row.value else row)
    return shown, False


def _with_values(rows: Rows, listed: Iterator[tuple[Any, ...]]) -> Iterator[tuple[KvRow, int]]:
    """Yield the row of each listed key, and the length of its value."""
    while batch := list(islice(listed, READ_AT_ONCE)):
        rows.kv.read_ahead([item[0] for item in batch if len(item) == 1 or not item[1]])
        for item in batch:
            if len(item) > 1 and item[1]:
                row = new_row(KvRow, rows.key_events.need(item[1], item[2])[_FIRST_OF_KEY:])
            else:
                row = rows.kv.need(item[0])
            yield row, len(row.value)


def _without_values(listed: Iterator[tuple[Any, ...]]) -> Iterator[tuple[KvRow, int]]:
    """Yield the listed rows with empty values. A row's checksum covers its value, so it is not
    verified here; the scrubber does that."""
    for item in listed:
        yield new_row(KvRow, item[: len(KvRow._fields)]), 0


def _cached_count(rows: Rows, read: ReadRange, last: Index) -> int:
    """Return `_count`, from the count for an earlier page at the same revision if there is one."""
    is_past = 0 < read.revision < last
    if (
        read.lease
        or read.end is None
        or rows.feature_level < levels.BYTE_ORDER_RANGES
        or len(read.key + read.end) > _MAX_CACHED_BOUNDS
    ):
        return _count(rows, read, is_past)
    scope = read.revision or last, read.end
    known = rows.range_counts.nearest(scope, read.key) if read.revision else None
    if known is None:
        count = _count(rows, read, is_past)
    elif bytes_of(known[0]) == bytes_of(read.key):
        count = known[1]
    else:  # the gap may reach beyond the end of the range
        count = max(0, known[1] - _count(rows, ReadRange(known[0], read.key, read.revision), is_past))
    if count > _UNCACHED_KEYS:
        rows.range_counts.keep(scope, read.key, count)
    return count


def _count(rows: Rows, read: ReadRange, is_past: bool) -> int:
    """Return the number of keys in the range. Without a lease, no row of `kv` is read: the count at
    an earlier revision is the present count with later creations and deletions undone."""
    if read.lease:
        sql = "SELECT count(*) FROM {0.table} WHERE {0.where}"
        return sum(rows.look(sql.format(source), source.values)[0][0] for source in _sources(rows, read, is_past))
    where, values, _ = keys_within(rows, read.key, read.end, rows.kv)
    count = rows.kv.scalar("count(*)", f"WHERE {where}", values)
    if is_past:
        where, values, _ = later_events(rows, read)
        count += rows.key_events.scalar("sum((deleted > 0) - (create_index = 0))", f"WHERE {where}", values)
    return count


def _listed(
    rows: Rows, read: ReadRange, sources: tuple[_Source, ...], maximum: int, skips_values: bool
) -> Generator[tuple[Any, ...]]:
    """Yield each key in the requested order; with two sources, also its event or 0. With
    `skips_values`, yield its row with an empty value instead. When ordering by key, SQLite merges
    the sources lazily."""
    bounds = [(sql, bound) for name, sql in _BOUNDS if (bound := getattr(read, name))]
    more = "".join(f" AND {sql}" for sql, _ in bounds)
    parts, parameters = list[str](), list[SqlValue]()
    first, down = _COLUMNS.get(read.by), "DESC" if read.descending else ""
    for table, where, values, in_order, is_rewound in sources:
        shown = _WITHOUT_VALUE if skips_values else "key"
        if len(sources) > 1:
            event = "0 AS revision, 0 AS place" if table == "kv" else "revision, place"
            shown += f", {event}, {in_order} AS in_order" + (f", {first} AS first" if first else "")
            shown += ", revision > 0 AS is_changed" if is_rewound else ""
        elif in_order == "key" and (first or (bounds and not (read.revision or read.skip))):
            # A sort or a first page passes the whole range anyway. Byte order needs its index to break
            # ties between keys from before level 7 that spell the same bytes.
            table += f" {rows.kv.access_path(where, values)}"
        parts.append(f"SELECT {shown} FROM {table} WHERE {where}{more}")  # noqa: S608
        parameters += [*values, *(bound for _, bound in bounds)]
    sql, in_order = " UNION ALL ".join(parts), "in_order" if len(sources) > 1 else sources[0].in_order
    if first and len(sources) > 1:
        shown = _WITHOUT_VALUE if skips_values else "key, revision, place"
        sql, first = f"SELECT {shown} FROM ({sql})", "first"  # noqa: S608
    order = f"{first} {down}, {in_order}" if first else f"{in_order} {down}"
    if sources[0].is_rewound:
        # Keys from before level 7 can spell the same bytes, and all versions must agree on their order.
        order += f", is_changed, key {'' if first else down}"
    rows.flush()
    return rows.kv.iterate(f"{sql} ORDER BY {order} LIMIT ? OFFSET ?", (*parameters, maximum, read.skip))


def _sources(rows: Rows, read: ReadRange, is_past: bool) -> tuple[_Source, ...]:
    """Return the tables with the keys as they were at the revision: unchanged ones are in `kv`,
    those that were changed or deleted later in `key_events`."""
    if read.lease:
        present, later = _keys_of_lease(rows, read, is_past)
    elif is_past and (read.end is None or scans_earlier_events(rows, read)):
        return _rewound_sources(rows, read.key, read.end, read.revision)
    elif is_past:
        present, later = keys_by_index(rows, read.key, read.end), later_events(rows, read)
    else:
        present, later = keys_within(rows, read.key, read.end, rows.kv), None
    if later is None:
        return (_Source("kv", *present),)
    existed = "modify_index <= ? AND create_index > 0"
    return (
        _Source("kv", f"{present.where} AND modify_index <= ?", (*present.values, read.revision), present.order),
        _Source("key_events", f"{later.where} AND {existed}", (*later.values, read.revision), later.order),
    )


def _rewound_sources(rows: Rows, key: str, end: str | None, revision: Index) -> tuple[_Source, ...]:
    """Return sources for a range at a revision that read no events of other keys."""
    sources = list[_Source]()
    for table, by_index in (("kv", keys_by_index), ("key_events", events_by_index)):
        subquery, parameters = chains.rewound(table, revision)
        where, values, order = by_index(rows, key, end)
        sources.append(_Source(subquery, where, (*parameters, *values), order, is_rewound=True))
    return tuple(sources)


def attached_keys(rows: Rows, lease: str, revision: Index) -> Iterator[str]:
    """Yield all keys that a lease had at a revision, or has now for 0, in any order."""
    is_past = 0 < revision < position(rows).revision
    for table, where, values, *_ in _sources(rows, ReadRange("", "", revision, lease=lease), is_past):
        for (key,) in rows.look(f"SELECT key FROM {table} WHERE {where}", values):  # noqa: S608
            rows.meter.spend(1)
            yield key


def _keys_of_lease(rows: Rows, read: ReadRange, is_past: bool) -> tuple[Keys, Keys | None]:
    """Return SQL for the keys of a lease, and for their later events if `is_past`. The index by
    session is in string order, so each page sorts the lease's keys if any of them may be binary."""

    def of_lease(keys: Keys) -> Keys:
        return Keys(f"{keys.where} AND session <> '' AND session = ?", (*keys.values, read.lease), keys.order)

    present, later = keys_within(rows, read.key, read.end, rows.kv), None
    is_text = present.order == "key"
    if is_past:
        where, values, order = of_lease(keys_within(rows, read.key, read.end, column="+key"))
        where, values = f"{where} AND revision > ?", (*values, read.revision)
        is_text = is_text and not rows.key_events.column("1", f"WHERE {where} AND {HAS_BYTES} LIMIT 1", values)
        later = Keys(where, values, "+key" if is_text else order)
    return of_lease(present if is_text else keys_within(rows, read.key, read.end)), later


def scans_earlier_events(rows: Rows, read: ReadRange) -> bool:
    """Return whether `later_events` has to scan the range's earlier anchors too."""
    return read.end is not None and bool(
        rows.look("SELECT 1 FROM key_events WHERE revision > ? LIMIT 1 OFFSET ?", (read.revision, _FEW_EVENTS))
    )


def later_events(rows: Rows, read: ReadRange) -> Keys:
    """Return SQL for the events of the range after the revision of `read`. For a single key, or if
    `scans_earlier_events`, it selects only the anchors, which include all creations and deletions."""
    if read.end is None:
        where, values, order = events_of_key(read.key)
        return Keys(f"{where} AND {IS_ANCHOR} AND revision > ?", (*values, read.revision), order)
    if scans_earlier_events(rows, read):
        where, values, order = events_by_index(rows, read.key, read.end)
        return Keys(f"{where} AND {IS_ANCHOR} AND +revision > ?", (*values, read.revision), order)
    # With an index by key, SQLite would read the whole history of these keys.
    where, values, order = keys_within(rows, read.key, read.end, column="+key")
    return Keys(f"{where} AND revision > ?", (*values, read.revision), order)


# --- events -------------------------------------------------------------------------------------------------------------


def events(rows: Rows, query: ListKvEvents, authorizer: Authorizer, accessor: str) -> KvEvents:
    at = position(rows)
    first = query.revision if query.place else query.revision + 1  # a nonzero `place` resumes within the revision
    if first < at.begins and (changed := _changed_before(rows, query, at)) >= first:
        if query.rebuild and not query.place and changed == first and (puts := _rebuild(rows, query, at, first)):
            return KvEvents(
                puts,
                first,
                more=True,
                compacted=first,
                applied=rows.index,
                restored=rows.restored_at,
                cluster=rows.cluster_id(),
            )
        raise CompactedError(
            f"the changes after revision {query.revision} have been compacted: read the keys again, then watch"
            f" from revision {at.begins}",
            str(at.begins),
        )
    matches, end = _scan_events(rows, query)
    room, shown = ResponseBudget(), list[KvEvent]()
    for match, successor in _with_successors(rows, matches, is_last_page=end is None):
        event = _event(rows, match, successor, query.previous)
        # A watch sends this page together with a revision that ends in it, so long keys must count too.
        before, key_bytes = event.previous, len(event.pair.key.encode())
        if not room.has(key_bytes + len(event.pair.value) + (0 if before is None else key_bytes + len(before.value))):
            break
        shown.append(event)
    if len(shown) < len(matches):
        end = matches[len(shown) - 1][:2]
    reached = end or (at.revision, 0)
    more = end is not None
    return KvEvents(tuple(shown), *reached, more, at.compacted, rows.index, rows.restored_at, rows.cluster_id())


def _scan_events(rows: Rows, query: ListKvEvents) -> tuple[list[Match], Position | None]:
    """Return one page of events, and the position scanned up to, or None at the end."""
    if query.end is None:
        last = []
        matches = list(islice(chains.replay_key(rows, query.key, query.revision, query.place), _MAX_EVENTS + 1))
    else:
        behind = "(revision, place) > (?, ?)" if query.place else "revision > ?"
        since: tuple[SqlValue, ...] = (query.revision, query.place) if query.place else (query.revision,)
        last = rows.look(
            f"SELECT revision, place FROM key_events WHERE {behind} ORDER BY revision, place LIMIT 1 OFFSET ?",  # noqa: S608
            (*since, _SEARCHED_AT_ONCE - 1),
        )
        if last:
            behind, since = f"{behind} AND (revision, place) <= (?, ?)", (*since, *last[0])
        where, bounds, _ = keys_within(rows, query.key, query.end, column="+key")
        matches = rows.look(
            f"SELECT revision, place, key, deleted FROM key_events WHERE {behind} AND {where}"  # noqa: S608
            f" ORDER BY revision, place LIMIT {_MAX_EVENTS + 1}",
            (*since, *bounds),
        )
    if len(matches) > _MAX_EVENTS:
        return matches[:-1], matches[-2][:2]
    return matches, last[0] if last else None


def _with_successors(rows: Rows, page: list[Match], *, is_last_page: bool) -> Iterator[tuple[Match, Position | None]]:
    """Yield each event of a page. For a put, also yield the position of the key's next event, if it has one."""
    successors, latest = dict[Position, Position](), dict[str, Position]()
    for revision, place, key, _ in page:
        if key in latest:
            successors[latest[key]] = revision, place
        latest[key] = revision, place
    for batch in batched(page, _SUCCESSORS_AT_ONCE, strict=False):
        unknown = [match[:2] for match in batch if not match[3] and match[:2] not in successors]
        if unknown and not is_last_page:
            successors |= chains.successors(rows, unknown)
        for match in batch:
            yield match, successors.get(match[:2])


def _event(rows: Rows, match: Match, successor: Position | None, previous: bool) -> KvEvent:
    revision, place, key, deleted = match
    pair, before = KvPair(key, value=b"", flags=0, create_index=0, modify_index=revision, lock_index=0, version=0), None
    if not deleted:
        pair = _before(rows, *successor) if successor else views.pairs([rows.kv.need(key)]).pairs[0]
    if previous:
        before = _before(rows, revision, place)
    return KvEvent(revision, pair, bool(deleted), before if before is not None and before.create_index else None)


def _before(rows: Rows, revision: Index, place: int) -> KvPair:
    return views.pairs([KvRow._make(rows.key_events.need(revision, place)[_FIRST_OF_KEY:])]).pairs[0]


def _rebuild(rows: Rows, query: ListKvEvents, at: KeyHistoryRow, revision: Index) -> tuple[KvEvent, ...]:
    """Return all events of the last dropped revision that changed the range, or none if one is lost.

    Until a watch's first event, etcd's clients resume at the revision at which it was created. That
    is often their own put, whose row is still in `kv` or in the key's next event.
    """
    # Once retention has passed a client's compaction, its only trace is the index of this topic.
    barrier = max(rows.topic_index(("settings",)), rows.restored_at)
    if barrier >= revision or at.compacted >= at.begins or _may_have_deleted(rows, query, at, revision):
        return ()
    read = ReadRange(query.key, query.end, revision, least_modify=revision)
    sources, maximum = _sources(rows, read, is_past=True), _RESPONSE_BYTES // PAIR_BYTES + 1
    with closing(_listed(rows, read, sources, maximum, skips_values=False)) as listed:
        written, cut = _page(rows, read, _with_values(rows, listed), ResponseBudget())
    # A replaced value is lost. It is needed as `previous`, or as an event if this revision wrote it too.
    if cut or any(row.version > 1 and (query.previous or row.create_index == revision) for row in written):
        return ()
    return tuple(KvEvent(revision, pair) for pair in views.pairs(written).pairs)


def _may_have_deleted(rows: Rows, query: ListKvEvents, at: KeyHistoryRow, revision: Index) -> bool:
    """Return whether a wholly or partly dropped revision may have deleted a key of the range."""
    where, bounds, _ = keys_within(rows, query.key, query.end, column="+key")
    return (
        revision < retention.tracked_from(rows, at)
        or deleted_ranges.last_deletion(rows, query.key, query.end) >= revision
        or rows.key_events.scalar("max(deleted)", f"WHERE revision = ? AND {where}", (revision, *bounds)) > 0
    )


def _changed_before(rows: Rows, query: ListKvEvents, at: KeyHistoryRow) -> Index:
    """Return the last revision before `at.begins` that may have changed the range."""
    if is_skipped(query.revision + 1, rows.gaps):
        return at.begins - 1
    # A partly dropped revision may have deleted a key. Only its event then has the key's last write.
    where, bounds, _ = events_by_index(rows, query.key, query.end)
    tail = f"WHERE {where} AND {IS_ANCHOR} AND +revision < ? AND version > 0"
    written = rows.key_events.scalar("max(modify_index)", tail, (*bounds, at.begins))
    for table, where, bounds, *_ in _rewound_sources(rows, query.key, query.end, at.begins - 1):
        ((last,),) = rows.look(f"SELECT max(modify_index) FROM {table} WHERE {where}", bounds)  # noqa: S608
        written = max(written, last or 0)
    if written and query.end is None:  # the key existed, so it was not deleted after that write
        # A lost leader may have used the indexes before a gap for other writes. A watch right after the key's
        # own revision is spared, because a program that reads the key again would retry it forever.
        if any(written < query.revision < gap_start for gap_start, _ in rows.gaps):
            return at.begins - 1
        return max(written, rows.restored_at)
    return max(written, _deleted_before(rows, query, at))


def _deleted_before(rows: Rows, query: ListKvEvents, at: KeyHistoryRow) -> Index:
    """Return the last revision before `at.begins` that may have deleted a key of the range."""
    tracked_from = retention.tracked_from(rows, at)
    tracked = deleted_ranges.last_deletion(rows, query.key, query.end)
    if tracked or query.revision >= tracked_from:
        return tracked
    # An older deletion has left a tombstone, unless that was removed, or the key was created again.
    where, bounds, _ = events_by_index(rows, query.key, query.end)
    tail = f"WHERE {where} AND {IS_ANCHOR} AND modify_index < ?"
    recreated = rows.key_events.scalar("max(modify_index)", tail, (*bounds, at.begins))
    where, bounds, _ = keys_within(rows, query.key, query.end, column="name")
    tail = f"WHERE kind = '{KV}' AND {where} AND modify_index < ?"
    deleted = rows.topics.scalar("max(modify_index)", tail, (*bounds, at.begins))
    return max(recreated, deleted, min(rows.topic_floor, tracked_from - 1))
