"""Current and past holders of each lock.

A session can hold a lock in six ways. This module represents each as a `LockGrantRow`, so other
modules need not know how it is stored:

    How the session holds the lock       locks.holder, .mode   lock_grants.place_until   key
    exclusive                            session, exclusive    0                         held
    exclusive, from before level 5       session, exclusive    no row                    held
    exclusive, by its key (Consul)       session, key          0                         held
    exclusive, by a claim (etcd)         session, key          0                         none
    shared                               "", shared            NEVER                     free
    a semaphore slot                     "", shared            NEVER                     free

The key is `NAME/.lock` (`locks/keys.py`). If the session of a shared or semaphore holder dies,
`ended` records when, and its slot stays occupied until the lock delay expires (`place_until`). Past
holders have `ended` and no `place_until`.

A fencing token is the index of the entry that made the grant. If one entry grants a lock several
times, the later grants get the following numbers.
"""

from collections.abc import Sequence

import msgspec

from coordd.messages import levels
from coordd.messages.lock import LockEnd, LockUser, WantedLock
from coordd.state.file.stored_table import SqlValue
from coordd.state.rows import NEVER, Rows
from coordd.state.schema import LockGrantRow, LockRow
from coordd.types import Index

_TAKEN = "WHERE name = ? AND place_until > 0"
_HOLDS_SLOT = "place_until > 0 AND ended = 0"
"""The session shares the lock, or holds a semaphore slot."""
_PAST = "INDEXED BY past_holders WHERE name = ? AND ended > 0 AND place_until = 0"
"""Names the index: SQLite would read all rows of the lock, of which there may be thousands."""
_OLDEST_AT_ONCE = 4
_user = msgspec.json.Decoder(LockUser).decode


def user_of(column: str) -> LockUser:
    """Decode the column `user`, which describes a holder or waiter."""
    return _user(column) if column else LockUser()


def grant(rows: Rows, wanted: WantedLock, session: str, user: str) -> Index:
    if rows.feature_level < levels.LOCK_GRANTS:
        return rows.index
    name = wanted.name
    last = rows.granted.get(name, 0)
    if not last and rows.max_token >= rows.index:  # otherwise no earlier token can matter
        last = rows.lock_grants.scalar("max(token)", "WHERE name = ?", (name,), lambda _: True)
    token = rows.granted[name] = max(rows.index, last + 1)
    rows.max_token = max(rows.max_token, token)
    alone = not (wanted.shared or wanted.places)
    place_until = 0 if alone else NEVER
    rows.lock_grants.add(
        LockGrantRow(name, token, session, int(wanted.shared), wanted.places, user, rows.now, place_until)
    )
    return token


def end(rows: Rows, holder: LockGrantRow, how: LockEnd, reason: str = "", place_until: int = 0) -> None:
    """Record that a holder no longer holds the lock. Only the last few past holders are
    retained."""
    if rows.feature_level < levels.LOCK_GRANTS:
        return
    maximum = rows.limits.past_holders_of_one_lock
    newest = not holder.place_until and rows.now > 0 and maximum > 0
    if newest:  # an exclusive holder has the highest token, so the others can be pruned first, without a flush
        _keep_last(rows, holder.name, maximum - 1)
    rows.lock_grants.put(holder._replace(ended=rows.now, how=how, reason=reason, place_until=place_until))
    if not place_until and not newest:
        _keep_last(rows, holder.name, maximum)
    if rows.lock_grants.count > rows.limits.lock_holders:
        # The next grant must see any token that this entry could reissue; below level 6 one is
        # forgotten.
        known = rows.index - (rows.feature_level >= levels.STRICT_LOCK_GRANTS)
        which = (
            f"WHERE ended > 0 AND place_until = 0 AND token <= ? ORDER BY ended, name, token LIMIT {_OLDEST_AT_ONCE}"
        )
        for row in rows.lock_grants.select(which, (known,)):
            rows.lock_grants.delete(row.name, row.token)


def _keep_last(rows: Rows, name: str, maximum: int) -> None:
    excess: Sequence[SqlValue]
    if (grants := rows.lock_grants.group(name)) is not None:
        excess = sorted([row.token for row in grants if row.ended > 0 and not row.place_until], reverse=True)[maximum:]
    else:
        which = f"{_PAST} ORDER BY token DESC LIMIT -1 OFFSET ?"
        excess = rows.lock_grants.column("token", which, (name, maximum), lambda row: row.ended > 0)
    for token in excess:
        rows.lock_grants.delete(name, token)


def exclusive_holder(rows: Rows, lock: LockRow) -> LockGrantRow:
    """Return the lock's exclusive holder. A grant from before level 5 has no row, so one is
    synthesized."""
    known = rows.lock_grants.get(lock.name, lock.token) if rows.feature_level >= levels.LOCK_GRANTS else None
    return known or LockGrantRow(lock.name, lock.token, lock.holder)


def present(rows: Rows, name: str) -> list[LockGrantRow]:
    lock = rows.locks.get(name)
    if lock is not None and lock.holder:
        return [exclusive_holder(rows, lock)]
    tail = f"WHERE name = ? AND {_HOLDS_SLOT} ORDER BY token"
    return rows.lock_grants.select(tail, (name,)) if lock is not None and rows.lock_grants.count else []


