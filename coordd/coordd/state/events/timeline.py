"""The timeline: a history of changes to nodes, services, checks, servers, locks, keys and access.

Applying a command appends rows, and the oldest beyond `Limits.timeline` are dropped. The Raft log
is no substitute: it records requests rather than effects, and is soon compacted.

High-volume events come from other tables: key changes from the MVCC history (`mvcc.py`), if
enabled, and lock holders from `lock_grants`. The timeline itself records only locks lost to session
invalidation or forced release. From feature level 18 on, a row that a client caused has its author
in `timeline_authors`, and pages include the changes of access (`access_events.py`).

A row and its author are visible to tokens that may read its subject. Leadership and membership
changes are public. Key changes require read access to the whole prefix, like an etcd watch. A page
cursor reveals when something happened, but no hidden names. Changes of access require `acl:read`,
and affect no cursor without it.

A page has at most 500 rows and scans at most 1,000 rows of each table or 10,000 key changes, so an
empty page may still have a successor. Below feature level 7 the table is empty.
"""

from collections.abc import Callable
from functools import cache
from typing import TypeAlias

from msgspec.structs import replace

from coordd.access.authorizer import Authorizer
from coordd.access.builtin import ANONYMOUS, ANONYMOUS_ID
from coordd.errors import ConflictError, InvalidError
from coordd.messages import levels, reasons
from coordd.messages.command import Done
from coordd.messages.keyspace import prefix_end
from coordd.messages.refusals import Invalid, Refused
from coordd.messages.timeline import (
    ACCESS_KINDS,
    MAX_ROWS,
    Before,
    BringPast,
    ListTimeline,
    NoteLeader,
    NoteLeaderMove,
    Timeline,
    TimelineEvent,
)
from coordd.state.events import access_events, authors, wall_clock
from coordd.state.file.stored_table import SqlValue
from coordd.state.keys import mvcc
from coordd.state.keys.ranges import keys_within
from coordd.state.limits import MAX_TIME, check_name
from coordd.state.locks.holders import user_of
from coordd.state.rows import Rows
from coordd.state.schema import AccessEventRow, TimelineAuthorRow, TimelineRow
from coordd.state.topics import prefix_range
from coordd.types import Configuration, server_name

TOPIC = "timeline"
_DROPPED_AT_ONCE = 256
_MAX_TEXT = 200
_MAX_BEFORE = 4096
_KINDS = frozenset(("node", "service", "check", "server", "lock", "key"))
_KEYS_SEARCHED = 10_000
_LAST = 1 << 62
_MAX_SCANNED = 1_000
"""Rows scanned per page."""
_WITH_AUTHORS = f"""
    SELECT {", ".join(TimelineRow._fields)}, coalesce(accessor, ''), coalesce(author, '')
    FROM timeline LEFT JOIN timeline_authors USING (entry, place)"""  # noqa: S608  constant SQL fragments
_NEWEST_FIRST = "ORDER BY entry DESC, place DESC LIMIT ?"
_HOLDERS = """
    SELECT * FROM (SELECT since AS time, token, 0 AS place, name, 'taken' AS what, user, session, '' AS reason
        FROM lock_grants WHERE {by_name}since > 0 AND ({by_name}since, token, name) < (?, ?, ?){also}
        ORDER BY since DESC, token DESC, name DESC LIMIT ?)
    UNION ALL SELECT * FROM (SELECT ended, token, 1, name, how, user, session, reason
        FROM lock_grants WHERE {by_name}ended > 0 AND ({by_name}ended, token, name) < (?, ?, ?){also}
        ORDER BY ended DESC, token DESC, name DESC LIMIT ?)
    UNION ALL SELECT * FROM (SELECT time, entry, place + 1, name, what, '', '', text
        FROM timeline WHERE kind = 'key' AND (time, entry, place) < (?, ?, ?){also}
        ORDER BY time DESC, entry DESC, place DESC LIMIT ?)
    ORDER BY time DESC, token DESC, place DESC, name DESC LIMIT ?"""
_End: TypeAlias = tuple[str, int]
"""The cursor of the next page, and the time reached."""
_NO_MORE: _End = "", 0


# --- writing ------------------------------------------------------------------------------------------------------------


def note(rows: Rows, kind: str, name: str, what: str, *, node: str = "", service: str = "", text: str = "") -> None:
    if rows.feature_level < levels.TIMELINE:
        return
    rows.happened += 1
    text = text[:_MAX_TEXT]
    rows.timeline.add(TimelineRow(rows.index, rows.happened, rows.now, kind, node, service, name, what, text))
    if rows.author and rows.feature_level >= levels.AUTHORS:
        rows.timeline_authors.add(TimelineAuthorRow(rows.index, rows.happened, rows.author, authors.of_command(rows)))
    _drop_old(rows)


