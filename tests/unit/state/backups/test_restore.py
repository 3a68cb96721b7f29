"""Restore of an archive into a cluster whose state has changed since."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from coordd.access.authorizer import ALLOW_ALL
from coordd.messages import command as c
from coordd.messages import query as q
from coordd.messages.acl import AclRemovePolicy
from coordd.messages.archive import ArchiveInfo, BeginRestore, ClearRestore, FinishRestore, RestoreRows
from coordd.messages.datacenter import JoinDatacenter, Offer, ServerElsewhere
from coordd.messages.prepared_query import PreparedQuery, PutPreparedQuery
from coordd.state.backups.export import Export
from coordd.state.backups.restore import Leftovers, offline_id
from coordd.state.machine import Machine
from coordd.state.schema import ARCHIVED
from tests.support.state.exported import archive, clear, path_of, restore, rows
from tests.support.state.harness import SECOND, SEMAPHORE_FLAGS, StateHarness, hashed

pytestmark = pytest.mark.slow


INFO = ArchiveInfo(1, 1, 0, 1, False)


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[StateHarness]:
    """Yield a state in a file, which an export needs."""
    state = StateHarness(str(tmp_path / "state.db"))
    yield state
    assert state.machine.verify()
    state.close()


def values(state: StateHarness) -> dict[str, bytes]:
    return {pair.key: pair.value for pair in state.get(q.KvPairs, q.KvList("")).pairs}


def locks(state: StateHarness) -> tuple[q.LockInfo, ...]:
    return state.get(q.Locks, q.ListLocks()).locks


def fill(state: StateHarness) -> None:
    service = c.ServiceDefinition("web1", "web", ("v1",), port=80)
    state.done(
        c.Register("n", "10.0.0.1", services=(service,), checks=(c.CheckDefinition("c", "c", "passing", "web1"),))
    )
    state.done(c.KvPut("a", b"1", flags=(1 << 64) - 1))
    state.done(c.KvPut("b", b"2"))


@pytest.mark.parametrize(("restore_id", "time"), [(offline_id(7), 7), ("7", None), ("offline-x", None)])
def test_offline_restore_and_its_nodes_are_recognized(disk: StateHarness, restore_id: str, time: int | None) -> None:
    fill(disk)
    assert (disk.machine.offline_restore_time(), disk.machine.is_restored_without_owner("n")) == (None, False)
    assert disk.machine.restored_at == 0
    restore(disk, *archive(disk), restore_id)
    assert 0 < disk.machine.restored_at <= disk.machine.applied
    disk.done(c.Register("later", "10.0.0.2"))
    assert disk.machine.offline_restore_time() == time
    assert list(filter(disk.machine.is_restored_without_owner, ("N", "later", "unknown"))) == ["N"]


def test_every_table_is_archived_or_has_a_reason_not_to_be(state: StateHarness) -> None:
    """A new table must be added to `ARCHIVED` or to one of these sets."""
    log_bound = {
        "meta",
        "clients",
        "topics",
        "restores",
        "key_events",
        "key_history",
        "key_retention",
        "deleted_ranges",
    }
    transient = {"kv_delays", "locks", "lock_waiters", "events", "coordinates", "node_runs", "ending_sessions"}
    transient |= {"lock_grants", "lock_requests", "lost_locks", "held_keys", "former_secrets"}
    transient |= {"intents", "commits", "commit_pauses"}  # a backup pauses commits and waits for them
    cluster_bound = {
        "admission",
        "server_statuses",
        "last_backup",
        "datacenters",
        "invitations",
        "copies",
        "copy_doubts",
        "kept_aside",
    }
    cluster_bound |= {"groups", "homes", "offers", "datacenter_tokens"}
    cluster_bound |= {"clock", "timeline", "timeline_authors", "access_events"}  # The timeline belongs to this cluster.
    tables = {name for name in state.machine.row_counts if not name.startswith("restored_")}
    assert tables == ARCHIVED | log_bound | transient | cluster_bound


def test_restore_reproduces_the_saved_state(disk: StateHarness) -> None:
    fill(disk)
    saved = archive(disk)
    before = disk.content()
    disk.done(c.KvPut("a", b"other"))
    disk.done(c.KvPut("c", b"later"))
    disk.done(c.Register("later", "10.0.0.2"))
    restore(disk, *saved)
    assert values(disk) == {"a": b"1", "b": b"2"}
    after = disk.content()
    for name in ARCHIVED:
        assert len(after[name]) == len(before[name]), name
        assert after[f"restored_{name}"] == []
    (pair,) = disk.value(q.KvGet("a")).pairs
    assert pair.flags == (1 << 64) - 1


def test_session_ttl_string_is_restored(disk: StateHarness) -> None:
    disk.raise_level(3)
    disk.session("s1", ttl="10.0s")
    saved = archive(disk)
    disk.done(c.DestroySession("s1"))
    restore(disk, *saved)
    (session,) = disk.value(q.ListSessions()).sessions
    assert session.ttl == "10.0s"


def test_rule_93_later_table_is_not_restored_below_its_level(state: StateHarness) -> None:
    """An older server lacks the table and refuses such rows, so all servers must refuse them."""
    data = rows(session_details=[("s1", "1m")])
    state.raise_level(2)
    state.done(BeginRestore("r", INFO))
    assert state.failed(RestoreRows("r", 0, data)) == "a backup can't contain the table 'session_details'"
    state.raise_level(3)
    state.done(RestoreRows("r", 0, data))
    assert "session_details in the backup refers to a missing row of sessions" in state.failed(FinishRestore("r", 1))


def test_export_is_a_consistent_snapshot(disk: StateHarness) -> None:
    for number in range(3_000):
        disk.done(c.KvPut(f"k{number}", b"old"))
    export = Export(Path(path_of(disk)))
    chunks = [export.next()]
    disk.done(c.KvPut("k2999", b"new"))
    chunks += iter(export.next, b"")
    export.close()
    assert len(chunks) > 1
    restore(disk, export.info, chunks)
    assert set(values(disk).values()) == {b"old"}


def test_old_rows_are_deleted_in_batches(state: StateHarness) -> None:
    for number in range(1_001):
        state.done(c.KvPut(f"k{number}", b""))
    state.restore_tables()
    assert values(state) == {}
    assert state.machine.row_counts["restored_kv"] == 1_001
    assert clear(state) == 3


def test_clearing_another_restore_keeps_the_current_one(disk: StateHarness) -> None:
    fill(disk)
    info, chunks = archive(disk)
    disk.done(BeginRestore("new", info))
    disk.done(RestoreRows("new", 0, chunks[0]))
    for only in ("", "old"):
        assert disk.run(ClearRestore(only)) == c.Done(disk.index, ok=False)
    disk.done(FinishRestore("new", 1))
    while disk.run(ClearRestore("")) != c.Done(disk.index, ok=False):
        pass
    assert disk.machine.restore_leftovers() is None


def test_staged_rows_are_reported_with_their_restore(state: StateHarness) -> None:
    state.done(c.KvPut("old", b""))
    state.done(BeginRestore("r", INFO))
    assert state.machine.restore_leftovers() is None
    state.done(RestoreRows("r", 0, rows(kv=[KEY])))
    assert state.machine.restore_leftovers() == Leftovers("r", 1)
    state.done(FinishRestore("r", 1))
    assert state.machine.restore_leftovers() == Leftovers("", 0), "the old rows"
    clear(state)
    assert state.machine.restore_leftovers() is None


def test_indexes_never_decrease(disk: StateHarness) -> None:
    """The index must not decrease even for a key that was written while the archive was uploaded."""
    fill(disk)
    info, chunks = archive(disk)
    disk.done(BeginRestore("r", info))
    for number, data in enumerate(chunks):
        disk.done(RestoreRows("r", number, data))
    disk.done(c.KvPut("a", b"meanwhile"))
    seen = {query: disk.ask(query).index for query in (q.KvGet("a"), q.KvGet("gone"), q.KvList(""), q.ListNodes())}
    disk.done(FinishRestore("r", len(chunks)))
    assert ("acl",) in disk.machine.changes  # This topic wakes every watcher.
    for query, index in seen.items():
        assert disk.ask(query).index > index
    disk.done(c.KvPut("a", b"next"))
    assert disk.ask(q.KvGet("a")).index == disk.index


def test_lock_holder_loses_the_lock_with_its_delay(disk: StateHarness) -> None:
    fill(disk)
    saved = archive(disk)
    holder, other = disk.session("holder", lock_delay_ms=5_000), "other"
    disk.done(c.KvPut("lock", b"", acquire=holder))
    disk.run(c.LockAcquire("native", holder))
    restore(disk, *saved)
    assert disk.value(q.ListSessions()).sessions == ()
    disk.session(other)
    assert disk.run(c.KvPut("lock", b"", acquire=other)) == c.Done(disk.index, ok=False)
    assert disk.run(c.LockAcquire("native", other)).token == 0


def test_holders_are_expired_in_batches_first(state: StateHarness) -> None:
    """No lock may pass to a waiter whose session expires in a later batch."""
    state.raise_level(2)
    for number in range(250):
        session = state.session(f"s{number}", lock_delay_ms=0)
        state.run(c.LockAcquire(f"lock{number % 240}", session, wait_ms=60_000))
    state.session("idle")
    state.done(BeginRestore("r", INFO))
    finish = FinishRestore("r", 0)
    ends = state.machine.preceding(finish, state.term)
    assert [len(command.sessions) for command in ends] == [100, 100, 50]
    for command in ends:
        state.done(command)
        assert {row.holder for row in locks(state)}.isdisjoint(f"s{number}" for number in range(240, 250))
    assert state.machine.preceding(finish, state.term) == []
    assert locks(state) == ()
    assert [session.id for session in state.machine.sessions_alive()] == ["idle"]


def test_no_session_expires_for_a_restore_that_will_fail(state: StateHarness) -> None:
    state.run(c.LockAcquire("lock", state.session("holder")))
    orphan = ("n", "s", "s", "[]", "", 0, "{}", "{}", 1, 1, 0, 1, 1)
    twins = [(name, "ff", "", "[]", 0, 1, 1) for name in ("one", "two")]
    with_acl = msgspec.structs.replace(INFO, access_control=True)
    for info, data, fits in (
        (INFO, rows(services=[orphan]), False),
        (INFO, rows(tokens=twins), True),
        (with_acl, rows(tokens=twins), False),
        (with_acl, rows(policy_details=[("gone", "id", "", "[]", 1)]), False),
        (INFO, rows(policy_details=[("gone", "id", "", "[]", 1)]), True),
    ):
        state.done(BeginRestore("r", info))
        assert not state.machine.preceding(FinishRestore("r", 1), state.term), "a chunk is missing"
        state.done(RestoreRows("r", 0, data))
        assert bool(state.machine.preceding(FinishRestore("r", 1), state.term)) is fits
        clear(state)


def test_sessions_and_their_keys_are_restored_at_level_1(disk: StateHarness) -> None:
    session = disk.session("s")
    disk.done(c.KvPut("lock", b"", acquire=session))
    saved = archive(disk)
    disk.done(c.KvPut("lock", b"", release=session))
    _, changes = restore(disk, *saved)
    assert disk.value(q.KvGet("lock")).pairs[0].session == session
    assert ("session", session) in changes
    assert disk.machine.sessions_alive()[0].create_index < disk.index


def test_no_session_survives_a_restore(disk: StateHarness) -> None:
    """A client could renew an archived session, and believe that it holds a lock that others can acquire."""
    disk.raise_level(4)
    holder, deleting = disk.session("holder", ttl="10s"), disk.session("deleting", behavior="delete")
    disk.run(c.LockAcquire("lock", holder))
    disk.done(c.KvPut("held", b"1", acquire=holder))
    disk.done(c.KvPut("gone", b"1", acquire=deleting))
    disk.done(PutPreparedQuery("q1", PreparedQuery("web", "bound", session=holder)))
    disk.done(PutPreparedQuery("q2", PreparedQuery("web", "free")))
    saved = archive(disk)
    _, changes = restore(disk, *saved)
    content = disk.content()
    assert not any(content[name] for name in ("sessions", "session_details", "session_owners"))
    assert [row[0] for row in content["prepared_queries"]] == ["q2"]
    assert {pair.key: pair.session for pair in disk.value(q.KvList("")).pairs} == {"held": "", "lock/.lock": ""}
    assert {("session", holder), ("session", deleting)} <= changes
    assert "is not held" in disk.failed(c.KvPut("a", b"", fence=c.Fence("lock", 6)), "conflict")


@pytest.mark.parametrize(
    ("options", "seconds"),
    [
        ({"ttl_ms": 10_000, "lock_delay_ms": 0}, 10),
        ({"ttl_ms": 10_000, "lock_delay_ms": 30_000}, 30),
        ({"node": "n", "ttl_ms": 10_000, "lock_delay_ms": 0}, 20),
        ({"node": "n", "ttl_ms": 0, "lock_delay_ms": 0}, 15),
    ],
)
@pytest.mark.parametrize("ends_before", [True, False])
def test_no_lock_is_granted_before_its_holder_can_learn_of_the_restore(
    state: StateHarness, options: dict[str, Any], seconds: int, ends_before: bool
) -> None:
    """The holder relies on its last renewal until the TTL has passed."""
    state.raise_level(4)
    state.done(c.Register("n", "10.0.0.1"))
    holder, waiter = state.session("holder", **options), state.session("waiter", lock_delay_ms=0)
    state.run(c.LockAcquire("lock", holder))
    state.run(c.LockAcquire("lock", waiter, wait_ms=60_000))
    state.done(c.KvPut("key", b"", acquire=holder))
    state.done(BeginRestore("r", INFO))
    if ends_before:
        for command in state.machine.preceding(FinishRestore("r", 0), state.term):
            state.done(command)
    state.done(FinishRestore("r", 0))
    assert state.machine.sessions_alive() == []
    other = state.session("other")
    state.time += seconds * SECOND - 1
    assert not state.grant(c.LockAcquire("lock", other)).token
    assert not state.run(c.KvPut("key", b"", acquire=other)).ok
    state.time += 1
    assert state.grant(c.LockAcquire("lock", other)).token
    state.done(c.KvPut("key", b"", acquire=other))


def test_no_semaphore_slot_is_granted_before_its_holder_can_learn_of_the_restore(state: StateHarness) -> None:
    """Consul's clients acquire a slot by check-and-set on the key NAME/.lock."""
    state.raise_level(4)
    for name, ttl_ms in (("a", 20_000), ("b", 10_000), ("c", 10_000)):
        state.session(name, ttl_ms=ttl_ms, behavior="delete")
        state.done(c.KvPut(f"job/{name}", b"", flags=SEMAPHORE_FLAGS, acquire=name))
    state.done(c.DestroySession("c"))
    state.done(c.KvPut("job/.lock", b"{}", flags=SEMAPHORE_FLAGS, cas=0))
    state.restore_tables()
    take = c.KvPut("job/.lock", b"{}", flags=SEMAPHORE_FLAGS, cas=0)
    state.time += 20 * SECOND - 1
    assert state.run(take) == c.Done(state.index, ok=False)
    state.done(c.KvPut("job/.lock", b"no semaphore", cas=0))
    state.done(c.KvDelete("job/.lock"))
    state.time += 1
    state.done(take)


