"""Tests the estimate of the disk space that a deletion needs."""

import random
from contextlib import closing
from pathlib import Path

import pytest

from coordd.messages import command as c
from coordd.messages import levels
from coordd.messages.key_versions import DisableVersions, EnableVersions
from coordd.messages.keyspace import Choice, DeleteRange, KvChange, Operation, Put, SetHistory, lease_session
from coordd.state.file.checkpoint import log_bytes, pending_growth
from coordd.state.keys.deletion_cost import is_bulk
from coordd.state.limits import Limits
from tests.support.state.harness import StateHarness
from tests.support.state.layouts import create_old_file, open_unconverted

VALUE = 100_000
SESSION, LEASE = "00000000-0000-0000-0000-000000000001", lease_session("1")
ONE, RANGE = DeleteRange("a/0"), DeleteRange("a/", "a0")


def transaction(*changes: c.Command | None) -> c.Transaction:
    return c.Transaction(tuple(c.Step(change=change) for change in changes))


def with_keys(*, has_history: bool = True, limits: Limits | None = None) -> StateHarness:
    """Return a state with the keys a/0 to a/9. The session `s` will delete three, and `t` release two."""
    state = StateHarness(limits=limits, level=levels.SUPPORTED)
    holders = dict(enumerate([state.session("s", behavior="delete")] * 3 + [state.session("t")] * 2))
    for number in range(10):
        state.done(c.KvPut(f"a/{number}", bytes(VALUE), acquire=holders.get(number)))
    if has_history:
        state.done(SetHistory())
    return state


def copies(state: StateHarness, command: c.Command) -> int:
    """Return the estimate as a number of values."""
    return state.machine.space_for(command).total // VALUE if state.machine.may_need_space(command) else 0


def used_share(state: StateHarness, command: c.Command) -> float:
    """Apply a command, and return the space that it took as a fraction of its estimate."""
    machine = state.machine
    machine.commit()
    machine._connection.executescript("PRAGMA incremental_vacuum; PRAGMA wal_checkpoint(TRUNCATE)")
    estimate = machine.space_for(command).total
    state.run(command)
    machine.commit()
    return (log_bytes(machine) + pending_growth(machine)) / estimate


@pytest.mark.slow
@pytest.mark.parametrize("versions", ["off", "before the writes", "after the writes"])
@pytest.mark.parametrize("has_history", [False, True])
@pytest.mark.parametrize(
    ("count", "key_bytes", "value_bytes", "others"),
    [(1000, 30, 10, 0), (300, 60, 1000, 4), (200, 30, 2100, 0), (100, 30, 16_000, 0), (100, 900, 10, 0)],
)
def test_estimate_is_near_the_real_need(
    tmp_path: Path, count: int, key_bytes: int, value_bytes: int, others: int, has_history: bool, versions: str
) -> None:
    """`others` keys of other prefixes are written after each key, and share its pages."""
    with closing(StateHarness(str(tmp_path / "state.db"), level=levels.SUPPORTED)) as state:
        machine, names = state.machine, random.Random(1).sample(range(10**6), count)
        if versions == "before the writes":
            state.done(EnableVersions("0/"))
        keys = [f"{prefix}/{name}".ljust(key_bytes, "x") for name in names for prefix in range(1 + others)]
        for first in range(0, len(keys), 50):
            state.run(transaction(*(c.KvPut(key, bytes(value_bytes)) for key in keys[first : first + 50])))
        if versions == "after the writes":
            state.done(EnableVersions("0/"))
        state.done(SetHistory(enabled=has_history))
        assert 0.4 < used_share(state, transaction(c.KvDeleteTree("0/"))) < 1.1
        assert machine.row_counts["kv"] == count * others


@pytest.mark.slow
@pytest.mark.parametrize("has_versions", [False, True])
@pytest.mark.parametrize("has_history", [False, True])
@pytest.mark.parametrize("ending", ["release", "delete", "lease", "transaction"])
def test_estimate_for_held_keys_is_near_the_real_need(
    tmp_path: Path, ending: str, has_history: bool, has_versions: bool
) -> None:
    session, keys = LEASE if ending == "lease" else SESSION, [f"a/{number}" for number in range(40)]
    behavior = "release" if ending == "release" else "delete"
    with closing(StateHarness(str(tmp_path / "state.db"), level=levels.SUPPORTED)) as state:
        state.done(c.CreateSession(session, "", ttl_ms=60_000, lock_delay_ms=0, behavior=behavior, node_checks=()))
        for key in keys:
            state.done(c.KvPut(key, random.Random(key).randbytes(VALUE), acquire=session))
        if has_versions:
            state.done(EnableVersions("a/"))
        state.done(SetHistory(enabled=has_history))
        command = transaction(*map(c.KvDelete, keys)) if ending == "transaction" else c.DestroySession(session)
        assert 0.3 < used_share(state, command) < 1.25  # a lease copies up to 1 MiB before it frees a row


@pytest.mark.parametrize("has_history", [False, True])
@pytest.mark.parametrize("has_expired", [False, True])
def test_estimate_covers_the_indexes_of_ttls(tmp_path: Path, has_expired: bool, has_history: bool) -> None:
    """The keys of a prefix have scattered dates, and keys with adjacent dates have scattered names."""
    dates = random.Random(1).sample(range(1, 10**6), 4_000)
    puts = [c.KvPut(f"{n // 50}/{n}".ljust(60, "x"), b"", ttl_ms=date, expires_at=date) for n, date in enumerate(dates)]
    with closing(StateHarness(str(tmp_path / "state.db"), level=levels.SUPPORTED)) as state:
        state.done(SetHistory(enabled=has_history))
        for first in range(0, len(puts), 100):
            state.run(transaction(*puts[first : first + 100]))
        due = sorted(puts, key=lambda put: put.expires_at)[:50]
        changes = [c.KvDelete(put.key) for put in due] if has_expired else [c.KvDeleteTree("7/")]
        assert 0.4 < used_share(state, transaction(*changes)) < 1.1


