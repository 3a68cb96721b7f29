"""FIFO locks with fencing tokens.

A lock is exclusive, shared, or a counting semaphore. For example, s1 holds `nightly` with the
fencing token 812, the index of the log entry that granted it. s2 waits, and gets the token 840 when
s1 releases. Storage that has seen 840 can reject a late write from s1 with 812. If s1 had died
instead, the lock would be unavailable for its session's lock delay, 15 s by default, because s1 may
still be working. If its session had been destroyed, s1 would not know, so the delay would last until
its TTL has passed or it releases the lock (`locks/sessions.py`).

**Order.** A request for one or more locks joins each lock's queue with one sequence number, the
index of its entry. It is granted atomically once it heads all those queues and no holder excludes
it. So there is no overtaking: a reader waits behind an earlier writer. Requests that hold nothing
can't deadlock, because the lowest number heads every queue it is in. The exception to FIFO is an
upgrade from shared to exclusive, which goes first because the others wait for that session anyway.
etcd claims (`locks/claims.py`) follow the same order; below feature level 6 they have priority.

**Time.** Each command carries a timestamp. Lock delays and wait deadlines that are due expire
before it runs. From level 13 on, commands that use keys leave that to the next other command.

**Keys.** From level 2 on, the key `NAME/.lock` that `consul lock NAME` acquires is the same lock
(`locks/keys.py`). Before level 5 locks are exclusive, and a request names one lock.
"""

from collections.abc import Callable

from coordd import limits
from coordd.messages import levels
from coordd.messages.command import Done, LockAcquire, LockCancel, LockGrant, LockRelease
from coordd.messages.lock import MAX_LOCKS, AcquiredLocks, AcquireLocks, LockEnd, ReleaseLocks, WantedLock
from coordd.messages.refusals import Busy, Conflict, Invalid, LockLost, Refused
from coordd.state.events import timeline
from coordd.state.keys import kv
from coordd.state.limits import check_name, check_text, later
from coordd.state.locks import claims as lock_claims
from coordd.state.locks import deadlock as lock_graph
from coordd.state.locks import holders as lock_holders
from coordd.state.locks import keys as lock_keys
from coordd.state.locks import wait_queue as lock_waits
from coordd.state.locks.wait_queue import wanted_by
from coordd.state.rows import NEVER, Rows, to_json
from coordd.state.schema import LockGrantRow, LockRequestRow, LockRow, WaiterRow
from coordd.types import Index

_EXCLUSIVE, _SHARED = "exclusive", "shared"
"""Modes of a lock that was not taken by its key (`claims.BY_KEY`)."""
_GROUP = 256
"""Waiters read per batch, once the first has been granted a lock that admits more holders."""


# --- commands ----------------------------------------------------------------------------------------------------------


def acquire(rows: Rows, command: LockAcquire) -> LockGrant:
    check_name("lock name", command.name)
    result = _take(rows, AcquireLocks(command.session, (WantedLock(command.name),), command.wait_ms), "")
    return LockGrant(rows.index, result.token, result.position, result.holder)


def acquire_several(rows: Rows, command: AcquireLocks) -> AcquiredLocks:
    if not 1 <= len({wanted.name for wanted in command.locks}) == len(command.locks) <= MAX_LOCKS:
        raise Refused(Invalid.LOCK_COUNT, MAX_LOCKS)
    maximum = rows.limits.holders_of_one_lock
    for wanted in command.locks:
        check_name("lock name", wanted.name)
        if not 0 <= wanted.places <= maximum or (wanted.shared and wanted.places):
            raise Refused(Invalid.LOCK_LIMIT_RANGE, maximum)
    user = command.user
    for what, text, longest in (
        ("host", user.host, 128),
        ("user", user.user, 128),
        ("purpose", user.purpose, limits.LOCK_PURPOSE.size),
    ):
        check_text(f"{what} of a lock's holder", text, longest)
    return _take(rows, command, to_json(user))


def release(rows: Rows, command: LockRelease) -> Done:
    held = lock_holders.under(rows, command.name, command.token)
    if held is None:
        return Done(rows.index, ok=False)
    free(rows, held, delayed_until=0)
    return Done(rows.index)


def cancel(rows: Rows, command: LockCancel) -> Done:
    return Done(rows.index, ok=_give_back(rows, command.name, command.session))