def test_all_sessions_are_expired_in_batches_first(state: StateHarness) -> None:
    """From level 4, sessions that hold nothing are expired in batches too."""
    state.raise_level(4)
    for name in ("idle", "holder", "waiter"):
        state.session(name)
    state.run(c.LockAcquire("lock", "holder"))
    state.run(c.LockAcquire("lock", "waiter", wait_ms=60_000))
    state.done(BeginRestore("r", INFO))
    (command,) = state.machine.preceding(FinishRestore("r", 0), state.term)
    assert [id for id, _ in command.sessions] == ["waiter", "holder", "idle"]


def test_dropped_sessions_of_an_archive_are_not_validated(state: StateHarness) -> None:
    """A key may refer to a session that the archive lacks."""
    state.raise_level(4)
    state.session("idle")
    state.done(BeginRestore("r", INFO))
    state.done(RestoreRows("r", 0, rows(session_details=[("s1", "1m")], kv=[(*KEY[:-2], "missing", b"")])))
    assert state.machine.preceding(FinishRestore("r", 1), state.term)
    state.done(FinishRestore("r", 1))
    assert state.value(q.KvGet("a")).pairs[0].session == ""


def test_deduplication_results_survive(disk: StateHarness) -> None:
    client = disk.run(c.RegisterClient()).index
    first = disk.run(c.KvPut("a", b"1"), client, 1)
    restore(disk, *archive(disk))
    assert disk.run(c.KvPut("a", b"1"), client, 1) == first