def _drop_old(rows: Rows) -> None:
    if rows.timeline.count >= rows.limits.timeline + _DROPPED_AT_ONCE:
        rows.timeline.remove_first(lambda _: True, rows.timeline.count - rows.limits.timeline)
        if rows.timeline_authors.count:
            (oldest,) = rows.timeline.select("ORDER BY entry, place LIMIT 1")
            rows.timeline_authors.remove_first(lambda row: row[:2] < oldest[:2], rows.timeline_authors.count)
    rows.touch(TOPIC)


def note_leader(rows: Rows, command: NoteLeader) -> Done:
    check_name("server", command.server)
    if abs(command.ahead) > MAX_TIME:
        raise Refused(Invalid.CLOCK_RANGE)
    if not rows.clock.column("1", "WHERE term = ? LIMIT 1", (command.term,)):
        note(rows, "server", command.server, "leads", text=f"term {command.term}")
    wall_clock.note(rows, command.term, command.ahead)
    return Done(rows.index)


def note_leader_move(rows: Rows, command: NoteLeaderMove) -> Done:
    check_name("server", command.target)
    text = f"group {command.group}: {command.reason}" if command.group else command.reason
    note(rows, "server", command.target, "chosen to lead", text=text)
    return Done(rows.index)


def import_timeline(rows: Rows, command: BringPast) -> Done:
    """Import another cluster's timeline. Its rows get entry 0, so they sort before all local
    rows."""
    if rows.feature_level >= levels.AUTHORS:
        _import_with_authors(rows, command)
    else:
        for place, event in enumerate(command.rows, command.first):
            rows.timeline.put(_imported(event, place, _KINDS))
    _drop_old(rows)
    if command.history is not None:
        return mvcc.configure(rows, command.history)
    return Done(rows.index)


def _import_with_authors(rows: Rows, command: BringPast) -> None:
    """Import a batch. The first batch drops earlier imports, whose positions would mix with the new ones."""
    kinds, numbered = _KINDS | ACCESS_KINDS, enumerate(command.rows, command.first)
    imported = [_imported(event, event.place or number, kinds) for number, event in numbered]
    if imported and command.first == 1:
        for table in (rows.timeline, rows.timeline_authors, rows.access_events):
            table.remove_first(lambda row: row.entry == 0, table.count)
    for event, row in zip(command.rows, imported, strict=True):
        if event.kind in ACCESS_KINDS:
            rows.access_events.put(AccessEventRow(*row, event.accessor, event.author))
            continue
        rows.timeline.put(row)
        if event.accessor:
            rows.timeline_authors.put(TimelineAuthorRow(0, row.place, event.accessor, event.author))
        else:
            rows.timeline_authors.delete(0, row.place)
    access_events.drop_old(rows)


def _imported(event: Before, place: int, kinds: frozenset[str]) -> TimelineRow:
    """Return the row for an imported event. Raises: Refused."""
    strings = (event.kind, event.node, event.service, event.name, event.what, event.text)
    if event.kind not in kinds or max(map(len, (*strings, event.accessor, event.author))) > _MAX_BEFORE:
        raise Refused(Invalid.UNREADABLE_TIMELINE_ROW)
    return TimelineRow(0, place, event.time, *strings)


def note_servers(rows: Rows, before: Configuration, after: Configuration) -> None:
    old, new = ({member.id: member.voter for member in configuration.members} for configuration in (before, after))
    for server in sorted({*old, *new}):
        if old.get(server) == new.get(server):
            continue
        what = "joined" if server not in old else "left" if server not in new else "votes" if new[server] else "no vote"
        note(rows, "server", server_name(server), what)


# --- reading ------------------------------------------------------------------------------------------------------------


def listed(rows: Rows, query: ListTimeline, authorizer: Authorizer, accessor: str) -> Timeline:
    """Return a page. Raises: Refused, ConflictError, InvalidError."""
    if sum((bool(query.service), bool(query.node), query.lock is not None, query.key is not None)) > 1:
        raise Refused(Invalid.TOO_MANY_TIMELINE_FILTERS)
    if query.by:
        _check_author_filter(rows, query)
    maximum = max(1, min(query.limit, MAX_ROWS))
    if query.key is not None:
        page = _keys(rows, query, maximum)
    elif query.lock is not None:
        page = _holders(rows, query, maximum, authorizer)
    else:
        page = _events(rows, query, maximum, authorizer)
    clock = wall_clock.WallClock(rows)
    shown = tuple(replace(event, time=clock(event.time)) for event in page.rows)
    return Timeline(shown, page.next, clock(page.reached), query.by)


