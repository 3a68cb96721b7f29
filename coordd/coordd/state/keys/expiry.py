"""The expiry of keys with a TTL.

Such a key is an ephemeral key without a session. `kv.py` maintains its row in `key_expiries`. The leader decides
which keys are due (`server/leader/key_expiry.py`), so clocks and chunk sizes can change without a feature level.
"""

from typing import Literal, NamedTuple

from coordd.messages.command import Done, ExpireKeys, KvDelete
from coordd.messages.footprint import footprint
from coordd.messages.refusals import Invalid, Refused
from coordd.state.keys import intents, kv
from coordd.state.rows import NEVER, Rows

_MAX_CHUNK_BYTES = 1 << 20
_MAX_COUNTED = 10_000


class ExpiryScan(NamedTuple):
    """A position in the keys whose `column` is at most `until`, which are ordered by that column and by key."""

    column: Literal["expires_at", "due_at"]
    until: int
    after: tuple[int, str] = (-NEVER, "")


def expire(rows: Rows, command: ExpireKeys) -> Done:
    """Delete the keys that still have their date, except those that a prepared transaction has locked."""
    if len(command.keys) > rows.limits.rows_for_one_command:
        raise Refused(Invalid.TOO_MANY_IN_COMMAND, "keys")
    due = {key for key, date in command.keys if (row := rows.key_expiries.get(key)) and row.expires_at == date}
    rows.is_key_expiry = True
    try:
        kv.remove_all(rows, sorted(key for key in due if not _has_intent(rows, key)))
    finally:
        rows.is_key_expiry = False
    return Done(rows.index)


def _has_intent(rows: Rows, key: str) -> bool:
    return rows.intents.count > 0 and intents.is_locked(rows, footprint(KvDelete(key)))


def next_due(rows: Rows, scan: ExpiryScan, limit: int) -> tuple[ExpireKeys, ExpiryScan | None]:
    """Examine at most `limit` keys, or about 1 MiB. Return those that can expire, and the position after the
    examined ones, or None if no key was left."""
    column, keys, size, rest = scan.column, list[tuple[str, int]](), 0, None
    sql = (
        f"SELECT {column}, key, expires_at, length(key) + length(value) FROM key_expiries CROSS JOIN kv USING (key)"  # noqa: S608
        f" WHERE {column} <= ? AND ({column}, key) > (?, ?) ORDER BY {column}, key LIMIT ?"
    )
    for time, key, date, length in rows.look(sql, (scan.until, *scan.after, limit)):
        if size >= _MAX_CHUNK_BYTES:
            break
        rest = scan._replace(after=(time, key))
        if not _has_intent(rows, key):
            keys.append((key, date))
            size += length
    return ExpireKeys(tuple(keys)), rest


def count_due(rows: Rows, scan: ExpiryScan) -> int:
    """Return the number of the scan's keys, up to a bound."""
    sql = f"SELECT count(*) FROM (SELECT 1 FROM key_expiries WHERE {scan.column} <= ? LIMIT {_MAX_COUNTED})"  # noqa: S608
    return int(rows.look(sql, (scan.until,))[0][0])
