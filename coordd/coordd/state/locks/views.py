"""Client views of locks: holders, waiters and past holders."""

from collections.abc import Iterable, Iterator

import msgspec

from coordd.access.authorizer import Authorizer
from coordd.messages import levels
from coordd.messages.keyspace import is_lease
from coordd.messages.lock import (
    ListSessionLocks,
    LockEnd,
    LockHolder,
    LockUser,
    LostLock,
    PastHolder,
    SessionLock,
    SessionLocks,
)
from coordd.messages.query import ListLocks, LockInfo, LockWaiter
from coordd.state import pages
from coordd.state.events.wall_clock import WallClock
from coordd.state.file.indexes import LOCKED_KEY
from coordd.state.keys.kv import is_locked, unsigned
from coordd.state.locks import holders as lock_holders
from coordd.state.locks import owners
from coordd.state.locks import wait_queue as lock_waits
from coordd.state.locks.claims import LOCK_KEY, SEMAPHORE_FLAGS
from coordd.state.rows import Rows
from coordd.state.schema import LockGrantRow, LockRow, WaiterRow

_ENDS: dict[str, LockEnd] = {"released": "released", "session ended": "session ended", "forced": "forced"}

KEY_CURSOR_PREFIX = "\0"
"""Prefix of a page cursor that points into the locked keys. No lock name contains it."""


def named(rows: Rows, query: ListLocks) -> list[LockRow]:
    """Return the lock with this name. A free lock counts if its past holders are asked for."""
    row = rows.locks.get(query.name)
    if row is None and query.past and lock_holders.past(rows, query.name):
        row = LockRow(query.name, holder="", token=0, mode="", delayed_until=0)
    return [row] if row is not None else []


def lock(rows: Rows, row: LockRow, past: bool, clock: WallClock) -> LockInfo:
    holders = lock_holders.present(rows, row.name) if rows.feature_level >= levels.LOCK_GRANTS else []
    waiters = rows.lock_waiters.select("WHERE name = ? ORDER BY sequence", (row.name,))
    slots = [] if row.holder else lock_holders.delayed_slots(rows, row.name)
    return LockInfo(
        row.name,
        row.holder or (holders[0].session if holders else ""),
        row.token or (holders[0].token if holders else 0),
        tuple(_waiter(rows, entry, clock) for entry in waiters),
        row.delayed_until,
        lock_waits.slot_limit(rows, row.name) or 0,
        tuple(_holder(grant, clock) for grant in holders),
        tuple(_past(grant, clock) for grant in lock_holders.past(rows, row.name)) if past else (),
        delay_end=clock(max([row.delayed_until, *(slot.place_until for slot in slots)])),
    )


def with_sessions(rows: Rows, shown: Iterable[LockInfo], authorizer: Authorizer) -> tuple[LockInfo, ...]:
    """Add the name and node of each holder's session, if the token may read it."""

    def described(info: LockInfo) -> LockInfo:
        session = rows.sessions.get(info.holder) if info.holder else None
        if session is None or not owners.may_look_up(rows, authorizer, session.node):
            return info
        return msgspec.structs.replace(info, session_name=session.name, session_node=session.node)

    return tuple(map(described, shown))


def of_session(rows: Rows, query: ListSessionLocks, authorizer: Authorizer, accessor: str) -> SessionLocks:
    def may_see(name: str) -> bool:
        return authorizer.allows("lock", name, "read")

    session = query.session
    held = sorted(lock_holders.of_session(rows, session))
    waiting = []
    for entry in rows.lock_waiters.select("WHERE session = ? ORDER BY name", (session,)):
        wanted = lock_waits.wanted_at(rows, entry)
        place = lock_waits.position(rows, (wanted,), entry.sequence)
        waiting.append(SessionLock(entry.name, 0, wanted.shared, wanted.places, place))
    return SessionLocks(
        tuple(SessionLock(row.name, row.token, bool(row.shared), row.places) for row in held if may_see(row.name)),
        tuple(entry for entry in waiting if may_see(entry.name)),
        tuple(entry for entry in lost(rows, session) if may_see(entry.name)),
        query.check_destroy and _is_safe_to_destroy(rows, session, held, authorizer),
    )