def _check_author_filter(rows: Rows, query: ListTimeline) -> None:
    if query.lock is not None or query.key is not None:
        raise InvalidError("by can't be combined with lock or key")
    if rows.feature_level < levels.AUTHORS:
        raise ConflictError(
            f"filtering the timeline by author needs feature level {levels.AUTHORS:d}, the cluster is at"
            f" {rows.feature_level}: finish the upgrade of the servers",
            reason=reasons.FEATURE_LEVEL_TOO_LOW,
        )


def _parse_cursor(text: str, numbers: int) -> tuple[int, ...]:
    """Return the position after which a page starts. Raises: Refused."""
    if not text:
        return (_LAST,) * numbers
    parts = text.split(" ", numbers)
    if len(parts) < numbers or not all(part.isdecimal() and len(part) < 20 for part in parts[:numbers]):
        raise Refused(Invalid.INVALID_CURSOR)
    return tuple(min(int(part), _LAST) for part in parts[:numbers])


def _events(rows: Rows, query: ListTimeline, maximum: int, authorizer: Authorizer) -> Timeline:
    where, values = "", tuple[SqlValue, ...]()
    if query.node:
        where, values = "node = ? COLLATE NOCASE AND ", (query.node,)
    if query.service:
        runs_there = "SELECT 1 FROM services WHERE name = ? COLLATE NOCASE AND node = timeline.node"
        of_node = "service = '' AND node <> '' AND kind <> 'service'"  # a drain can end after its instance is gone
        where = f"(service = ? COLLATE NOCASE OR ({of_node} AND EXISTS ({runs_there}))) AND "
        values = (query.service, query.service)
    has_access = not where and authorizer.allows("acl", "", "read")
    tables = ("timeline", "access_events") if has_access else ("timeline",)
    # The shorter window bounds the scan of both tables.
    window, first, end = max(_window(rows, table, "entry", query.after, _MAX_SCANNED) for table in tables)
    limit = maximum + 1 if authorizer.unrestricted and not query.by else -1
    matches = rows.look(f"{_WITH_AUTHORS} WHERE {where}{window} {_NEWEST_FIRST}", (*values, *first, limit))
    if query.service and not authorizer.allows("service", query.service, "read"):
        matches = []  # rows of its nodes would reveal where it runs
    seen = [row for row in map(AccessEventRow._make, matches) if _is_seen(row, authorizer)]
    if has_access:
        seen += rows.access_events.select(f"WHERE {window} {_NEWEST_FIRST}", (*first, limit))
    if by := ANONYMOUS if query.by == ANONYMOUS_ID else query.by:
        seen = [row for row in seen if by in (row.accessor, _by(row))]
    seen = sorted(seen, reverse=True)[: maximum + 1]
    return _page(list(map(_event, seen)), maximum, lambda at: f"{seen[at].entry} {seen[at].place}", end)


def _event(row: AccessEventRow) -> TimelineEvent:
    subject = row.kind, row.name, row.what, row.node, row.service
    return TimelineEvent(row.time, row.entry, *subject, row.text, _by(row), row.accessor)


def _by(row: AccessEventRow | TimelineAuthorRow) -> str:
    return row.author.strip() or row.accessor


def _window(rows: Rows, table: str, entry: str, after: str, size: int) -> tuple[str, tuple[int, ...], _End]:
    last = _parse_cursor(after, 2)
    boundary = rows.look(
        f"SELECT {entry}, place, time FROM {table} WHERE ({entry}, place) < (?, ?)"  # noqa: S608  constant SQL fragments
        f" ORDER BY {entry} DESC, place DESC LIMIT 1 OFFSET ?",
        (*last, size - 1),
    )
    first, place, time = boundary[0] if boundary else (0, 0, 0)
    window = f"({entry}, place) < (?, ?) AND ({entry}, place) >= (?, ?)"
    return window, (*last, first, place), (f"{first} {place}", time) if boundary else _NO_MORE


def _is_seen(row: AccessEventRow, authorizer: Authorizer) -> bool:
    if row.kind in ("lock", "key"):
        return authorizer.allows(row.kind, row.name, "read")
    return authorizer.sees(row.node, row.service)


