"""Helpers that acquire, release and inspect shared locks."""

from coordd.messages.command import AcquireLocks, CommandResult, ReleaseLocks
from coordd.messages.lock import AcquiredLocks, ListSessionLocks, LockUser, SessionLocks, WantedLock
from coordd.messages.query import ListLocks, LockInfo, Locks
from tests.support.state.harness import StateHarness

WAIT = 60_000
ME, NO_USER = LockUser("host", "me", 7, "test"), LockUser()


def with_sessions(state: StateHarness, sessions: int = 6, **overrides: int) -> StateHarness:
    state.raise_level(5)
    for number in range(1, sessions + 1):
        state.session(f"s{number}", **{"lock_delay_ms": 0, **overrides})
    return state


def lock_request(
    session: str, *locks: str, wait: int = WAIT, user: LockUser = NO_USER, refuse: bool = False
) -> AcquireLocks:
    """Build a request. `l` is exclusive, `l+` shared, and `l/3` one of three slots."""
    wanted = []
    for lock in locks:
        name, _, limit = lock.partition("/")
        wanted.append(WantedLock(name.removesuffix("+"), name.endswith("+"), int(limit or 0)))
    return AcquireLocks(session, tuple(wanted), wait, user, refuse)


def acquire(state: StateHarness, session: str, *locks: str, wait: int = WAIT) -> AcquiredLocks:
    result = state.run(lock_request(session, *locks, wait=wait))
    assert isinstance(result, AcquiredLocks), result
    return result


def lock_info(state: StateHarness, name: str = "l") -> LockInfo | None:
    value = state.get(Locks, ListLocks(name))
    return value.locks[0] if value.locks else None


def holders(state: StateHarness, name: str = "l") -> dict[str, int]:
    lock = lock_info(state, name)
    return {holder.session: holder.token for holder in lock.holders} if lock is not None else {}


def queued(state: StateHarness, name: str = "l") -> list[str]:
    lock = lock_info(state, name)
    return [waiter.session for waiter in lock.waiters] if lock is not None else []


def locks_of(state: StateHarness, session: str) -> SessionLocks:
    return state.get(SessionLocks, ListSessionLocks(session))


def release(state: StateHarness, session: str, *names: str) -> CommandResult:
    return state.run(ReleaseLocks(session, names or ("l",)))
