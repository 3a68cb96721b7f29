"""A session that ends before its holder's own deadline does not give a lock a second holder."""

from collections.abc import Callable

import pytest

from coordd.access.authorizer import DENY_ALL
from coordd.messages import command as c
from coordd.messages import levels
from coordd.messages.keyspace import KvChange, Put, SetHistory, lease_session
from coordd.messages.lock import ListSessionLocks, SessionLocks
from coordd.messages.query import ListLocks, Locks
from coordd.state.limits import Limits
from tests.support.state.harness import SECOND, StateHarness
from tests.unit.state.locks.shared_locks import acquire, holders, lock_info, release

TTL_S = 10
KINDS = pytest.mark.parametrize("kind", ["l", "l+", "l/1"])
LEASE = lease_session("a1")
_CHECK = c.CheckDefinition("disk", "disk", status="passing")

ENDINGS: dict[str, Callable[[StateHarness], c.Command]] = {
    "destroy": lambda state: c.DestroySession("holder"),
    "transaction": lambda state: c.Transaction((c.Step(change=c.DestroySession("holder")),)),
    "node-deregistered": lambda state: c.Deregister("n1"),
    "node-failed": lambda state: c.SetNodeStatus(state.term, (c.NodeStatus("n1", "critical"),)),
    "check-removed": lambda state: c.Deregister("n1", check_id="disk"),
    "check-failed": lambda state: c.Register("n1", "10.0.0.1", checks=(c.CheckDefinition("disk", "disk"),)),
}


def contended(kind: str = "l", *, level: int = levels.SUPPORTED, lock_delay_s: int = 0) -> StateHarness:
    """Return a state in which `holder` has the lock `l`, and `waiter` waits for it."""
    state = StateHarness(level=level)
    state.session("holder", lock_delay_ms=lock_delay_s * 1000)
    contend(state, kind)
    return state


def contend(state: StateHarness, kind: str = "l", holder: str = "holder") -> None:
    state.session("waiter", lock_delay_ms=0)
    assert acquire(state, holder, kind).token
    assert acquire(state, "waiter", kind.removesuffix("+")).position == 1


def assert_handed_on_after(state: StateHarness, seconds: int) -> None:
    if seconds:
        state.tick(seconds - 0.5)
        assert holders(state) == {}
        state.refused(c.KvPut("l/.lock", b"", acquire="waiter"))
        state.tick(0.5)
    assert list(holders(state)) == ["waiter"]


@KINDS
@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize(("level", "delay_s"), [(levels.SUPPORTED, 2 * TTL_S), (levels.REVOCATION_DELAY - 1, 0)])
def test_lock_waits_for_the_holder_however_its_session_ends(kind: str, ending: str, level: int, delay_s: int) -> None:
    state = StateHarness(level=level)
    state.node()
    state.done(c.Register("n1", "10.0.0.1", checks=(_CHECK,)))
    state.session("holder", node="n1", node_checks=("serfHealth", "disk"), lock_delay_ms=0)
    contend(state, kind)
    state.run(ENDINGS[ending](state))
    assert not state.machine.has_session("holder")
    assert_handed_on_after(state, delay_s)


@KINDS
@pytest.mark.parametrize(("lock_delay_s", "delay_s"), [(0, TTL_S), (3, TTL_S), (30, 30)])
def test_lock_waits_for_the_ttl_or_a_longer_lock_delay(kind: str, lock_delay_s: int, delay_s: int) -> None:
    state = contended(kind, lock_delay_s=lock_delay_s)
    state.done(c.DestroySession("holder"))
    lock = lock_info(state)
    assert lock is not None
    assert lock.delay_end == state.time + delay_s * SECOND
    assert_handed_on_after(state, delay_s)


def test_revoked_lease_delays_its_lock() -> None:
    state = StateHarness(level=levels.SUPPORTED)
    state.done(SetHistory())
    contend(state, holder=state.session(LEASE, behavior="delete", lock_delay_ms=0))
    state.done(c.DestroySession(LEASE))
    assert_handed_on_after(state, TTL_S)


def test_upgrade_waits_for_a_reader_whose_session_was_destroyed() -> None:
    state = StateHarness(level=levels.SUPPORTED)
    for session in ("holder", "waiter"):
        acquire(state, state.session(session, lock_delay_ms=0), "l+")
    state.done(c.DestroySession("holder"))
    assert acquire(state, "waiter", "l").position == 1
    state.tick(TTL_S)
    assert acquire(state, "waiter", "l").token


def test_deleted_lock_key_hands_nothing_on() -> None:
    state = contended()
    state.done(SetHistory())
    state.done(c.KvDelete("l/.lock"))
    assert list(holders(state)) == ["holder"]
    state.done(c.DestroySession("holder"))
    state.done(c.KvDelete("l/.lock"))
    state.run(KvChange(Put("l/a1", b"", state.session(LEASE, behavior="delete", lock_delay_ms=0))))
    assert_handed_on_after(state, TTL_S)


