"""The number of keys that each session holds, so that a put checks its limit in constant time.

The table `held_keys` is filled from feature level 13 on. A session without keys has no row.
"""

from coordd.messages import levels
from coordd.state.keys.schema import HeldKeysRow
from coordd.state.rows import Rows


def count(rows: Rows, session: str) -> int:
    if rows.feature_level < levels.HELD_KEY_COUNTS:
        return rows.kv.scalar("count(*)", "WHERE session <> '' AND session = ?", (session,))
    row = rows.held_keys.get(session)
    return row.keys if row is not None else 0


def adjust(rows: Rows, session: str, change: int) -> None:
    """Record that a session has gained or lost keys. "" stands for no session."""
    if not session or rows.feature_level < levels.HELD_KEY_COUNTS:
        return
    if keys := count(rows, session) + change:
        rows.held_keys.put(HeldKeysRow(session, keys))
    else:
        rows.held_keys.delete(session)


def recount(rows: Rows) -> None:
    """Fill the table, after the level has risen or a restore has replaced the keys."""
    if rows.feature_level >= levels.HELD_KEY_COUNTS:
        rows.held_keys.clear()
        for session, keys in rows.look("SELECT session, count(*) FROM kv WHERE session <> '' GROUP BY session", ()):
            rows.held_keys.add(HeldKeysRow(session, keys))