def test_access_control_comes_only_from_an_archive_that_has_it(disk: StateHarness, state: StateHarness) -> None:
    fill(disk)
    without = archive(disk)
    disk.done(c.AclBootstrap("root", bytes(32)))
    restore(disk, *without)
    assert disk.machine.acl_enabled
    assert len(disk.content()["tokens"]) == 1
    state.done(c.KvPut("x", b""))
    restore(state, *archive(disk))
    assert state.machine.acl_enabled
    assert len(state.content()["tokens"]) == 1


@pytest.mark.parametrize("level", [6, 7])
def test_password_salt_comes_from_the_archived_cluster(disk: StateHarness, state: StateHarness, level: int) -> None:
    """Below level 7, the archive's cluster id is the salt."""
    for harness, name in ((disk, "old"), (state, "new")):
        harness.configure(name, "dc1")
    disk.raise_level(level)
    disk.done(c.AclBootstrap("root", bytes(32)))
    state.raise_level(7)
    assert salt(state) == "new"
    info, chunks = archive(disk)
    restore(state, msgspec.structs.replace(info, cluster_id="old"), chunks)
    assert salt(state) == "old"
    restore(state, INFO, [])
    assert salt(state) == "old", "without access control users stay as they are"


def salt(state: StateHarness) -> str:
    return state.get(q.TokenRules, q.ResolveToken()).salt


