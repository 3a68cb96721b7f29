"""Random lock commands, and the lock state that they lead to."""

import random

from coordd.messages import command as c
from coordd.messages.lock import WantedLock
from coordd.messages.query import ListLocks, LockInfo, Locks
from coordd.state.limits import Limits
from coordd.state.machine import Machine
from tests.support.state.harness import result_of

SESSIONS, NAMES = "stuvwx", "abc"
SLOT_LIMITS = {"a": 0, "b": 0, "c": 2}
LIMITS = Limits(held_by_one_session=6, past_holders_of_one_lock=2, lock_holders=40, portion=8)


def random_lock_command(rng: random.Random, tokens: dict[str, int]) -> c.Command:
    name, session = rng.choice(NAMES), rng.choice(SESSIONS)
    wanted = [
        WantedLock(lock, shared=not SLOT_LIMITS[lock] and rng.random() < 0.5, places=SLOT_LIMITS[lock])
        for lock in rng.sample(NAMES, rng.choice([1, 1, 1, 2, 3]))
    ]
    wait_ms = rng.choice([0, 3_000, 60_000, 60_000])
    acquire = c.AcquireLocks(session, tuple(wanted), wait_ms, refuse_circle=rng.random() < 0.3)
    release = c.ReleaseLocks(session, tuple(rng.sample(NAMES, 3)))
    return rng.choice(
        [
            *3 * [acquire],
            *2 * [release],
            c.LockAcquire(name, session, wait_ms),
            c.LockRelease(name, tokens.get(name, 1) - rng.choice([0, 0, 1])),
            c.LockCancel(name, session),
            *3 * [c.CreateSession(session, "", ttl_ms=5_000, lock_delay_ms=rng.choice([0, 3_000]), node_checks=())],
            rng.choice([c.DestroySession(session), c.ForceLockRelease(name, "why"), release, acquire]),
            c.KvPut(f"{name}/.lock", b"", acquire=session),
            c.KvPut(f"{name}/.lock", b"", release=session),
        ]
    )


def locks(machine: Machine) -> dict[str, LockInfo]:
    return {lock.name: lock for lock in result_of(machine, Locks, ListLocks()).locks}


def delayed(machine: Machine, now: int) -> set[str]:
    """Return the locks in which the lock delay of a former holder still blocks a slot."""
    cursor = machine._connection.execute("SELECT name FROM lock_grants WHERE ended > 0 AND place_until > ?", (now,))
    return {name for (name,) in cursor}
