"""The FIFO wait queues of locks; `locks.py` explains the order. A request from before feature level
5 has no row of its own, and is for one exclusive lock."""

import msgspec

from coordd.messages import levels
from coordd.messages.lock import WantedLock
from coordd.messages.refusals import Busy, Conflict, Refused
from coordd.state.locks import claims as lock_claims
from coordd.state.locks import holders as lock_holders
from coordd.state.rows import Rows, to_json
from coordd.state.schema import LockRequestRow, WaiterRow
from coordd.types import Index

_decode = msgspec.json.Decoder(tuple[WantedLock, ...]).decode


# --- one request -------------------------------------------------------------------------------------------------------


def request(rows: Rows, waiter: WaiterRow) -> LockRequestRow:
    known = rows.lock_requests.get(waiter.sequence) if rows.lock_requests.count else None
    wanted = to_json((WantedLock(waiter.name),))
    return known or LockRequestRow(waiter.sequence, waiter.session, locks=wanted, user="", since=0)


def wanted_by(lock_request: LockRequestRow) -> tuple[WantedLock, ...]:
    return _decode(lock_request.locks)


def wanted_at(rows: Rows, waiter: WaiterRow) -> WantedLock:
    return next(wanted for wanted in wanted_by(request(rows, waiter)) if wanted.name == waiter.name)


def requests_of(rows: Rows, session: str) -> list[LockRequestRow]:
    waiting = rows.lock_waiters.select("WHERE session = ? ORDER BY name", (session,))
    return list({waiter.sequence: request(rows, waiter) for waiter in waiting}.values())


def waiting(rows: Rows, name: str, session: str) -> WaiterRow | None:
    # Search by session, since the lock may have a thousand waiters. The plus keeps SQLite from
    # searching by name.
    waiters = rows.lock_waiters.select("WHERE session = ? AND +name = ?", (session, name))
    return waiters[0] if waiters else None


def request_of(rows: Rows, session: str, wanted: tuple[WantedLock, ...]) -> LockRequestRow | None:
    """Return the session's pending request for these locks, or None.

    Raises: Refused if the session waits for some of them in a different request.
    """
    waiters = [row for lock in wanted if (row := waiting(rows, lock.name, session)) is not None]
    if not waiters:
        return None
    known = request(rows, waiters[0])
    if {lock.name for lock in wanted_by(known)} != {lock.name for lock in wanted}:
        raise Refused(Conflict.WAITS_IN_OTHER_REQUEST)
    return known


def position(rows: Rows, wanted: tuple[WantedLock, ...], sequence: Index) -> int:
    """Return the request's place in the longest of its queues, from 1."""
    ahead = "WHERE name = ? AND sequence < ?"
    return 1 + max(rows.lock_waiters.scalar("count(*)", ahead, (lock.name, sequence)) for lock in wanted)


# --- one queue ---------------------------------------------------------------------------------------------------------


def queue(rows: Rows, name: str, maximum: int) -> list[WaiterRow]:
    return rows.lock_waiters.select(
        "WHERE name = ? AND deadline > ? ORDER BY sequence LIMIT ?", (name, rows.now, maximum)
    )


def first(rows: Rows, name: str) -> WaiterRow | None:
    return next(iter(queue(rows, name, 1)), None)


def count(rows: Rows, name: str) -> int:
    return rows.lock_waiters.scalar("count(*)", "WHERE name = ?", (name,))


def check_capacity(rows: Rows, wanted: tuple[WantedLock, ...]) -> None:
    limit = rows.limits.waiters_for_one_lock
    for lock in wanted:
        if count(rows, lock.name) >= limit:
            raise Refused(Busy.TOO_MANY_WAITERS, limit)


def slot_limit(rows: Rows, name: str) -> int | None:
    """Return the semaphore limit that the holders or waiters use: 0 for other locks, None if there
    are none."""
    lock = rows.locks.get(name)
    if lock is None:
        return None
    if lock.holder:
        return 0
    limit = lock_holders.slot_limit(rows, name)
    if limit is None and (waiter := first(rows, name)) is not None:
        return wanted_at(rows, waiter).places
    return limit


def is_free(rows: Rows, wanted: WantedLock, session: str = "") -> bool:
    """Return whether no other session excludes this one. The lock must exist."""
    lock = rows.locks.need(wanted.name)
    if lock.holder or lock.delayed_until > rows.now:
        return False
    return wanted.shared or not lock_holders.are_taken(rows, wanted.name, wanted.places or 1, but=session)


def is_open(rows: Rows, wanted: WantedLock, session: str = "") -> bool:
    """Return whether the lock can be granted immediately: no holder excludes the session, and the
    queue is empty."""
    if rows.locks.get(wanted.name) is None:
        return True
    return is_free(rows, wanted, session) and not (count(rows, wanted.name) or lock_claims.waiting(rows, wanted.name))


def obstacle(rows: Rows, wanted: tuple[WantedLock, ...], session: str) -> tuple[str, str]:
    """Return the first of these locks that can't be granted immediately, and another session that
    holds it."""
    name = next(entry.name for entry in wanted if not is_open(rows, entry, session))
    others = (holder.session for holder in lock_holders.present(rows, name) if holder.session != session)
    return name, next(others, "")


def may_take_key(rows: Rows, key: str, session: str) -> bool:
    """Return whether the lock of this key, if it is one, is free for the session."""
    if not key.endswith(lock_claims.LOCK_KEY) or rows.feature_level < levels.LOCK_KEYS:
        return True
    lock = rows.locks.get(key.removesuffix(lock_claims.LOCK_KEY))
    if lock is None:
        return True
    if lock.holder:  # The key is free: its holder lost it, and so the lock, earlier in this transaction.
        return lock.holder == session or (
            lock.mode == lock_claims.BY_KEY and lock_claims.holder_by_key(rows, lock.name) != lock.holder
        )
    if lock.delayed_until > rows.now:
        return False
    return rows.feature_level < levels.LOCK_GRANTS or not (
        lock_holders.are_taken(rows, lock.name, 1)
        or count(rows, lock.name)
        or lock_claims.waiting(rows, lock.name)  # if a delay is over, but not looked at yet
    )
