"""Forced release: revokes a lock from a holder that may still believe it holds it.

The lock is not granted again until the holder acknowledges (`ReleaseLocks`) or its session's TTL
has passed, by which time a holder that can't renew has stopped. A holder that used `LockAcquire` or
the lock's key can only notice failed renewals, so its whole session is invalidated. The same
applies to the holder of a plain locked key (`views.locked_keys`).

The TTL counts from when the command was proposed. The leader renews no affected session until it is
applied (`server/requests/writes.py`).
"""

from typing import NamedTuple

from coordd.messages.command import Done
from coordd.messages.lock import ForceLockRelease
from coordd.state.events import timeline
from coordd.state.keys.kv import is_locked
from coordd.state.limits import check_name
from coordd.state.locks import holders as lock_holders
from coordd.state.locks import locks, sessions
from coordd.state.locks.claims import LOCK_KEY
from coordd.state.rows import Rows
from coordd.state.schema import LostLockRow


class NamedHolder(NamedTuple):
    session: str
    loses_session: bool


def named_holder(rows: Rows, command: ForceLockRelease) -> NamedHolder | None:
    """Return the holder of the grant that the command names, or None if that grant is gone."""
    if not command.of_key:
        grant = lock_holders.under(rows, command.name, command.token)
        return None if grant is None else NamedHolder(grant.session, loses_session=not grant.user)
    row = rows.kv.get(command.name)
    if row is None or command.token or row.session != command.if_session or not is_locked(row.key, row.session):
        return None
    return NamedHolder(row.session, loses_session=True)


def validate(command: ForceLockRelease) -> None:
    """Raises: Refused."""
    if not command.of_key:
        check_name("lock name", command.name)
    check_name("reason", command.reason, length=256)


def apply(rows: Rows, command: ForceLockRelease) -> Done:
    validate(command)
    if command.end_delay:
        return _end_delay(rows, command)
    if command.of_key:
        return _end_holder_of_key(rows, command)
    holders = [grant for grant in lock_holders.present(rows, command.name) if command.token in (0, grant.token)]
    for holder in holders:
        session = rows.sessions.need(holder.session)
        until = sessions.surely_known(rows, session)
        locks.free(rows, holder, until, "forced", command.reason)
        if holder.user:
            rows.lost_locks.put(LostLockRow(session.id, holder.name, holder.token, command.reason, until))
        else:
            sessions.end(rows, session, sessions.Ending.EARLY)
    return Done(rows.index, ok=bool(holders))


def _end_delay(rows: Rows, command: ForceLockRelease) -> Done:
    if not locks.shorten_delays(rows, command.name, 0, lambda grant: command.token in (0, grant.token)):
        return Done(rows.index, ok=False)
    rows.kv_delays.delete(command.name + LOCK_KEY)
    timeline.note(rows, "lock", command.name, "forced", text=f"its delay was ended: {command.reason}")
    return Done(rows.index)


def _end_holder_of_key(rows: Rows, command: ForceLockRelease) -> Done:
    row = rows.kv.get(command.name)
    if row is None or command.token or not is_locked(row.key, row.session):
        return Done(rows.index, ok=False)
    timeline.note(rows, "key", command.name, "forced", text=command.reason)
    sessions.end(rows, rows.sessions.need(row.session), sessions.Ending.EARLY)
    return Done(rows.index)