def _is_safe_to_destroy(rows: Rows, session: str, held: list[LockGrantRow], authorizer: Authorizer) -> bool:
    """Return whether the session holds only locks from `AcquireLocks`, even among those that the token can't see."""
    row = rows.sessions.get(session)
    if (
        rows.feature_level < levels.REVOCATION_DELAY
        or row is None
        or not owners.may_look_up(rows, authorizer, row.node)
    ):
        return False
    locked = not is_lease(session) and rows.kv.column("1", f"WHERE session = ? AND {LOCKED_KEY} LIMIT 1", (session,))
    return not locked and all(grant.user for grant in held)


def lost(rows: Rows, session: str) -> tuple[LostLock, ...]:
    """Return the session's force-released locks whose loss it has not yet acknowledged."""
    lost_locks = rows.lost_locks.select("WHERE session = ? ORDER BY name", (session,)) if rows.lost_locks.count else []
    return tuple(LostLock(session, row.name, row.token, row.reason) for row in lost_locks)


def _waiter(rows: Rows, row: WaiterRow, clock: WallClock) -> LockWaiter:
    request = lock_waits.request(rows, row)
    shared = lock_waits.wanted_at(rows, row).shared
    return LockWaiter(row.session, row.deadline, shared, lock_holders.user_of(request.user), clock(request.since))


def _holder(row: LockGrantRow, clock: WallClock) -> LockHolder:
    return LockHolder(row.session, row.token, bool(row.shared), lock_holders.user_of(row.user), clock(row.since))


def _past(row: LockGrantRow, clock: WallClock) -> PastHolder:
    return PastHolder(_holder(row, clock), clock(row.ended), _ENDS[row.how], row.reason)


def position(lock: LockInfo) -> str:
    """Return the cursor of the page that follows a lock or a locked key."""
    return KEY_CURSOR_PREFIX + lock.name if lock.key else lock.name


def locked_keys(rows: Rows, query: ListLocks, after: str, authorizer: Authorizer) -> Iterator[LockInfo]:
    """Yield the readable keys that are locked through Consul's API. If the query is paginated, each
    readable range yields at most a page of them.

    A key such as `app/leader` is not a queued lock (`locks.py`): contenders poll for it.
    `app/.lock` is the lock `app`, and is not listed twice. Keys attached to etcd leases are omitted
    too.
    """
    if query.name:
        row = rows.kv.get(query.name)
        if row is not None and is_locked(row.key, row.session) and authorizer.allows("key", row.key, "read"):
            yield _locked_key(rows, query, row.key, row.session, authorizer)
        return
    limit = -1 if query.after is None else pages.MAX_LOCKS
    for where, bounds in pages.readable_keys(rows.kv, query.prefix, authorizer, after=after, matching=(LOCKED_KEY, ())):
        for held in rows.kv.column(
            "key || char(0) || session", f"WHERE {where} ORDER BY key LIMIT ?", (*bounds, limit)
        ):
            key, _, session = str(held).partition("\0")
            yield _locked_key(rows, query, key, session, authorizer)


def _awaits_slot(rows: Rows, key: str, session: str, authorizer: Authorizer) -> bool:
    """Return whether a locked key belongs to a waiter of a Consul semaphore. Every contender locks
    `NAME/SESSION`, but only the holders are in the JSON of `NAME/.lock` (`client/recipes/semaphores.py`)."""
    name, _, last = key.rpartition("/")
    if last != session or unsigned(rows.kv.need(key).flags) != SEMAPHORE_FLAGS:
        return False
    if not authorizer.allows("key", name + LOCK_KEY, "read"):
        return False
    holders = rows.kv.get(name + LOCK_KEY)
    return holders is None or f'"{session}"'.encode() not in holders.value


def _locked_key(rows: Rows, query: ListLocks, key: str, session: str, authorizer: Authorizer) -> LockInfo:
    shows_waiters = query.semaphores and rows.feature_level >= levels.SEMAPHORE_WAITERS
    if shows_waiters and _awaits_slot(rows, key, session, authorizer):
        return LockInfo(key, holder="", token=0, waiters=(LockWaiter(session, 0),), delayed_until=0, key=True)
    holder = LockHolder(session, token=0, shared=False, user=LockUser(), since=0)
    return LockInfo(key, holder=session, token=0, waiters=(), delayed_until=0, holders=(holder,), key=True)