@pytest.mark.parametrize("value_bytes", [10, 1100, 16_000])
def test_estimate_covers_a_file_with_the_old_layout(tmp_path: Path, value_bytes: int) -> None:
    create_old_file(tmp_path / "state.db")
    with closing(StateHarness()) as state:
        state.machine.close()
        state.machine = open_unconverted(tmp_path / "state.db")
        state.raise_level(levels.SUPPORTED)
        state.run(transaction(*(c.KvPut(f"a/{number}", bytes(value_bytes)) for number in range(100))))
        state.done(SetHistory())
        assert used_share(state, KvChange(RANGE)) < 1.1


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        (c.KvPut("a/0", b""), 0),
        (c.KvDelete("a/0"), 2),
        (c.KvDelete("missing"), 0),
        (c.KvDeleteTree("a/"), 10),
        (c.KvDeleteTree("a/", in_parts=True), 10),
        (c.DestroySession("s"), 6),
        (c.DestroySession("missing"), 0),
        (KvChange(Put("a/0", b"")), 0),
        (KvChange(RANGE), 10),
        (KvChange(Choice(success=(ONE, Put("b", b"")), failure=(Choice(success=(RANGE,)),))), 10),
        (transaction(None, c.KvPut("b", b""), c.KvDelete("a/9"), c.DestroySession("t")), 8),
        (SetHistory(), 0),
        (EnableVersions("b/"), 0),
        (EnableVersions("a/"), 12),
    ],
    ids=str,
)
def test_history_copies_each_deleted_value(command: c.Command, expected: int) -> None:
    assert copies(with_keys(), command) == expected


def test_enabling_the_history_counts_the_largest_session() -> None:
    state = with_keys(has_history=False)
    commands = SetHistory(), SetHistory(first_use=True), SetHistory(enabled=False), KvChange(RANGE)
    assert [copies(state, command) for command in commands] == [6, 0, 0, 0]


def test_only_enabled_versions_copy_values() -> None:
    state = with_keys(has_history=False)
    state.done(EnableVersions("a/"))
    state.done(c.KvPut("a/new", b""))
    assert (copies(state, KvChange(RANGE)), copies(state, EnableVersions("a/", max_bytes=1 << 22))) == (10, 0)
    state.done(DisableVersions("a/"))
    assert copies(state, KvChange(RANGE)) == 0


def test_estimate_counts_no_more_pages_than_the_file_has() -> None:
    """The gaps between the rowids are what many deleted keys leave."""
    state = StateHarness(level=levels.SUPPORTED)
    for first in range(0, 2000, 100):
        state.run(transaction(*(c.KvPut(f"a/{number}", b"") for number in range(first, first + 100))))
    state.machine.commit()
    state.machine._connection.execute("UPDATE kv SET rowid = rowid * 10000")
    assert state.machine.space_for(KvChange(RANGE)).total < 2 * state.machine.database_bytes


def test_chunks_reuse_their_space() -> None:
    state = with_keys(limits=Limits(portion=4))
    assert [copies(state, c.KvDeleteTree("a/", in_parts=in_parts)) for in_parts in (False, True)] == [4, 4]


def test_ranges_of_one_command_share_the_limit_of_the_scan() -> None:
    state = with_keys(limits=Limits(keys_deleted_at_once=12))
    assert copies(state, KvChange(Choice(success=(RANGE,) * 5))) == 12


def test_keys_of_a_transaction_are_measured_by_one_statement() -> None:
    """The leader estimates many chunks of expired keys between two heartbeats."""
    state, statements = with_keys(), list[str]()
    state.done(c.KvPut("a/9", b"", ttl_ms=1000))
    deletions = [c.KvDelete(f"a/{number}") for number in range(12)]
    expected = sum(state.machine.space_for(deletion).total for deletion in deletions)
    state.machine._connection.set_trace_callback(statements.append)
    assert state.machine.space_for(transaction(*deletions)).total == pytest.approx(expected, abs=len(deletions))
    assert sum(" FROM kv " in statement for statement in statements) == 1


def test_cluster_without_chunks_needs_no_estimate() -> None:
    assert not StateHarness().machine.may_need_space(c.KvDeleteTree("a/"))


@pytest.mark.parametrize(
    ("operation", "expected"),
    [(Put("a", b""), False), (Choice(success=(ONE,)), False), (Choice(success=(ONE, ONE)), True), (RANGE, True)],
)
def test_bulk_operation_may_delete_several_keys(operation: Operation, expected: bool) -> None:
    assert is_bulk(operation) is expected


@pytest.mark.parametrize(("max_bytes", "keys"), [(0, 1), (5 * VALUE, 2), (100 * VALUE, 9)])
def test_smaller_step_deletes_the_first_old_keys_that_fit(max_bytes: int, keys: int) -> None:
    state = with_keys()
    deletion = c.KvDeleteTree("a/", in_parts=True, until=state.index)
    state.done(c.KvPut("a/0", b"newer"))
    step = state.machine.smaller_step(deletion, max_bytes)
    assert step is not None
    assert [each.change for each in step.steps] == [
        c.KvDelete(f"a/{number}", cas=deletion.until - 10 + number) for number in range(1, 1 + keys)
    ]
    assert state.machine.smaller_step(c.KvDeleteTree("b/", in_parts=True), max_bytes) is None
