"""Claims: the keys with which etcd clients request a lock or campaign in an election.

To acquire the lock `jobs`, an etcd client puts the key `jobs/694d8a` with its lease 694d8a. The
client with the oldest key under `jobs/` holds the lock. coordd and Consul clients exclude etcd
clients with an older key, `jobs/.lock` (`locks/keys.py`).
"""

from coordd.messages import levels
from coordd.messages.keyspace import LEASE, lease_session
from coordd.state.keys.schema import KvRow
from coordd.state.rows import NEVER, Rows
from coordd.state.topics import prefix_range
from coordd.types import Index

LOCK_KEY = "/.lock"
"""The suffix that Consul clients append to a lock's name to form its key."""
LOCK_FLAGS = 0x2DDCCBC058A50C18
"""The flags with which Consul's clients mark the key `NAME/.lock`."""
SEMAPHORE_FLAGS = 0xE0F69A2BAA414DE0
"""How Consul's clients mark the keys of semaphores."""
BY_KEY = "key"
"""Mode of a lock that was taken by its key or by a claim."""
_IS_CLAIM = (
    f"session <> '' AND session LIKE '{LEASE}%'"
    f" AND substr(key, ?) = ltrim(replace(substr(session, {len(LEASE) + 1}), '-', ''), '0')"
)
"""The pattern is a literal: SQLite compiles a statement again each time that a pattern is bound."""


def is_claim(key: str, session: str) -> bool:
    name, _, number = key.rpartition("/")
    return bool(name and number) and session.endswith(number[-4:]) and session == lease_session(number)


def first(rows: Rows, name: str) -> KvRow | None:
    """Return the oldest claim, or None. Without a watch history there are no claims."""
    if rows.feature_level < levels.ETCD_CLAIMS or not rows.key_history.count:
        return None
    where, bounds = prefix_range("key", f"{name}/")
    claims = rows.kv.select(
        f"WHERE {where} AND {_IS_CLAIM} ORDER BY create_index, key LIMIT 1", (*bounds, len(name) + 2)
    )
    return claims[0] if claims else None


def waiting(rows: Rows, name: str) -> KvRow | None:
    """Return the oldest claim that others must wait for, from level 6 on. A claim is never granted
    if an older key `NAME/.lock` holds user data or a semaphore."""
    claim = first(rows, name) if rows.feature_level >= levels.FIFO_ETCD_CLAIMS else None
    key = rows.kv.get(name + LOCK_KEY) if claim is not None else None
    if claim is None or key is None or key.session or key.create_index > claim.create_index:
        return claim
    return claim if key.flags == LOCK_FLAGS or not key.value else None


def since(rows: Rows, name: str) -> Index:
    """Return the create index of the oldest waiting claim, or NEVER."""
    claim = waiting(rows, name)
    return claim.create_index if claim is not None else NEVER


def close_free_locks(rows: Rows) -> None:
    """Create the key of every delayed or reserved lock, and from level 16 on the deleted key of a held
    lock, because claims are about to take effect."""
    lacks_key = (
        "SELECT name FROM locks WHERE (holder = '' OR (? AND mode <> ?))"
        " AND NOT EXISTS (SELECT 1 FROM kv WHERE key = name || ? AND flags = ?)"
    )
    with_held = rows.feature_level >= levels.RECREATED_LOCK_KEYS
    rows.unsettled.update(name for (name,) in rows.look(lacks_key, (with_held, BY_KEY, LOCK_KEY, LOCK_FLAGS)))


def note_change(rows: Rows, key: str, session: str) -> None:
    """Schedule a lock for re-evaluation, because this session acquired or released its key or a
    claim."""
    if key.endswith(LOCK_KEY) and rows.feature_level >= levels.LOCK_KEYS:
        rows.unsettled.add(key.removesuffix(LOCK_KEY))
    elif session and rows.feature_level >= levels.ETCD_CLAIMS and is_claim(key, session):
        name = key.rpartition("/")[0]
        lock = rows.locks.get(name)
        # A claim to a lock that another session holds changes nothing, and there may be thousands of them.
        if lock is None or lock.holder in ("", session):
            rows.unsettled.add(name)


def holder_by_key(rows: Rows, name: str) -> str:
    """Return the session that has the lock's key or an older claim, or ""."""
    row = rows.kv.get(name + LOCK_KEY)
    if row is not None and row.session:
        return row.session
    claim = first(rows, name)
    return claim.session if claim is not None and (row is None or claim.create_index < row.create_index) else ""
