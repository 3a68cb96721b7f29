"""Finds the events of keys in the MVCC history, although only some events are indexed by key.

An event holds the row that it replaced, and that row's `modify_index` is the revision of the key's
previous event. So the events of a key form a chain, which leads back from its row in `kv`:

    (3, 1) creation  <-  (5, 1) overwrite  <-  (8, 1) overwrite  <-  row with modify_index 8

Each step is a lookup of (`modify_index`, 1) in the primary key. The index by key has only the
*anchors* (`indexes.is_anchor`): the events that such a step can't find, and regular samples that keep
the walks short. A search starts at an anchor or at the row, and walks back.

**Invariant:** while the history is enabled, every change of a row's `modify_index` adds an event. A
write that broke this would cut the chain, and hide the key's earlier overwrites.
"""

from collections.abc import Iterator, Sequence

from coordd.state.file.indexes import byte_order, is_anchor
from coordd.state.file.stored_table import SqlValue
from coordd.state.keys.ranges import Keys, events_of_key, narrow_events
from coordd.state.keys.schema import KvRow
from coordd.state.rows import Rows, to_json
from coordd.types import Index

type Position = tuple[Index, int]
"""The revision and place of an event."""
type Match = tuple[Index, int, str, int]
"""The revision, place, key and `deleted` of an event."""

IS_ANCHOR = is_anchor()
_ANCHORS_AT_ONCE = 32
_LAST = (1 << 63) - 1

# CROSS JOIN fixes the order of the tables, and "+" rules out other indexes, in every version of SQLite.
# The last condition ends a walk through a damaged file, whose chain could be a cycle.
_STEP = "link CROSS JOIN key_events ON revision = before AND place = 1 AND +key = name AND (before, 1) < (at, number)"


def _anchors_of(key: str) -> str:
    """Return a FROM and WHERE clause for the anchors of the key in a column of the enclosing query."""
    return f"key_events WHERE {byte_order('key')} = {byte_order(key)} AND key IS {key} AND {IS_ANCHOR}"


def _events(keys: str, anchors: str) -> str:
    """Return a query for some anchors, and for the overwrites that lead to them or to some rows of `kv`.
    Its last parameter is the revision at which the walks stop."""
    columns = "revision, place, key, deleted, length(value), modify_index"
    # UNION removes duplicates: if an entry changes a key twice, two links lead to its first event.
    return f"""WITH RECURSIVE link(at, number, name, removal, size, before) AS (
        SELECT {_LAST}, 0, key, 0, 0, modify_index FROM kv WHERE {keys}
        UNION SELECT {columns} FROM key_events WHERE {anchors} AND {IS_ANCHOR}
        UNION SELECT {columns} FROM {_STEP} WHERE before > ? AND NOT {IS_ANCHOR}
    ) SELECT at, number, name, removal, size FROM link WHERE number > 0"""  # noqa: S608


def events_after(keys: Keys, key: str, end: str | None, revision: Index) -> tuple[str, tuple[SqlValue, ...]]:
    """Return a query for the events of a range after a revision, in any order, and its parameters.
    The column `size` has the length of each replaced value."""
    anchors = narrow_events(keys, key, end)
    sql = _events(f"{keys.where} AND modify_index > ?", f"{anchors.where} AND +revision > ?")
    return sql, (*keys.values, revision, *anchors.values, revision, revision)


def replay_key(rows: Rows, key: str, revision: Index, place: int) -> Iterator[Match]:
    """Yield the events of a key after a position, in order. Place 0 means after the whole revision."""
    where, values, _ = events_of_key(key)
    where += " AND (revision, place) > (?, ?)"
    position = revision, place or _LAST
    while True:
        batch_end = rows.look(
            f"SELECT revision, place FROM key_events WHERE {where} AND {IS_ANCHOR}"  # noqa: S608
            " ORDER BY revision, place LIMIT 1 OFFSET ?",
            (*values, *position, _ANCHORS_AT_ONCE - 1),
        )
        # Only the last batch starts at the key's row.
        until = batch_end[0] if batch_end else (_LAST, 0)
        sql = _events("key = ? AND ?", f"{where} AND (revision, place) <= (?, ?)")
        for event in sorted(rows.look(sql, (key, not batch_end, *values, *position, *until, position[0]))):
            yield event[:4]
        if not batch_end:
            return
        position = until


_SUCCESSORS = f"""WITH RECURSIVE link(since, since_place, name, at, number, before) AS (
    SELECT put.revision, put.place, put.key, coalesce(anchor.revision, {_LAST}), anchor.place,
        coalesce(anchor.modify_index, (SELECT modify_index FROM kv WHERE key = put.key))
    FROM json_each(?) wanted CROSS JOIN key_events put
        ON put.revision = json_extract(wanted.value, '$[0]') AND put.place = json_extract(wanted.value, '$[1]')
    LEFT JOIN key_events anchor ON (anchor.revision, anchor.place) = (
        SELECT revision, place FROM {_anchors_of("put.key")} AND (revision, place) > (put.revision, put.place)
        ORDER BY revision, place LIMIT 1)
    UNION ALL SELECT since, since_place, name, revision, place, modify_index FROM {_STEP} WHERE before > since
) SELECT since, since_place, at, number FROM link WHERE before <= since AND number > 0"""  # noqa: S608


def successors(rows: Rows, puts: Sequence[Position]) -> dict[Position, Position]:
    """Return the position of the same key's next event, for each of these puts that has one."""
    return {link[:2]: link[2:] for link in rows.look(_SUCCESSORS, (to_json(puts),))}


def rewound(table: str, revision: Index) -> tuple[str, tuple[SqlValue, ...]]:
    """Return a subquery for keys as they were at a revision, and its parameters.

    Each key that existed comes from one table: from "key_events" if it has a later anchor, and otherwise
    from "kv". The columns `revision` and `place` name the event that holds the row, or are 0. SQLite
    flattens the subquery, so it reads the rows lazily in the order of the table's index by key.
    """
    columns = [f"coalesce(past.{name}, origin.{name}) AS {name}" for name in KvRow._fields[1:]]
    if table == "kv":
        columns += [f"coalesce(past.{name}, 0) AS {name}" for name in ("revision", "place")]
        is_origin = is_earlier = "1"
    else:
        columns += [f"coalesce(past.{name}, origin.{name}) AS {name}" for name in ("revision", "place")]
        is_origin = f"{is_anchor('origin.')} AND +origin.revision > ? AND origin.create_index > 0"
        is_earlier = "(revision, place) < (origin.revision, origin.place)"
    sql = f"""(SELECT origin.key AS key, {", ".join(columns)} FROM {table} origin
    LEFT JOIN key_events past ON past.place = 1 AND past.revision = CASE WHEN origin.modify_index > ? THEN (
        WITH RECURSIVE link(name, at, number, before) AS (
            SELECT origin.key, {_LAST}, 0, origin.modify_index
            UNION ALL SELECT name, revision, place, modify_index FROM {_STEP} WHERE before > ?
        ) SELECT at FROM link WHERE before <= ?) END
    WHERE {is_origin} AND coalesce(past.modify_index, origin.modify_index) <= ? AND (
        origin.modify_index <= ?
        OR NOT EXISTS (SELECT 1 FROM {_anchors_of("origin.key")} AND revision > ? AND {is_earlier})))"""  # noqa: S608
    return sql, (revision,) * sql.count("?")
