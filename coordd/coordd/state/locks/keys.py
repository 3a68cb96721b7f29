"""The key `NAME/.lock`, by which clients of Consul and etcd see the lock NAME, and take it.

From level 2 on the key and the lock are one: the key is refused while another session has the lock
(`waits.may_take_key`), and the lock follows the key (`claims.note_change`).

etcd's clients look at nothing but older keys below NAME (`locks/claims.py`). So while the lock is
shared, delayed or reserved, its key stays there without a session, and looks older than theirs.
"""

from coordd.messages.keyspace import LEASE
from coordd.state.datacenters.read_only import is_copy
from coordd.state.keys import kv, mvcc
from coordd.state.keys.schema import KvRow
from coordd.state.locks import claims as lock_claims
from coordd.state.locks.claims import LOCK_FLAGS, LOCK_KEY
from coordd.state.rows import Rows
from coordd.state.topics import KV
from coordd.types import Index


def is_semaphore(rows: Rows, name: str) -> bool:
    """Return whether Consul's clients use the lock's key for a semaphore."""
    row = rows.kv.get(name + LOCK_KEY)
    return row is not None and kv.unsigned(row.flags) == kv.SEMAPHORE_FLAGS


def next_holder(rows: Rows, name: str, before: Index) -> str:
    """Return the session that a free lock goes to, or "". That is the one that has taken its key,
    or the one with the oldest claim, unless that is newer than `before`. What earlier holders have
    left of the key is deleted then, because etcd's clients wait for that. Below level 6 claims go
    first, and wait for any key."""
    if rows.feature_level < 6:
        return lock_claims.holder_by_key(rows, name)
    row = rows.kv.get(name + LOCK_KEY)
    if row is not None and row.session:
        return row.session
    claim = lock_claims.waiting(rows, name)
    if claim is None or claim.create_index > before:
        return ""
    if row is not None and row.create_index <= claim.create_index and not is_copy(rows, row.key):
        kv.remove(rows, row.key)
    return claim.session


def take(rows: Rows, name: str, session: str) -> None:
    """Show a lock that was granted to Consul's clients, by its key. From level 5 on the key loses
    the last holder's value, which observers of an election would take for the new leader's."""
    key = name + LOCK_KEY
    if len(key.encode()) > kv.longest_key(rows) or is_copy(rows, key):
        return
    old = rows.kv.get(key)
    if rows.key_history.count:
        mvcc.note(rows, key, old)
    claim = lock_claims.first(rows, name) if rows.feature_level >= 6 or not session else None
    created = claim.create_index - 1 if claim is not None else rows.index
    if old is None:
        rows.topics.delete(KV, key)
        old = KvRow(key, LOCK_FLAGS, created, 0, 0, 0, "", b"")
    elif old.create_index > created:
        old = old._replace(flags=LOCK_FLAGS, create_index=created)
    value = old.value if rows.feature_level < 5 else b""
    rows.kv.put(
        old._replace(
            modify_index=rows.index,
            lock_index=old.lock_index + 1,
            version=old.version + 1,
            session=session,
            value=value,
        )
    )
    rows.changes.add((KV, key))


def mark(rows: Rows, name: str) -> None:
    """Show by the lock's key that it is in use, although no session has it alone."""
    row = rows.kv.get(name + LOCK_KEY)
    if row is None or (
        rows.feature_level >= 6 and row.flags != LOCK_FLAGS and lock_claims.since(rows, name) < row.create_index
    ):
        take(rows, name, "")


def keep_closed(rows: Rows) -> None:
    """Make the keys anew that keep etcd's clients out of delayed locks, after a restore."""
    if rows.key_history.count:
        delayed = rows.locks.column("name", "WHERE delayed_until > ?", (rows.now,))
        places = rows.lock_grants.column("name", "WHERE place_until > ?", (rows.now,))
        for name in sorted({str(one) for one in (*delayed, *places)}):
            mark(rows, name)


def close(rows: Rows, name: str, session: str) -> None:
    """Take the session off the lock's key, and keep the key. If it were deleted and made again,
    those of etcd's clients who wait would get in."""
    _withdraw_claim(rows, name, session)
    row = rows.kv.get(name + LOCK_KEY)
    if row is None:
        mark(rows, name)
    elif row.session == session:
        kv.clear_session(rows, row)


def _withdraw_claim(rows: Rows, name: str, session: str) -> None:
    claim = lock_claims.first(rows, name) if session.startswith(LEASE) else None
    if claim is not None and claim.session == session:
        kv.remove(rows, claim.key)


def give_back(rows: Rows, name: str, session: str) -> None:
    """Delete the lock's key, because this session has lost the lock. The key stays if it has a
    value, or another session, as was possible before level 2."""
    _withdraw_claim(rows, name, session)
    row = rows.kv.get(name + LOCK_KEY)
    if row is None or row.session not in ("", session) or is_copy(rows, row.key):
        return
    if not row.value and row.flags == LOCK_FLAGS:
        kv.remove(rows, row.key)
    elif row.session:
        kv.clear_session(rows, row)
