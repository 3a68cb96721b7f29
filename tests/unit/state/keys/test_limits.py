"""Limits of operations with etcd's semantics, before and from feature level 11."""

import pytest

from coordd.errors import StorageError
from coordd.messages.command import CreateSession, DestroySession, Failure
from coordd.messages.keyspace import (
    READ_FROM_HISTORY,
    Choice,
    DeleteRange,
    KvChange,
    KvOutcome,
    Operation,
    Put,
    ReadRange,
    lease_session,
)
from coordd.state.limits import Limits
from tests.unit.state.keys.ranges import put_all, read, with_history

LEASE = lease_session("1")


@pytest.mark.parametrize("level", [10, 11])
def test_limits_rise_with_level_11(level: int) -> None:
    state = with_history(level=level)
    state.machine._rows.limits = Limits(rows_for_one_command=2, held_by_one_session=2)
    state.session(LEASE, behavior="delete")
    put_all(state, [b"a/1", b"a/2", b"a/3"])
    nested: Operation = Put("deep", b"")
    for _ in range(64):
        nested = Choice(success=(nested,))
    for command in (
        KvChange(Put("large", bytes(1536 * 1024))),
        KvChange(nested),
        KvChange(Choice(success=tuple(Put(key, b"", LEASE) for key in "xyz"))),
        KvChange(DeleteRange("a/", "a0")),
        CreateSession(lease_session("2"), "", ttl_ms=86_400_001, node_checks=()),
    ):
        assert isinstance(state.run(command), Failure) == (level == 10)
    state.failed(KvChange(Choice(success=(nested,))))
    state.failed(CreateSession("not-a-lease", "", ttl_ms=86_400_001, node_checks=()))
    state.failed(CreateSession(lease_session("3"), "", ttl_ms=9_000_000_000_001, node_checks=()))


@pytest.mark.parametrize("level", [10, 11])
def test_large_previous_values_refer_to_the_history_from_level_11(level: int) -> None:
    state = with_history(level=level)
    put_all(state, [b"%d" % number for number in range(5)], bytes(1 << 20))
    assert state.failed(KvChange(DeleteRange("", "", previous=True))).endswith(READ_FROM_HISTORY) == (level == 11)


@pytest.mark.parametrize("level", [10, 11])
def test_transaction_reports_previous_revision_from_level_11(level: int) -> None:
    state = with_history(level=level)
    put_all(state, [b"a"])
    before = state.index
    outcome = state.run(KvChange(Choice(success=(ReadRange("a"), Put("b", b"")))))
    assert isinstance(outcome, KvOutcome)
    assert (outcome.revision, outcome.previous_revision) == (before + 1, before if level == 11 else 0)


def test_lease_with_the_longest_ttl_ends_with_its_keys() -> None:
    state = with_history()
    state.session(LEASE, behavior="delete", ttl_ms=9_000_000_000_000)
    put_all(state, [b"%d" % number for number in range(70)], lease=LEASE)
    state.done(DestroySession(LEASE))
    assert read(state, ReadRange("", "")).count == 0


def test_large_deletion_is_flushed_in_parts() -> None:
    state = with_history()
    put_all(state, [b"%d" % number for number in range(1_100)])
    state.run(KvChange(DeleteRange("", "")))
    assert state.machine.row_counts["kv"] == 0
    assert state.machine.verify()


def test_sqlite_error_during_a_listing_is_a_storage_error() -> None:
    with pytest.raises(StorageError, match="table kv"):
        list(with_history().machine._rows.kv.iterate("SELECT 1 FROM missing", ()))
