"""Keys that a session holds through Consul's API are listed like locks, and an operator can free them."""

import pytest

from coordd.access.authorizer import ALLOW_ALL, Authorizer
from coordd.messages import command as c
from coordd.messages.keyspace import KvChange, Put, SetHistory, lease_session
from coordd.messages.pages import next_page
from coordd.messages.query import ListLocks, LockInfo, Locks
from coordd.state import pages
from tests.support.state.harness import StateHarness, with_rules


@pytest.fixture
def held(state: StateHarness) -> StateHarness:
    """Return a state in which the session "consul" holds the key `app/leader`, and "ours" the lock `job`."""
    state.raise_level(7)
    state.done(c.Register("n1", "10.0.0.1"))
    state.done(c.CreateSession("consul", "n1", "web-1", ttl_ms=10_000, node_checks=()))
    state.session("ours")
    state.done(c.KvPut("app/leader", b"web-1", acquire="consul"))
    state.grant(c.LockAcquire("job", "ours"))
    return state


ALL = ListLocks(keys=True)


def listed(state: StateHarness, query: ListLocks = ALL, authorizer: Authorizer = ALLOW_ALL) -> list[LockInfo]:
    return list(state.get(Locks, query, authorizer).locks)


def test_keys_of_locks_and_leases_are_not_listed(held: StateHarness) -> None:
    held.done(c.KvPut("old/.lock", b"", acquire="consul"))
    held.done(SetHistory(first_use=True))
    held.session(lease_session("7"))
    held.run(KvChange(Put("of/etcd", b"", lease_session("7"))))
    held.done(c.KvPut("free", b"", acquire="consul"))
    held.done(c.KvPut("free", b"", release="consul"))
    assert [(lock.name, lock.key) for lock in listed(held)] == [("job", False), ("old", False), ("app/leader", True)]
    assert listed(held, ListLocks("of/etcd", keys=True)) == []


def test_token_sees_the_keys_and_sessions_that_it_may_read(held: StateHarness) -> None:
    held.done(c.KvPut("secret", b"", acquire="consul"))
    (key,) = listed(held, authorizer=with_rules('{"key_prefix": {"app/": "read"}}'))
    assert (key.name, key.session_name, key.session_node) == ("app/leader", "", "")
    (key,) = listed(held, authorizer=with_rules('{"key": {"app/leader": "read"}, "session": {"n1": "read"}}'))
    assert (key.session_name, key.session_node) == ("web-1", "n1")
    assert not listed(held, ListLocks("secret", keys=True), with_rules('{"key_prefix": {"app/": "read"}}'))
    answer = held.ask(ListLocks(keys=True), with_rules('{"lock_prefix": {"": "read"}}'))
    assert answer.filtered
    assert not held.ask(ListLocks(), with_rules('{"lock_prefix": {"": "read"}}')).filtered


def test_pages_continue_from_locks_to_keys(held: StateHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pages, "MAX_LOCKS", 2)
    for name in ("zz", "b", "c"):
        held.grant(c.LockAcquire(name, "ours"))
        held.done(c.KvPut(name, b"", acquire="consul"))
    query, names, count = ListLocks(keys=True, after=""), list[str](), 0
    while True:
        page = held.get(Locks, query)
        assert len(page.locks) <= 2
        names += [lock.name for lock in page.locks]
        count += 1
        if (following := next_page(query, page)) is None:
            break
        assert isinstance(following, ListLocks)
        query = following
    assert names == ["b", "c", "job", "zz", "app/leader", "b", "c", "zz"]
    assert count == 5  # the last one is empty
    assert names == [lock.name for lock in listed(held)]


@pytest.mark.parametrize(
    "change",
    [
        c.KvPut("app/leader", b"", release="consul"),
        c.KvDelete("app/leader"),
        c.DestroySession("consul"),
        c.KvPut("app/other", b"", acquire="consul"),
    ],
    ids=lambda change: type(change).__name__,
)
def test_list_watcher_is_woken_when_a_key_changes_holder(held: StateHarness, change: c.KvPut) -> None:
    before = held.ask(ListLocks(keys=True)).index
    held.done(c.KvPut("app/leader", b"still web-1"))
    held.done(c.KvPut("other", b""))
    assert held.ask(ListLocks(keys=True)).index == before
    held.done(change)
    assert held.ask(ListLocks(keys=True)).index == held.index
    assert ("locked-keys",) in held.machine.changes


def test_forced_release_of_a_key_waits_for_the_holders_ttl(held: StateHarness) -> None:
    held.done(c.ForceLockRelease("app/leader", "it hangs", of_key=True))
    assert [lock.name for lock in listed(held)] == ["job"]
    held.failed(c.KvPut("app/leader", b"", acquire="consul"))  # the session has ended
    held.refused(c.KvPut("app/leader", b"", acquire="ours"))
    held.time += 21 * 10**9  # Consul's clients may take twice the TTL to notice.
    held.done(c.KvPut("app/leader", b"", acquire="ours"))


def test_unlocked_key_is_not_released(held: StateHarness) -> None:
    held.done(c.KvPut("plain", b""))
    for name in ("plain", "missing", "job", "job/.lock"):
        held.refused(c.ForceLockRelease(name, "why", of_key=True))
    held.refused(c.ForceLockRelease("app/leader", "why"))  # there is no lock of this name
    held.refused(c.ForceLockRelease("app/leader", "why", token=7, of_key=True))
    held.failed(c.ForceLockRelease("app/leader", "", of_key=True))


def test_list_reads_no_other_keys(held: StateHarness) -> None:
    from coordd.state.file.indexes import LOCKED_KEY

    plan = held.machine._connection.execute(
        f"EXPLAIN QUERY PLAN SELECT key FROM kv WHERE key >= ? AND {LOCKED_KEY} ORDER BY key LIMIT 9", ("",)
    ).fetchall()
    assert "kv_locked" in str(plan), plan