def test_deferred_session_delays_its_lock() -> None:
    state = StateHarness(limits=Limits(portion=1), level=levels.SUPPORTED)
    state.node()
    for session in ("a", "holder"):
        state.session(session, node="n1", lock_delay_ms=0)
    contend(state)
    state.done(c.Deregister("n1"))
    assert state.machine.has_ending_sessions
    state.tick()
    assert_handed_on_after(state, 2 * TTL_S)


@KINDS
def test_expiry_and_release_stay_immediate(kind: str) -> None:
    expired, released = contended(kind), contended(kind)
    (alive,) = expired.machine.sessions_alive(["holder"])
    expired.done(c.ExpireSessions(expired.term, (("holder", alive.create_index),)))
    assert_handed_on_after(expired, 0)
    release(released, "holder")
    released.done(c.DestroySession("holder"))
    assert_handed_on_after(released, 0)


def test_locks_of_consul_and_etcd_clients_are_not_delayed() -> None:
    state = contended()
    state.done(SetHistory())
    state.session(LEASE, behavior="delete", lock_delay_ms=0)
    state.run(KvChange(Put("etcd/a1", b"", LEASE)))
    for key in ("consul/.lock", "service/leader"):
        state.done(c.KvPut(key, b"", acquire="holder"))
    for session in ("holder", LEASE):
        state.done(c.DestroySession(session))
    for key in ("consul/.lock", "service/leader", "etcd/.lock"):
        state.done(c.KvPut(key, b"", acquire="waiter"))


@KINDS
@pytest.mark.parametrize("lock_delay_s", [0, 3])
def test_release_by_the_former_holder_leaves_only_its_lock_delay(kind: str, lock_delay_s: int) -> None:
    state = contended(kind, lock_delay_s=lock_delay_s)
    token = holders(state)["holder"]
    state.done(c.DestroySession("holder"))
    state.refused(c.ReleaseLocks("unknown", ("l",)))
    state.refused(c.ReleaseLocks("holder", ("other",)))
    state.refused(c.ReleaseLocks("holder", ("l",), (token - 1,)))
    state.done(c.ReleaseLocks("holder", ("l",), (token,) if lock_delay_s else ()))
    assert_handed_on_after(state, lock_delay_s)


@KINDS
def test_late_release_spares_the_delay_of_a_later_holder(kind: str) -> None:
    state = contended(kind)
    state.done(c.DestroySession("holder"))
    state.tick(TTL_S)
    state.done(c.DestroySession("waiter"))
    state.refused(c.ReleaseLocks("holder", ("l",)))


def test_new_session_with_the_same_id_cannot_end_the_delay() -> None:
    state = contended()
    state.done(c.DestroySession("holder"))
    state.refused(c.ReleaseLocks(state.session("holder"), ("l",)))


@KINDS
@pytest.mark.parametrize("ending", [c.DestroySession("holder"), c.ForceLockRelease("l", "it hangs")])
def test_operator_ends_a_delay_only_on_request(kind: str, ending: c.Command) -> None:
    state = contended(kind, lock_delay_s=3)
    token = holders(state)["holder"]
    state.done(ending)
    state.refused(c.ForceLockRelease("l", "again"))
    state.refused(c.ForceLockRelease("l", "dead", token + 1, end_delay=True))
    state.done(c.ForceLockRelease("l", "dead", end_delay=True))
    assert list(holders(state)) == ["waiter"]
    state.refused(c.ForceLockRelease("l", "dead", end_delay=True))
    release(state, "waiter")
    assert state.get(Locks, ListLocks()).locks == ()
    state.done(c.KvPut("l/.lock", b"", acquire="waiter"))


@pytest.mark.parametrize(
    ("command", "is_safe"),
    [
        (c.KvPut("plain", b""), True),
        (c.KvPut("service/leader", b"", acquire="holder"), False),
        (c.KvPut("consul/.lock", b"", acquire="holder"), False),
        (c.LockAcquire("old", "holder"), False),
    ],
)
def test_session_is_safe_to_destroy_unless_it_holds_something_without_a_delay(
    command: c.Command, is_safe: bool
) -> None:
    state, query = contended(), ListSessionLocks("holder", check_destroy=True)
    state.run(command)
    assert state.get(SessionLocks, query).is_safe_to_destroy == is_safe
    assert not state.get(SessionLocks, query, DENY_ALL).is_safe_to_destroy


def test_no_session_is_safe_to_destroy_below_the_level() -> None:
    state = contended(level=levels.REVOCATION_DELAY - 1)
    assert not state.get(SessionLocks, ListSessionLocks("holder", check_destroy=True)).is_safe_to_destroy