def release_several(rows: Rows, command: ReleaseLocks) -> Done:
    if max(len(command.names), len(command.tokens)) > MAX_LOCKS:
        raise Refused(Invalid.TOO_MANY_LOCKS, MAX_LOCKS)
    if command.tokens and rows.feature_level >= levels.NAMED_GRANTS:
        grants = zip(command.names, command.tokens, strict=False)
        had = [_give_back_grant(rows, name, command.session, token, command.queued_until) for name, token in grants]
    else:
        had = [_give_back(rows, name, command.session) for name in command.names]
    return Done(rows.index, ok=any(had))


# --- taking ------------------------------------------------------------------------------------------------------------


def _take(rows: Rows, command: AcquireLocks, user: str) -> AcquiredLocks:
    session, wanted = command.session, command.locks
    _check_possible(rows, command)
    for entry in wanted:
        _settle_one(rows, entry.name)  # it may have just become free
    held = [lock_holders.held(rows, entry.name, session) for entry in wanted]
    only = held[0] if len(wanted) == 1 else None
    if only is not None and not _is_as_held(only, wanted[0]) and command.converts in (None, only.token):
        return _change(rows, command, only, user)
    tokens = tuple(row.token for lock, row in zip(wanted, held, strict=True) if row and _is_as_held(row, lock))
    if len(tokens) == len(wanted):
        if len(wanted) == 1 and command.converts is None:
            _stop_waiting(rows, wanted[0].name, session)  # cancel a pending upgrade to exclusive
        return _granted(rows, session, tokens)
    if command.converts:
        raise Refused(Conflict.LOCK_CHANGE_IS_LATE, wanted[0].name[:64], command.converts)
    if any(held):
        raise Refused(Conflict.LOCKS_ALREADY_HELD)
    request = lock_waits.request_of(rows, session, wanted)
    if request is not None and set(wanted_by(request)) != set(wanted):
        raise Refused(Conflict.WAITS_IN_OTHER_MODE)
    if request is None and all(lock_waits.is_open(rows, entry) for entry in wanted):
        if rows.locks.count + rows.lock_waiters.count + len(wanted) > rows.limits.held_by_one_session:
            _check_held(rows, session, len(wanted))  # otherwise even the total is within the limit
        return _granted(rows, session, tuple(_grant(rows, entry, session, user) for entry in wanted))
    return _wait(rows, command, request, LockRequestRow(rows.index, session, to_json(wanted), user, rows.now))


def _granted(rows: Rows, session: str, tokens: tuple[Index, ...]) -> AcquiredLocks:
    return AcquiredLocks(rows.index, tokens[0], holder=session, tokens=tokens)


def _check_possible(rows: Rows, command: AcquireLocks) -> None:
    if command.wait_ms < 0:
        raise Refused(Invalid.NEGATIVE_WAIT)
    if rows.sessions.get(command.session) is None:
        raise Refused(Invalid.UNKNOWN_SESSION, command.session[:64])
    for wanted in command.locks:
        if rows.feature_level >= levels.LOCK_KEYS and lock_keys.is_semaphore(rows, wanted.name):
            raise Refused(Conflict.LOCK_IS_SEMAPHORE, wanted.name[:64])
        if rows.feature_level < levels.LOCK_GRANTS:
            continue
        if (lost := rows.lost_locks.get(command.session, wanted.name)) is not None:
            raise Refused(LockLost.FORCE_RELEASED, wanted.name[:64], lost.reason)
        maximum = rows.limits.holders_of_one_lock
        if wanted.shared and lock_holders.are_taken(rows, wanted.name, maximum, but=command.session):
            raise Refused(Busy.TOO_MANY_HOLDERS, maximum)
        agreed_limit = lock_waits.slot_limit(rows, wanted.name)
        if agreed_limit not in (None, wanted.places):
            reason = Conflict.LOCK_LIMIT_DIFFERS if agreed_limit else Conflict.LOCK_HAS_NO_LIMIT
            raise Refused(reason, wanted.name[:64], agreed_limit)