KEY = ("a", 0, 1, 1, 0, 1, "", b"")


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (b"\xff", "can't be decoded"),
        (rows(clients=[(1, "", 1, 1, "")]), "can't contain the table 'clients'"),
        (rows(kv=[KEY[:-1]]), "does not fit table kv"),
        (rows(kv=[(*KEY[:-1], "text")]), "does not fit table kv"),
        (rows(kv=[("a", 1 << 63, *KEY[2:])]), "out of range"),
        (rows(kv=[KEY] * 10_001), "too many rows"),
    ],
)
def test_invalid_chunks_are_refused(state: StateHarness, data: bytes, text: str) -> None:
    state.done(BeginRestore("r", INFO))
    assert text in state.failed(RestoreRows("r", 0, data))


def test_inconsistent_archive_changes_nothing(state: StateHarness) -> None:
    state.done(c.KvPut("a", b"1"))
    state.done(BeginRestore("r", msgspec.structs.replace(INFO, access_control=True)))
    orphan = ("n", "s", "s", "[]", "", 0, "{}", "{}", 1, 1, 0, 1, 1)
    state.done(RestoreRows("r", 0, rows(services=[orphan], kv=[])))
    assert "refers to a missing row of nodes" in state.failed(FinishRestore("r", 1))
    clear(state)
    twins = [(name, "ff", "", "[]", 0, 1, 1) for name in ("one", "two")]
    state.done(BeginRestore("r", msgspec.structs.replace(INFO, access_control=True)))
    state.done(RestoreRows("r", 0, rows(tokens=twins)))
    assert "violate a unique constraint" in state.failed(FinishRestore("r", 1))
    assert values(state) == {"a": b"1"}


