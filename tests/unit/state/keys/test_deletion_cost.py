"""Tests the estimate of the disk space that a deletion needs."""

import random
from contextlib import closing
from pathlib import Path

import pytest

from coordd.messages import command as c
from coordd.messages import levels
from coordd.messages.key_versions import DisableVersions, EnableVersions
from coordd.messages.keyspace import Choice, DeleteRange, KvChange, Operation, Put, SetHistory
from coordd.state.file.checkpoint import log_bytes, pending_growth
from coordd.state.keys.deletion_cost import is_bulk
from coordd.state.limits import Limits
from tests.support.state.harness import StateHarness

VALUE = 100_000
ONE, RANGE = DeleteRange("a/0"), DeleteRange("a/", "a0")


def transaction(*changes: c.Command | None) -> c.Transaction:
    return c.Transaction(tuple(c.Step(change=change) for change in changes))


def with_keys(*, has_history: bool = True, limits: Limits | None = None) -> StateHarness:
    """Return a state with the keys a/0 to a/9. The session `s` holds three, and `t` holds two."""
    state = StateHarness(limits=limits, level=levels.SUPPORTED)
    holders = dict(enumerate([state.session("s")] * 3 + [state.session("t")] * 2))
    for number in range(10):
        state.done(c.KvPut(f"a/{number}", bytes(VALUE), acquire=holders.get(number)))
    if has_history:
        state.done(SetHistory())
    return state


def copies(state: StateHarness, command: c.Command) -> int:
    """Return the estimate as a number of values."""
    return state.machine.space_for(command).total // VALUE if state.machine.may_need_space(command) else 0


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
        machine.commit()
        machine._connection.executescript("PRAGMA incremental_vacuum; PRAGMA wal_checkpoint(TRUNCATE)")
        deletion = transaction(c.KvDeleteTree("0/"))
        estimate = machine.space_for(deletion).total
        state.run(deletion)
        machine.commit()
        assert machine.row_counts["kv"] == count * others
        assert 0.4 < (log_bytes(machine) + pending_growth(machine)) / estimate < 1.1


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        (c.KvPut("a/0", b""), 0),
        (c.KvDelete("a/0"), 1),
        (c.KvDelete("missing"), 0),
        (c.KvDeleteTree("a/"), 10),
        (c.KvDeleteTree("a/", in_parts=True), 10),
        (c.DestroySession("s"), 3),
        (c.DestroySession("missing"), 0),
        (KvChange(Put("a/0", b"")), 0),
        (KvChange(RANGE), 10),
        (KvChange(Choice(success=(ONE, Put("b", b"")), failure=(Choice(success=(RANGE,)),))), 10),
        (transaction(None, c.KvPut("b", b""), c.KvDelete("a/9"), c.DestroySession("t")), 3),
        (SetHistory(), 0),
        (EnableVersions("b/"), 0),
        (EnableVersions("a/"), 9),
    ],
    ids=str,
)
def test_history_copies_each_deleted_value(command: c.Command, expected: int) -> None:
    assert copies(with_keys(), command) == expected


def test_enabling_the_history_counts_the_largest_session() -> None:
    state = with_keys(has_history=False)
    commands = SetHistory(), SetHistory(first_use=True), SetHistory(enabled=False), KvChange(RANGE)
    assert [copies(state, command) for command in commands] == [3, 0, 0, 0]


def test_only_enabled_versions_copy_values() -> None:
    state = with_keys(has_history=False)
    state.done(EnableVersions("a/"))
    state.done(c.KvPut("a/new", b""))
    assert (copies(state, KvChange(RANGE)), copies(state, EnableVersions("a/", max_bytes=1 << 22))) == (10, 0)
    state.done(DisableVersions("a/"))
    assert copies(state, KvChange(RANGE)) == 0


def test_chunks_reuse_their_space() -> None:
    state = with_keys(limits=Limits(portion=4))
    assert [copies(state, c.KvDeleteTree("a/", in_parts=in_parts)) for in_parts in (False, True)] == [4, 4]


def test_ranges_of_one_command_share_the_limit_of_the_scan() -> None:
    state = with_keys(limits=Limits(keys_deleted_at_once=12))
    assert copies(state, KvChange(Choice(success=(RANGE,) * 5))) == 12


def test_cluster_without_chunks_needs_no_estimate() -> None:
    assert not StateHarness().machine.may_need_space(c.KvDeleteTree("a/"))


@pytest.mark.parametrize(
    ("operation", "expected"),
    [(Put("a", b""), False), (Choice(success=(ONE,)), False), (Choice(success=(ONE, ONE)), True), (RANGE, True)],
)
def test_bulk_operation_may_delete_several_keys(operation: Operation, expected: bool) -> None:
    assert is_bulk(operation) is expected


@pytest.mark.parametrize(("max_bytes", "keys"), [(0, 1), (3 * VALUE, 2), (100 * VALUE, 9)])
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
