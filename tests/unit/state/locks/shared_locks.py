"""Helpers that acquire, release and inspect shared locks."""

from coordd.messages.command import AcquireLocks, CommandResult, ReleaseLocks
from coordd.messages.lock import AcquiredLocks, ListSessionLocks, LockUser, SessionLocks, WantedLock
from coordd.messages.query import ListLocks, LockInfo, Locks
from tests.unit.state.harness import StateHarness

WAIT = 60_000
ME, NOBODY = LockUser("host", "me", 7, "test"), LockUser()


def raised(state: StateHarness, sessions: int = 6, **overrides: int) -> StateHarness:
    state.raise_level(5)
    for number in range(1, sessions + 1):
        state.session(f"s{number}", **{"lock_delay_ms": 0, **overrides})
    return state


def ask(session: str, *locks: str, wait: int = WAIT, user: LockUser = NOBODY, refuse: bool = False) -> AcquireLocks:
    """Build a request. `l` is exclusive, `l+` shared, and `l/3` one of three slots."""
    wanted = []
    for lock in locks:
        name, _, places = lock.partition("/")
        wanted.append(WantedLock(name.removesuffix("+"), name.endswith("+"), int(places or 0)))
    return AcquireLocks(session, tuple(wanted), wait, user, refuse)


def take(state: StateHarness, session: str, *locks: str, wait: int = WAIT) -> AcquiredLocks:
    result = state.run(ask(session, *locks, wait=wait))
    assert isinstance(result, AcquiredLocks), result
    return result


def info(state: StateHarness, name: str = "l") -> LockInfo | None:
    value = state.get(Locks, ListLocks(name))
    return value.locks[0] if value.locks else None


def holders(state: StateHarness, name: str = "l") -> dict[str, int]:
    found = info(state, name)
    return {one.session: one.token for one in found.holders} if found is not None else {}


def queued(state: StateHarness, name: str = "l") -> list[str]:
    found = info(state, name)
    return [one.session for one in found.waiters] if found is not None else []


def of(state: StateHarness, session: str) -> SessionLocks:
    return state.get(SessionLocks, ListSessionLocks(session))


def release(state: StateHarness, session: str, *names: str) -> CommandResult:
    return state.run(ReleaseLocks(session, names or ("l",)))