def _holders(rows: Rows, query: ListTimeline, maximum: int, authorizer: Authorizer) -> Timeline:
    """Return lock acquisitions and losses. If the token may read the whole prefix and there are few
    grants, they are looked up by name. Otherwise the newest rows are scanned regardless of name, so
    the page count reveals nothing about hidden names."""
    if not any(authorizer.allows_some(kind, "read") for kind in ("lock", "key")):
        return Timeline(())
    prefix = query.lock or ""
    within, bounds = prefix_range("name", prefix)
    few = f"SELECT 1 FROM lock_grants WHERE {within} LIMIT ?"  # noqa: S608  constant SQL fragments
    by_name = (
        authorizer.allows_prefix("lock", prefix, "read")
        and len(rows.look(few, (*bounds, _MAX_SCANNED + 1))) <= _MAX_SCANNED
    )
    also, bounds = (f" AND {within}", bounds) if by_name else ("", ())
    look = maximum + 1 if authorizer.unrestricted and (by_name or not prefix) else _MAX_SCANNED
    time, token, place = _parse_cursor(query.after, 3)
    name = query.after.split(" ", 3)[3] if query.after.count(" ") > 2 else ""
    values: list[SqlValue] = []
    for of in (0, 1):  # rows with the same time and token are ordered by `place`
        behind = (time, token, name) if of == place else (time, token + (of < place), "")
        values += [*behind, *bounds, look]
    values += [time, token, place - 1, *bounds, look, look]
    looked = rows.look(_HOLDERS.format(by_name="+" if by_name else "", also=also), values)
    end = _NO_MORE
    if look == len(looked) == _MAX_SCANNED:
        time, token, place = last = looked[-1][:3]
        before = [row for row in looked if row[:3] != last]
        # The cursor must not name the last rows, so they repeat on the next page. If they fill a
        # page, the rest are skipped.
        end = f"{time} {token} {place + bool(before)} ", time
        looked = before or looked
    may_see = cache(lambda kind, name: name.startswith(prefix) and authorizer.allows(kind, name, "read"))
    seen = [row for row in looked if may_see("key" if row[2] > 1 else "lock", row[3])][: maximum + 1]
    shown = []
    for time, token, place, name, what, user, session, reason in seen:
        event = TimelineEvent(time, token, "lock", name, what, text=reason or described(user, session))
        if place > 1:  # a row of `timeline`
            author = rows.timeline_authors.get(token, place - 1) or TimelineAuthorRow(0, 0, "", "")
            event = replace(event, kind="key", by=_by(author), accessor=author.accessor)
        shown.append(event)
    return _page(shown, maximum, lambda at: " ".join(map(str, seen[at][:4])), end)


def described(user: str, session: str) -> str:
    known = user_of(user)
    if not known.host:
        return f"session {session}" if session else ""
    return f"{known.user} on {known.host}" + (f" ({known.purpose})" if known.purpose else "")


def _keys(rows: Rows, query: ListTimeline, maximum: int) -> Timeline:
    mvcc.position(rows)
    prefix = query.key or ""
    window, first, end = _window(rows, "key_events", "revision", query.after, _KEYS_SEARCHED)
    where, bounds, _ = keys_within(rows, prefix, prefix_end(prefix), column="+key")
    events = rows.look(
        f"SELECT revision, place, time, key, deleted, create_index FROM key_events"  # noqa: S608
        f" WHERE {window} AND {where} ORDER BY revision DESC, place DESC LIMIT ?",
        (*first, *bounds, maximum + 1),
    )
    homes = rows.homes.select("WHERE prefix <> '' AND cluster <> '' ORDER BY prefix") if rows.homes.count else []

    def shown_as(key: str, deleted: int, created: int) -> tuple[str, str]:
        """Return what happened to a key, and where it lives if it moved."""
        if deleted == mvcc.MOVED:
            home = next((route.cluster for route in homes if key.startswith(route.prefix)), "")
            return "moved", f"to {home or 'another cluster'}"
        return "deleted" if deleted else "written" if created else "created", ""

    shown = []
    for revision, _, time, key, deleted, created in events:
        what, text = shown_as(key, deleted, created)
        shown.append(TimelineEvent(time, revision, "key", key, what, text=text))
    return _page(shown, maximum, lambda at: f"{events[at][0]} {events[at][1]}", end)


def _page(shown: list[TimelineEvent], maximum: int, mark: Callable[[int], str], end: _End) -> Timeline:
    if len(shown) <= maximum:
        return Timeline(tuple(shown), *end)
    return Timeline(tuple(shown[:maximum]), mark(maximum - 1), shown[maximum - 1].time)