def _change(rows: Rows, command: AcquireLocks, held: LockGrantRow, user: str) -> AcquiredLocks:
    """Downgrade the session's lock to shared, or upgrade it to exclusive."""
    (wanted,) = command.locks
    name, session = wanted.name, command.session
    if wanted.shared:
        lock_keys.close(rows, name, session)
        rows.lock_grants.put(held._replace(shared=1, place_until=NEVER))
        _show_shared(rows, name)
        _touch(rows, name, session)
        rows.unsettled.add(name)
        return _granted(rows, session, (held.token,))
    request = lock_waits.request_of(rows, session, command.locks)
    if lock_waits.is_free(rows, wanted, session):
        if request is not None:
            _leave(rows, request)
        return _granted(rows, session, (_grant(rows, wanted, session, user),))
    first = lock_waits.first(rows, name)
    if request is None and first is not None and first.sequence < 0:
        raise Refused(Conflict.UPGRADE_CONFLICT, name[:64])
    return _wait(rows, command, request, LockRequestRow(-rows.index, session, to_json(command.locks), user, rows.now))


def _wait(rows: Rows, command: AcquireLocks, request: LockRequestRow | None, new: LockRequestRow) -> AcquiredLocks:
    """Enqueue the request or update its deadline. With `wait_ms` 0, dequeue it."""
    wanted = command.locks
    lock, holder = lock_waits.obstacle(rows, wanted, command.session)
    if command.wait_ms == 0:
        if request is not None:
            _leave(rows, request)
        return AcquiredLocks(rows.index, lock=lock, holder=holder)
    deadline = later(rows.now, command.wait_ms)
    if request is None:
        request = new
        lock_waits.check_capacity(rows, wanted)
        if (
            _check_held(rows, command.session, len(wanted)) and command.refuse_circle
        ):  # a session without locks blocks no one
            lock_graph.check_deadlock(rows, request)
        if rows.feature_level >= levels.LOCK_GRANTS:
            rows.lock_requests.put(request)
    for entry in wanted:
        if rows.locks.get(entry.name) is None:  # free, but reserved for this request
            rows.locks.put(LockRow(entry.name, holder="", token=0, mode=_EXCLUSIVE, delayed_until=0))
            _keep_out_claims(rows, entry.name)
        rows.lock_waiters.put(WaiterRow(entry.name, request.sequence, request.session, deadline))
        _touch(rows, entry.name, request.session)
    rows.due(deadline)
    return AcquiredLocks(
        rows.index, position=lock_waits.position(rows, wanted, request.sequence), lock=lock, holder=holder
    )


def _is_as_held(held: LockGrantRow, wanted: WantedLock) -> bool:
    return (bool(held.shared), held.places) == (wanted.shared, wanted.places)


def _check_held(rows: Rows, session: str, more: int) -> int:
    """Return how many locks the session holds or waits for. Raises: Refused if it can't have more."""
    limit = rows.limits.held_by_one_session
    held = lock_holders.count_of_session(rows, session)
    held += rows.lock_waiters.scalar("count(*)", "WHERE session = ?", (session,))
    if held + more > limit:
        raise Refused(Busy.TOO_MANY_HELD_LOCKS, limit)
    return held


# --- releasing -------------------------------------------------------------------------------------------------------


def _give_back(rows: Rows, name: str, session: str) -> bool:
    """Release the session's lock and cancel its wait. Return whether it held or waited for the
    lock."""
    knows = _note_known(rows, name, session) or _note_stopped(rows, name, session, None)
    waited = _stop_waiting(rows, name, session)
    held = lock_holders.held(rows, name, session) if session else None
    if held is not None:
        free(rows, held, delayed_until=0)
    return knows or held is not None or waited


def _give_back_grant(rows: Rows, name: str, session: str, token: Index, queued_until: Index) -> bool:
    """Like `_give_back`, but only for the grant with this token, and a request up to this index."""
    lost = rows.lost_locks.get(session, name)
    knows = lost is not None and lost.token == token and _note_known(rows, name, session)
    knows = knows or _note_stopped(rows, name, session, token)
    waiter = lock_waits.waiting(rows, name, session)
    waited = waiter is not None and abs(waiter.sequence) <= queued_until and _stop_waiting(rows, name, session)
    held = lock_holders.held(rows, name, session) if session else None
    if held is None or held.token != token:
        return knows or waited
    free(rows, held, delayed_until=0)
    return True


