"""Validates the structured columns of archived rows: JSON, ACL rules and enumerations.

A hand-made archive may contain malformed values, which would make every query for those rows fail.
So archive readers call `require_readable`, as does the leader before it proposes the rows. Commands
never call it, because servers of different versions might disagree on the result.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache, partial
from itertools import islice, starmap
from typing import Any, TypeAlias, get_type_hints

import msgspec

from coordd.access.rules import parse_rules
from coordd.errors import InvalidError
from coordd.messages.acl import BindType, LoginClaims, NodeIdentity, ServiceIdentity, TemplatedPolicy
from coordd.messages.archive import Portion
from coordd.messages.autopilot import Autopilot
from coordd.messages.command import CheckStatus, FieldValue, SessionBehavior
from coordd.messages.entry import UNREADABLE
from coordd.messages.key_quotas import MAX_BYTES, MIN_BYTES
from coordd.messages.key_versions import Action
from coordd.messages.keyspace import SetHistory
from coordd.messages.prepared_query import PreparedQuery
from coordd.messages.timeline import ACCESS_KINDS, MAX_ROWS, Before, BringPast
from coordd.state.backups import export
from coordd.state.events.wall_clock import WallClock
from coordd.state.keys.schema import KeyHistoryRow
from coordd.state.keys.versions.store import lost_ranges
from coordd.state.schema import ARCHIVED, TABLES, AccessEventRow, ClockRow, LockGrantRow, TimelineAuthorRow, TimelineRow

Reader: TypeAlias = Callable[[str], object]
"""Parses a column value. Raises one of `_PARSE_ERRORS` if it is malformed."""
_PARSE_ERRORS = (*UNREADABLE, InvalidError)
_SHOWN = 200
_PLACE_STEP = 1 << 16
"""The distance of imported timeline rows. All changes of access fit between two of them."""


def _json(kind: Any) -> Reader:
    return msgspec.json.Decoder(kind).decode


def _one_of(words: Any) -> Reader:
    return partial(msgspec.convert, type=words)


_STRINGS, _MAP = _json(tuple[str, ...]), _json(dict[str, str])
_IDENTITIES: Mapping[str, Reader] = {
    "services": _json(tuple[ServiceIdentity, ...]),
    "nodes": _json(tuple[NodeIdentity, ...]),
    "templates": _json(tuple[TemplatedPolicy, ...]),
}

READERS: Mapping[str, Mapping[str, Reader]] = {
    "auth_methods": {"config": _json(dict[str, msgspec.Raw])},
    "binding_rules": {"bind_type": _one_of(BindType)},
    "checks": {"status": _one_of(CheckStatus)},
    "key_changes": {"lost": lost_ranges},
    "key_versions": {"action": _one_of(Action)},
    "later_fields": {"fields": _json(dict[str, FieldValue])},
    "login_claims": {"claims": _json(LoginClaims)},
    "nodes": {"meta": _MAP, "tagged_addresses": _MAP},
    "policies": {"rules": parse_rules},
    "policy_details": {"datacenters": _STRINGS},
    "prepared_queries": {"definition": _json(PreparedQuery)},
    "roles": {**_IDENTITIES, "policies": _STRINGS},
    "services": {"tags": _STRINGS, "meta": _MAP, "tagged_addresses": _json(dict[str, tuple[str, int]])},
    "sessions": {"behavior": _one_of(SessionBehavior), "node_checks": _STRINGS, "service_checks": _STRINGS},
    "settings": {"value": _json(Autopilot)},
    "token_details": {**_IDENTITIES, "roles": _STRINGS},
    "tokens": {"policies": _STRINGS},
}
"""Parsers for the structured columns, by table. `check_details` and `service_details` are omitted:
earlier versions accepted any string there, and their backups must remain restorable. Code that
displays those columns skips malformed values."""
_COUNTER = range(1 << 62)
_RANGES: Mapping[str, Mapping[str, range]] = {
    "key_changes": {"versions": _COUNTER},
    "key_quotas": {"max_bytes": range(MIN_BYTES, MAX_BYTES + 1), "used": _COUNTER, "lowest": _COUNTER},
    "key_versions": {"number": _COUNTER[1:], "is_current": range(2)},
    "version_epochs": {"epoch": _COUNTER},
    "versioned_prefixes": dict.fromkeys(("keep", "max_age_ms", "max_bytes", "versions", "bytes"), _COUNTER),
}
"""The columns that commands calculate with, which could otherwise overflow."""


def require_readable(chunk: Portion) -> None:
    """Validate all rows of a chunk. Unknown tables are rejected later, when the rows are applied.

    Raises: InvalidError that names the table, row and column.
    """
    for table, rows in chunk:
        if table not in ARCHIVED:
            continue
        kind, facts = TABLES[table]
        for row in rows:
            if reason := export.row_error(table, _columns(kind), row) or _column_error(table, row):
                raise InvalidError(f"table {table}, row {ascii(row[: facts.key])[:_SHOWN]}: {reason}")


_columns = cache(get_type_hints)


def deletes_its_keys(session: tuple[Any, ...]) -> bool:
    return bool(session[_position("sessions", "behavior")] == "delete")


def has_indexes_in_use(rows: Callable[[str], Iterable[tuple[Any, ...]]]) -> bool:
    """Return whether clients get revisions or fencing tokens: the MVCC history is on, or a lock has a present
    or past holder from coordd's own API. Consul's clients lock a key, and get no token."""
    has_history = any(KeyHistoryRow._make(row).enabled for row in rows("key_history"))
    return has_history or any(LockGrantRow._make(row).user for row in rows("lock_grants"))


def past(rows: Callable[[str], Iterable[tuple[Any, ...]]]) -> Iterator[BringPast]:
    """Yield the commands that import an archive's timeline and its MVCC history settings."""
    kept = next((KeyHistoryRow._make(row) for row in rows("key_history")), None)
    if kept is not None and kept.enabled:
        yield BringPast(1, history=SetHistory(True, kept.keep_ms, kept.keep_bytes))
    before = _events(rows)
    first = 1
    while batch := tuple(islice(before, MAX_ROWS)):
        yield BringPast(first, batch)
        first += len(batch)


