"""The keys of etcd leases: their count, their listing, and their deletion in bulk."""

import random

import msgspec
import pytest

from coordd.access.authorizer import Authorizer
from coordd.access.rules import Rules
from coordd.errors import DeniedError
from coordd.messages import command as c
from coordd.messages import keyspace as k
from coordd.messages.command import Failure
from coordd.messages.key_bytes import bytes_of, text_of
from coordd.messages.levels import SUPPORTED
from coordd.messages.query import KvGet, KvList
from coordd.state.file.row_cache import CACHED_VALUE_BYTES
from coordd.state.keys import kv
from coordd.state.limits import Limits
from tests.support.seeds import seeds
from tests.support.state.harness import StateHarness, entry, trace

ONE, TWO = k.lease_session("1"), k.lease_session("2")


def with_leases(level: int = SUPPORTED, **limits: int) -> StateHarness:
    state = StateHarness(limits=Limits(**limits), level=level)
    state.done(k.SetHistory())
    for lease in (ONE, TWO):
        state.session(lease, behavior="delete", lock_delay_ms=0)
    return state


def lease_command(lease: str) -> c.CreateSession:
    return c.CreateSession(lease, "", "", 10_000, 0, "delete", ())


def random_command(rng: random.Random) -> c.Command:
    key, lease = f"{rng.choice('ab')}/{rng.choice(('1', '2', '.lock', 'x', 'y'))}", rng.choice((ONE, TWO))
    put = k.Put(key, bytes(rng.choice((0, CACHED_VALUE_BYTES + 1))), rng.choice((lease, lease, "")))
    others: tuple[c.Command, ...] = (
        lease_command(lease),
        c.DestroySession(lease),
        c.KvDelete(key),
        c.KvDeleteTree(key[:2]),
        c.KvPut(key, b"", release=lease),
        c.LockAcquire(key[0], lease, wait_ms=1_000),
        k.KvChange(k.Choice(success=(k.Put("c", b""), k.DeleteRange("a/2", "b/2", previous=True)))),
        c.Transaction((c.Step(change=c.KvDeleteTree("")), c.Step(c.Expect("key", "none", exists=True)))),
    )
    return k.KvChange(put) if rng.random() < 0.6 else rng.choice((*others, lease_command(lease)))


def assert_counts_match_keys(state: StateHarness) -> None:
    content = state.content()
    sessions = [row[6] for row in content["kv"] if row[6]]
    assert {row[:2] for row in content["held_keys"]} == {(session, sessions.count(session)) for session in sessions}