def test_restore_commands_must_come_in_order(state: StateHarness) -> None:
    state.done(BeginRestore("r", INFO))
    assert "0 chunks of this restore, not 1" in state.failed(RestoreRows("r", 1, rows(kv=[KEY])), "conflict")
    state.done(RestoreRows("r", 0, rows(kv=[KEY])))
    assert "1 chunks" in state.failed(FinishRestore("r", 2), "conflict")
    assert "not in progress" in state.failed(FinishRestore("other", 1), "not-found")
    assert "clear them first" in state.failed(BeginRestore("other", INFO), "busy")
    assert clear(state) == 1
    assert "not in progress" in state.failed(FinishRestore("r", 1), "not-found")
    assert "upgrade the cluster first" in state.failed(
        BeginRestore("r", msgspec.structs.replace(INFO, feature_level=2)), "conflict"
    )
    state.raise_level(2)
    state.done(BeginRestore("r", msgspec.structs.replace(INFO, feature_level=2)))


def test_restore_continues_after_a_restart(disk: StateHarness) -> None:
    fill(disk)
    info, chunks = archive(disk)
    disk.done(c.KvPut("a", b"other"))
    disk.done(BeginRestore("r", info))
    disk.done(RestoreRows("r", 0, chunks[0]))
    digest, path = disk.machine.digest, path_of(disk)
    disk.machine.close()
    disk.machine = Machine.open(path)
    assert disk.machine.digest == digest
    for number, data in enumerate(chunks[1:], start=1):
        disk.done(RestoreRows("r", number, data))
    done = disk.done(FinishRestore("r", len(chunks)))
    clear(disk)
    assert values(disk)["a"] == b"1"
    assert disk.machine.query(q.KvGet("a"), ALLOW_ALL).index == done.index