def _note_known(rows: Rows, name: str, session: str) -> bool:
    """Acknowledge a forced release, which ends the lock's delay early."""
    lost = rows.lost_locks.get(session, name)
    if lost is None:
        return False
    rows.lost_locks.delete(session, name)
    lock, place = rows.locks.get(name), rows.lock_grants.get(name, lost.token)
    if lock is not None and not lock.holder and lock.delayed_until == lost.delayed_until:
        rows.locks.put(lock._replace(delayed_until=0))
    if place is not None and place.place_until:
        rows.lock_grants.put(place._replace(place_until=0))
    _touch(rows, name, session)
    rows.unsettled.add(name)
    return True


def _note_stopped(rows: Rows, name: str, session: str, token: Index | None) -> bool:
    """Accept the release by a holder whose session has ended. Only that session's lock delay remains,
    which the lock's key records. Return whether the lock's delay has become shorter."""
    if rows.feature_level < levels.REVOCATION_DELAY or rows.sessions.get(session) is not None:
        return False
    delay = rows.kv_delays.get(name + lock_claims.LOCK_KEY)
    until = delay.delayed_until if delay is not None else 0

    def is_released(grant: LockGrantRow) -> bool:
        return bool(grant.user) and grant.session == session and token in (None, grant.token)

    return shorten_delays(rows, name, until, is_released)


def shorten_delays(rows: Rows, name: str, until: int, is_selected: Callable[[LockGrantRow], bool]) -> bool:
    """Let the delays after the selected past holders end at `until`, or now if that is 0. Return whether
    any of them was longer."""
    lock = rows.locks.get(name)
    if lock is None or lock.holder:
        return False
    slots = [slot for slot in lock_holders.delayed_slots(rows, name) if slot.place_until > until and is_selected(slot)]
    for slot in slots:
        rows.lock_grants.put(slot._replace(place_until=until))
    if lock.delayed_until > until and is_selected(lock_holders.last(rows, name)):
        rows.locks.put(lock._replace(delayed_until=until))
    elif not slots:
        return False
    _touch(rows, name)
    rows.unsettled.add(name)
    return True


def release_session(rows: Rows, session: str, until: int, noticed_by: int) -> int:
    """Free all locks of a session that has ended, from `until` on. Locks that were taken with
    `AcquireLocks` also wait for `noticed_by`. Returns how many there were."""
    requests = lock_waits.requests_of(rows, session)
    for request in requests:
        _leave(rows, request)
    held = lock_holders.of_session(rows, session)
    for holder in held:
        if until and holder.user and rows.feature_level >= levels.REVOCATION_DELAY:  # for `_note_stopped`
            kv.extend_delay(rows, holder.name + lock_claims.LOCK_KEY, until)
            rows.due(until)
        free(rows, holder, max(until, noticed_by) if holder.user else until, "session ended")
    if rows.lost_locks.count:
        for lost in rows.lost_locks.select("WHERE session = ? ORDER BY name", (session,)):
            rows.lost_locks.delete(session, lost.name)
            _touch(rows, lost.name, session)
    return sum(len(wanted_by(request)) for request in requests) + len(held)


def free(rows: Rows, holder: LockGrantRow, delayed_until: int, how: LockEnd = "released", reason: str = "") -> None:
    """Release this holder's grant. The lock is available from `delayed_until`, or immediately if
    that is 0."""
    name, session = holder.name, holder.session
    lock = rows.locks.need(name)
    if holder.place_until:
        lock_holders.end(rows, holder, how, reason, delayed_until)
        if not lock_holders.are_taken(rows, name, 1):
            lock_keys.give_back(rows, name, "")
        _stop_waiting(rows, name, session)  # cancel a pending upgrade
    else:
        if how == "forced":  # a session that has ended has lost its keys already
            lock_keys.depose(rows, name)
        rows.locks.put(LockRow(name, "", 0, lock.mode, delayed_until))
        by_key = (
            rows.feature_level >= levels.ETCD_CLAIMS and lock_claims.holder_by_key(rows, name) == session
        )  # else the key would take it again
        if delayed_until and rows.key_history.count:
            lock_keys.close(rows, name, session)
        elif by_key or (lock.mode == _EXCLUSIVE and rows.feature_level >= levels.LOCK_KEYS):
            lock_keys.give_back(rows, name, session)
        lock_holders.end(rows, holder, how, reason)
    if how != "released":
        timeline.note(rows, "lock", name, how, text=reason or timeline.described(holder.user, session))
    if delayed_until:
        rows.due(delayed_until)
    _touch(rows, name, session)
    rows.unsettled.add(name)