def _events(rows: Callable[[str], Iterable[tuple[Any, ...]]]) -> Iterator[Before]:
    """Yield an archive's timeline, oldest event first. An archive without authors needs no field of
    feature level 18."""
    clock = WallClock([ClockRow(*row) for row in rows("clock")])
    authors = {row[:2]: row[2:] for row in starmap(TimelineAuthorRow, rows("timeline_authors"))}
    access = list(starmap(AccessEventRow, rows("access_events")))
    others = [AccessEventRow(*row, *authors.get(row[:2], ("", ""))) for row in starmap(TimelineRow, rows("timeline"))]
    place = 0
    for event in sorted(others + access):
        if authors or access:
            place = place + 1 if event.kind in ACCESS_KINDS else (place // _PLACE_STEP + 1) * _PLACE_STEP
        subject = event.kind, event.name, event.what, event.node, event.service
        yield Before(clock(event.time), *subject, event.text, event.accessor, event.author, place)


def _column_error(table: str, row: tuple[Any, ...]) -> str:
    for column, read in READERS.get(table, {}).items():
        try:
            read(row[_position(table, column)])
        except _PARSE_ERRORS as error:
            return f"column {column} can't be read: {error}"
    for column, allowed in _RANGES.get(table, {}).items():
        if row[_position(table, column)] not in allowed:
            return f"column {column} must be from {allowed.start} to {allowed.stop - 1}"
    return ""


@cache
def _position(table: str, column: str) -> int:
    return list(_columns(TABLES[table].row)).index(column)