def test_tokens_of_joined_datacenters_outlive_a_restore(disk: StateHarness) -> None:
    disk.raise_level(9)
    disk.done(c.AclBootstrap("root", hashed("root")))
    disk.done(c.AclPutToken("twin", hashed("of dc4"), ()))
    before = archive(disk)
    disk.done(c.AclDeleteToken("twin"))
    offer, there = Offer("abcdef01", '{"key": {"a": "read"}}'), (ServerElsewhere("10.2.0.1:8311", "k" * 40),)
    disk.done(JoinDatacenter("dc2", "c2", there, "dc1", shown_hash=hashed("shown"), offer=offer))
    for name in ("dc3", "dc4"):
        disk.done(
            JoinDatacenter(name, name, there, "dc1", shown_hash=hashed(f"of {name}"), offer=Offer(f"{name}-token"))
        )
    disk.done(AclRemovePolicy("dc3-token"))  # An operator may remove this policy.
    disk.done(c.AclPutToken("later", hashed("later"), ()))
    restore(disk, *before)
    assert [(disk.machine.authorizer(f"of {name}") or "")[0] for name in ("dc3", "dc4")] == ["dc3-token", "twin"]
    assert disk.machine.authorizer("later") is None
    assert disk.authorizer("shown").allows("key", "a", "read")


@pytest.mark.parametrize(("level", "owned"), [(12, ["archived", "later"]), (13, ["archived"])])
def test_node_that_the_archive_lacks_loses_its_owner(disk: StateHarness, level: int, owned: list[str]) -> None:
    disk.raise_level(level)
    disk.done(c.Register("archived", "10.0.0.1", run=c.AgentRun("run1")))
    saved = archive(disk)
    disk.done(c.Register("later", "10.0.0.2", run=c.AgentRun("run2")))
    restore(disk, *saved)
    assert [row[0] for row in disk.content()["node_runs"]] == owned