def _stop_waiting(rows: Rows, name: str, session: str) -> bool:
    """Take the session's request for this lock out of all queues. Returns whether there was one."""
    waiter = lock_waits.waiting(rows, name, session)
    if waiter is not None:
        _leave(rows, lock_waits.request(rows, waiter))
    return waiter is not None


def _leave(rows: Rows, request: LockRequestRow) -> None:
    for wanted in wanted_by(request):
        rows.lock_waiters.delete(wanted.name, request.sequence)
        _touch(rows, wanted.name, request.session)
        rows.unsettled.add(wanted.name)
    rows.lock_requests.delete(request.sequence)


# --- the passing of time -----------------------------------------------------------------------------------------------


def note_due(rows: Rows, *, only_key_delays: bool) -> None:
    """Expire a bounded number of wait deadlines and lock delays. With `only_key_delays`, no lock is
    granted, and so no key changes."""
    if not only_key_delays:
        _expire_waits_and_delays(rows)
    kv.drop_due_delays(rows)
    rows.next_due = first_due(rows)


def _expire_waits_and_delays(rows: Rows) -> None:
    limit = rows.chunk
    for waiter in rows.lock_waiters.select(
        "WHERE deadline <= ? ORDER BY deadline, name, sequence LIMIT ?", (rows.now, limit)
    ):
        _leave(rows, lock_waits.request(rows, waiter))
    for lock in rows.locks.select(
        "WHERE delayed_until > 0 AND delayed_until <= ? ORDER BY delayed_until, name LIMIT ?", (rows.now, limit)
    ):
        rows.locks.put(lock._replace(delayed_until=0))
        _touch(rows, lock.name)
        rows.unsettled.add(lock.name)
    for name in sorted(lock_holders.free_due_slots(rows)):
        _touch(rows, name)
        rows.unsettled.add(name)


def first_due(rows: Rows) -> int:
    """Return the next deadline of any lock or key, or NEVER."""
    return min((time for time in (next_due(rows), rows.kv_delays.scalar("min(delayed_until)")) if time), default=NEVER)


def next_due(rows: Rows) -> int | None:
    """Return when the next lock delay or waiting time is over, or None."""
    delay = rows.locks.scalar("min(delayed_until)", "WHERE delayed_until > 0")
    deadline = rows.lock_waiters.scalar("min(deadline)")
    return min((time for time in (delay, deadline, lock_holders.next_due(rows)) if time), default=None)


def last_delay_end(rows: Rows) -> int:
    """Return when the last delay of a lock, slot or key is over, or 0."""
    return max(
        rows.locks.scalar("max(delayed_until)", "WHERE delayed_until > 0"),
        rows.lock_grants.scalar("max(place_until)", "WHERE place_until > 0 AND place_until < ?", (NEVER,)),
        rows.kv_delays.scalar("max(delayed_until)"),
    )


# --- granting ----------------------------------------------------------------------------------------------------------


def settle(rows: Rows) -> None:
    """Grant the locks that this command freed, and delete unused ones. Granting a multi-lock
    request shortens several queues, which may unblock more waiters."""
    while rows.unsettled:
        names = sorted(rows.unsettled)
        rows.unsettled.clear()
        for name in names:
            _settle_one(rows, name)
            _keep_out_claims(rows, name)


def settle_before_read(rows: Rows) -> None:
    """Settle the locks that a transaction has changed so far, so that its read sees their keys as
    its revision will have them."""
    if rows.feature_level >= levels.ISOLATED_KEY_COMMANDS:
        settle(rows)


def _keep_out_claims(rows: Rows, name: str) -> None:
    """Recreate the key of a held or reserved lock if it was deleted, because etcd clients check
    only keys."""
    if rows.feature_level < levels.FIFO_ETCD_CLAIMS or not rows.key_history.count:
        return
    lock = rows.locks.get(name)
    if lock is not None and not (lock.holder and lock.mode == lock_claims.BY_KEY):
        lock_keys.mark(rows, name)