def held(rows: Rows, name: str, session: str) -> LockGrantRow | None:
    lock = rows.locks.get(name)
    if lock is None or (lock.holder and lock.holder != session):
        return None
    return exclusive_holder(rows, lock) if lock.holder else _share(rows, name, session)


def of_session(rows: Rows, session: str) -> list[LockGrantRow]:
    """Return the session's grants: exclusive locks first, then the others, each sorted by name."""
    locks = rows.locks.select("WHERE holder <> '' AND holder = ? ORDER BY name", (session,))
    tail = f"WHERE session = ? AND {_HOLDS_SLOT} ORDER BY name, token"
    slots = rows.lock_grants.select(tail, (session,)) if rows.lock_grants.count else []
    return [exclusive_holder(rows, lock) for lock in locks] + slots


def count_of_session(rows: Rows, session: str) -> int:
    count = rows.locks.scalar("count(*)", "WHERE holder <> '' AND holder = ?", (session,))
    if rows.lock_grants.count:
        count += rows.lock_grants.scalar("count(*)", f"WHERE session = ? AND {_HOLDS_SLOT}", (session,))
    return count


def sessions(rows: Rows) -> set[str]:
    holders = rows.locks.column("holder", "WHERE holder <> ''")
    holders += rows.lock_grants.column("session", f"WHERE {_HOLDS_SLOT}")
    return {str(session) for session in holders}


def past(rows: Rows, name: str) -> list[LockGrantRow]:
    """Return the last holders, the newest first."""
    return rows.lock_grants.select("WHERE name = ? AND ended > 0 ORDER BY token DESC", (name,))


def last(rows: Rows, name: str) -> LockGrantRow:
    """Return the lock's newest grant, or an empty one if that was pruned."""
    newest = rows.lock_grants.select("WHERE name = ? ORDER BY token DESC LIMIT 1", (name,))
    return next(iter(newest), LockGrantRow(name, 0, ""))


def delayed_slots(rows: Rows, name: str) -> list[LockGrantRow]:
    """Return the past holders that still occupy a slot."""
    return rows.lock_grants.select(f"{_TAKEN} AND ended > 0 ORDER BY token", (name,))


def _share(rows: Rows, name: str, session: str) -> LockGrantRow | None:
    """Return the session's grant of a shared lock or semaphore, or None."""
    if not rows.lock_grants.count:
        return None
    tail = f"WHERE session = ? AND +name = ? AND {_HOLDS_SLOT}"
    return next(iter(rows.lock_grants.select(tail, (session, name))), None)


def drop_share(rows: Rows, name: str, session: str) -> None:
    """Delete the session's shared grant after an upgrade to exclusive, which has a new fencing
    token."""
    if (before := _share(rows, name, session)) is not None:
        rows.lock_grants.delete(name, before.token)


def are_taken(rows: Rows, name: str, slots: int, *, but: str = "") -> bool:
    """Return whether at least `slots` slots are occupied, not counting the session `but`. A dead
    session with the same id is a different session, and its lock delay counts, except at level
    5."""
    if not rows.lock_grants.count:
        return False
    others = "session <> ? OR ended > 0" if rows.feature_level >= levels.STRICT_LOCK_GRANTS else "session <> ?"
    which = f"{_TAKEN} AND ({others}) LIMIT ?"
    taken = rows.lock_grants.column("1", which, (name, but, slots), lambda row: row.place_until > 0)
    return len(taken) == slots


def slot_limit(rows: Rows, name: str) -> int | None:
    """Return the semaphore's limit, 0 for a shared lock, or None if no slot is occupied."""
    limits = rows.lock_grants.column("places", f"{_TAKEN} LIMIT 1", (name,)) if rows.lock_grants.count else []
    return int(limits[0]) if limits else None


def under(rows: Rows, name: str, token: Index) -> LockGrantRow | None:
    """Return the current holder with exactly this fencing token, or None."""
    lock = rows.locks.get(name)
    if lock is not None and lock.holder:
        return exclusive_holder(rows, lock) if lock.token == token else None
    row = rows.lock_grants.get(name, token) if rows.lock_grants.count else None
    return row if row is not None and row.place_until and not row.ended else None


def free_due_slots(rows: Rows) -> set[str]:
    """Free a bounded number of slots whose lock delay has expired. Return the names of their
    locks."""
    if not rows.lock_grants.count:
        return set()
    due = rows.lock_grants.select(
        "WHERE place_until > 0 AND place_until <= ? ORDER BY place_until, name, token LIMIT ?", (rows.now, rows.chunk)
    )
    for row in due:
        rows.lock_grants.put(row._replace(place_until=0))
    names = {row.name for row in due}
    for name in sorted(names):
        _keep_last(rows, name, rows.limits.past_holders_of_one_lock)
    return names


def next_due(rows: Rows) -> int:
    """Return when the next slot's lock delay expires, or 0."""
    time = rows.lock_grants.scalar("min(place_until)", "WHERE place_until > 0")
    return time if time < NEVER else 0