@pytest.mark.slow
@seeds(3, in_the_gate=1)
def test_bulk_deletion_changes_the_same_rows_as_single_deletions(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Level 12 deletes keys one by one. The replica applies the log in one batch, without flushes."""
    monkeypatch.setattr(kv, "_FLUSH_KEYS", 3)
    rng, state, old = random.Random(seed), with_leases(), with_leases(12)
    for _ in range(300):
        command = random_command(rng)
        result = state.run(command)
        if isinstance(result, Failure):  # level 12 keeps no reason
            result = msgspec.structs.replace(result, reason="")
        assert result == old.run(command)
        assert_counts_match_keys(state)
    content, expected = state.content(), old.content()
    content["topics"] = [row for row in content["topics"] if row[0] != "servers"]  # level 12 lacks that topic
    for table in ("kv", "key_events", "key_history", "topics", "locks"):
        assert content[table] == expected[table]
    replica = StateHarness()
    replica.machine.apply(1, state.log)
    assert (replica.machine.digest, replica.machine.verify()) == (state.machine.digest, True)


@pytest.mark.parametrize("deletion", [c.DestroySession(ONE), k.KvChange(k.DeleteRange("k", "l")), c.KvDeleteTree("k")])
def test_bulk_deletion_needs_no_query_for_each_key(deletion: c.Command) -> None:
    state = with_leases()
    state.machine.apply(state.index + 1, [(1, entry(k.KvChange(k.Put(f"k{n}", b"", ONE)))) for n in range(1_000)])
    statements = trace(state.machine)
    state.run(deletion)
    assert state.machine.row_counts["kv"] == 0
    assert sum(statement.startswith("SELECT") for statement in statements) < 100


def test_deletion_without_tombstones_raises_the_index_of_its_keys() -> None:
    state = with_leases(topics=8)
    for number in range(9):
        state.run(k.KvChange(k.Put(f"k/{number}", b"", ONE)))
    assert state.ask(KvList("k/")).index == state.index
    state.done(c.DestroySession(ONE))
    assert {("kv", "k/0"), ("kv", "k/8")} <= state.machine.changes
    assert state.ask(KvList("k/")).index == state.ask(KvGet("k/3")).index == state.index


def test_keys_from_before_level_13_count_towards_the_limit_of_their_lease() -> None:
    state = with_leases(12, keys_deleted_at_once=2)
    for key in "ab":
        state.run(k.KvChange(k.Put(key, b"", ONE)))
    state.raise_level()
    assert "holds 2 keys" in state.failed(k.KvChange(k.Put("c", b"", ONE)), "busy")
    state.done(c.KvDelete("a"))
    assert isinstance(state.run(k.KvChange(k.Put("c", b"", ONE))), k.KvOutcome)


def test_restore_leaves_no_counts() -> None:
    state = with_leases()
    state.run(k.KvChange(k.Put("a", b"", ONE)))
    state.restore_tables(kv=[("b", 0, 1, 1, 0, 1, TWO, b"")])
    assert state.content()["held_keys"] == []


@pytest.mark.parametrize("level", [6, SUPPORTED])
def test_lease_lists_its_keys_at_every_revision(level: int) -> None:
    rng, state = random.Random(level), with_leases(level)
    names = [b"a", b"b", b"\xc3\xa4", b"\xe2\x82\xac", *([b"\x80", b"a\xff"] if level >= 7 else [])]
    leases, history = dict[bytes, str](), dict[int, list[bytes]]()
    for _ in range(150):
        name = rng.choice(names)
        if name in leases and (rng.random() < 0.4 or name in names[4:]):
            state.run(k.KvChange(k.DeleteRange(text_of(name))))
            del leases[name]
        else:
            leases[name] = rng.choice((ONE, ONE, TWO))
            state.run(k.KvChange(k.Put(text_of(name), b"", leases[name])))
        history[state.index] = sorted(key for key, lease in leases.items() if lease == ONE)
        revision, first = rng.choice(list(history)[-4:]), rng.choice((b"", *names))
        result = state.get(k.KvOutcome, k.KvRead(k.ReadRange(text_of(first), "", revision, lease=ONE))).result
        assert isinstance(result, k.Range)
        expected = [key for key in history[revision] if key >= first]
        assert ([bytes_of(pair.key) for pair in result.pairs], result.count) == (expected, len(expected))


def test_listing_a_lease_requires_access_to_each_attached_key() -> None:
    state = with_leases()
    own_keys = Rules(prefix={"key": {"app/": "read"}})
    user = Authorizer([own_keys, Rules(exact={"session": {"": "read"}})])
    state.run(k.KvChange(k.Put("app/a", b"", ONE)))
    state.run(k.KvChange(k.Put("secret", b"", ONE)))
    before_move = state.index
    state.run(k.KvChange(k.Put("secret", b"", TWO)))

    def listing(lease: str, start: str = "", revision: int = 0) -> k.KvRead:
        return k.KvRead(k.ReadRange(start, "", revision, keys_only=True, lease=lease))

    assert not state.machine.required(listing(ONE), 0)
    assert state.machine.required(k.KvRead(k.ReadRange("", "", lease=ONE)), 0)
    assert state.value(listing(ONE), user) == state.value(listing(ONE))
    assert state.ask(listing(ONE), user).filtered
    for query, authorizer in (
        (listing(TWO), user),
        (listing(TWO, start="t"), user),
        (listing(ONE, revision=before_move), user),
        (listing(ONE), Authorizer([own_keys])),
    ):
        with pytest.raises(DeniedError) as raised:
            state.ask(query, authorizer)
        assert "secret" not in str(raised.value)


def test_leases_leave_sessions_for_locks() -> None:
    state = with_leases(sessions=2, reserved_sessions=1)
    state.failed(lease_command(k.lease_session("3")), "busy")
    assert state.grant(c.LockAcquire("job", state.session())).token
    state.failed(c.CreateSession("s2", "", ttl_ms=10_000, node_checks=()), "busy")


def plain_writes(key: str) -> list[c.Command]:
    """Return the writes of each API that neither acquire, release nor delete a key."""
    puts = [k.Put(key, value, lease) for value in (b"new", None) for lease in ("", None, ONE)]
    return [
        c.KvPut(key, b"new"),
        c.Transaction((c.Step(change=c.KvPut(key, b"new")),)),
        *map(k.KvChange, puts),
        *(k.KvChange(k.Choice(success=(put,))) for put in puts),
    ]


def holder_of(state: StateHarness, key: str) -> str:
    outcome = state.get(k.KvOutcome, k.KvRead(k.ReadRange(key)))
    assert isinstance(outcome.result, k.Range)
    return outcome.result.pairs[0].session


@pytest.mark.parametrize("key", ["leader", "job/.lock"])
@pytest.mark.parametrize(("behavior", "lock_delay_ms"), [("release", 0), ("release", 15_000), ("delete", 15_000)])
def test_no_plain_write_changes_the_holder_of_a_consul_lock(key: str, behavior: str, lock_delay_ms: int) -> None:
    state = with_leases()
    holder, other = (state.session(name, behavior=behavior, lock_delay_ms=lock_delay_ms) for name in "ab")
    assert state.done(c.KvPut(key, b"", acquire=holder)).ok
    for write in plain_writes(key):
        state.run(write)
        assert holder_of(state, key) == holder, write
        state.refused(c.KvPut(key, b"", acquire=other))


@pytest.mark.parametrize(
    ("level", "session", "lock_delay_ms"), [(15, "s", 15_000), (16, "s", 0), (16, k.lease_session("3"), 15_000)]
)
def test_etcd_put_detaches_an_ephemeral_key(level: int, session: str, lock_delay_ms: int) -> None:
    state = with_leases(level)
    state.done(c.KvPut("a", b"", acquire=state.session(session, behavior="delete", lock_delay_ms=lock_delay_ms)))
    state.run(k.KvChange(k.Put("a", b"new")))
    assert holder_of(state, "a") == ""


def test_session_with_a_lock_delay_can_put_its_own_key_again() -> None:
    state = with_leases()
    put = k.KvChange(k.Put("a", b"", state.session(behavior="delete", lock_delay_ms=15_000)))
    assert not any(isinstance(state.run(put), Failure) for _ in range(2))