def _settle_one(rows: Rows, name: str) -> None:
    _follow_key(rows, name)
    group = 1
    while True:
        lock = rows.locks.get(name)
        if lock is None or lock.holder or lock.delayed_until > rows.now:
            return
        claimed = lock_claims.since(rows, name) if lock.mode == _SHARED else NEVER
        queue = lock_waits.queue(rows, name, group)
        for waiter in queue:
            request = lock_waits.request(rows, waiter)
            if waiter.sequence > claimed or not _has_turn(rows, request, name):
                return
            for wanted in wanted_by(request):
                rows.lock_waiters.delete(wanted.name, waiter.sequence)
                _grant(rows, wanted, waiter.session, request.user)
                if wanted.name != name:
                    rows.unsettled.add(wanted.name)
            rows.lock_requests.delete(waiter.sequence)
        if not queue:
            break
        group = _GROUP
    if lock_waits.count(rows, name) or (lock.mode == _SHARED and lock_holders.are_taken(rows, name, 1)):
        return
    if (lock.mode == _SHARED or rows.key_history.count) and rows.kv.get(name + lock_claims.LOCK_KEY) is not None:
        lock_keys.give_back(rows, name, "")  # it has kept others out during a delay
        _follow_key(rows, name)
        if rows.locks.need(name).holder:
            return
    rows.locks.delete(name)
    _touch(rows, name)  # known already, unless an `acquire` that is refused found out


def _has_turn(rows: Rows, request: LockRequestRow, first_in: str) -> bool:
    """Return whether the request is first in all its queues, with all its locks free."""
    for wanted in wanted_by(request):
        if wanted.name != first_in:
            _follow_key(rows, wanted.name)
            first = lock_waits.first(rows, wanted.name)
            if (
                first is None
                or first.sequence != request.sequence
                or request.sequence > lock_claims.since(rows, wanted.name)
            ):
                return False
        if not lock_waits.is_free(rows, wanted, request.session):
            return False
    return True


def _grant(rows: Rows, wanted: WantedLock, session: str, user: str) -> Index:
    name = wanted.name
    before = rows.locks.get(name)
    token = lock_holders.grant(rows, wanted, session, user)
    if wanted.shared or wanted.places:
        _show_shared(rows, name)
    else:
        if before is not None and before.mode == _SHARED:
            lock_holders.drop_share(rows, name, session)
        rows.locks.put(LockRow(name, session, token, _EXCLUSIVE, 0))
        if rows.feature_level >= levels.LOCK_KEYS:
            lock_keys.take(rows, name, session)
    _touch(rows, name, session)
    return token


def _show_shared(rows: Rows, name: str) -> None:
    """Mark the lock as shared. Its key only keeps Consul's clients out."""
    rows.locks.put(LockRow(name, holder="", token=0, mode=_SHARED, delayed_until=0))
    lock_keys.mark(rows, name)


def _follow_key(rows: Rows, name: str) -> None:
    """Sync the lock with its key: revoke it from a session that lost the key or claim, and grant it
    to the session that has the key or the oldest claim."""
    if rows.feature_level < levels.LOCK_KEYS:
        return
    lock = rows.locks.get(name)
    if lock is not None and lock.holder:
        if lock.mode != lock_claims.BY_KEY or lock.holder == lock_claims.holder_by_key(rows, name):
            return
        free(rows, lock_holders.exclusive_holder(rows, lock), delayed_until=0)
        lock = rows.locks.get(name)
    if not lock_keys.has_contender(rows, name) or (lock is not None and _is_kept_free(rows, lock)):
        return
    first = lock_waits.first(rows, name) if lock is not None else None
    if session := lock_keys.next_holder(rows, name, first.sequence if first is not None else NEVER):
        token = lock_holders.grant(rows, WantedLock(name), session, "")
        rows.locks.put(LockRow(name, session, token, lock_claims.BY_KEY, 0))
        _touch(rows, name, session)


def _is_kept_free(rows: Rows, lock: LockRow) -> bool:
    """Return whether the lock must stay ungranted even though a session has its key. That happens
    if the key that excluded the session was deleted."""
    return rows.feature_level >= levels.LOCK_GRANTS and (
        lock.delayed_until > rows.now or lock_holders.are_taken(rows, lock.name, 1)
    )


def _touch(rows: Rows, name: str, session: str = "") -> None:
    rows.touch("lock", name)
    rows.touch("locks")
    if session and rows.feature_level >= levels.LOCK_GRANTS:
        rows.touch("session-locks", session)
