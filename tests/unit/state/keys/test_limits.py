"""Limits of operations with etcd's semantics, before and from feature level 11."""

import pytest

from coordd.errors import StorageError
from coordd.messages import keyspace as k
from coordd.messages.command import CreateSession, DestroySession, Failure
from coordd.state.limits import Limits
from tests.support.state.ranges import put_all, read, with_history

LEASE = k.lease_session("1")


@pytest.mark.parametrize("level", [10, 11])
def test_limits_rise_with_level_11(level: int) -> None:
    state = with_history(level=level)
    state.machine._rows.limits = Limits(rows_for_one_command=2, held_by_one_session=2)
    state.session(LEASE, behavior="delete")
    put_all(state, [b"a/1", b"a/2", b"a/3"])
    nested: k.Operation = k.Put("deep", b"")
    for _ in range(64):
        nested = k.Choice(success=(nested,))
    for command in (
        k.KvChange(k.Put("large", bytes(1536 * 1024))),
        k.KvChange(nested),
        k.KvChange(k.Choice(success=tuple(k.Put(key, b"", LEASE) for key in "xyz"))),
        k.KvChange(k.DeleteRange("a/", "a0")),
        CreateSession(k.lease_session("2"), "", ttl_ms=86_400_001, node_checks=()),
    ):
        assert isinstance(state.run(command), Failure) == (level == 10)
    state.failed(k.KvChange(k.Choice(success=(nested,))))
    state.failed(CreateSession("not-a-lease", "", ttl_ms=86_400_001, node_checks=()))
    state.failed(CreateSession(k.lease_session("3"), "", ttl_ms=9_000_000_000_001, node_checks=()))


@pytest.mark.parametrize("level", [10, 11])
def test_large_previous_values_refer_to_the_history_from_level_11(level: int) -> None:
    state = with_history(level=level)
    put_all(state, [b"%d" % number for number in range(5)], bytes(1 << 20))
    assert state.failed(k.KvChange(k.DeleteRange("", "", previous=True))).endswith("after the change") == (level == 11)


@pytest.mark.parametrize("level", [10, 11])
def test_transaction_reports_previous_revision_from_level_11(level: int) -> None:
    state = with_history(level=level)
    put_all(state, [b"a"])
    before = state.index
    outcome = state.run(k.KvChange(k.Choice(success=(k.ReadRange("a"), k.Put("b", b"")))))
    assert isinstance(outcome, k.KvOutcome)
    assert (outcome.revision, outcome.previous_revision) == (before + 1, before if level == 11 else 0)


def test_lease_with_the_longest_ttl_ends_with_its_keys() -> None:
    state = with_history()
    state.session(LEASE, behavior="delete", ttl_ms=9_000_000_000_000)
    put_all(state, [b"%d" % number for number in range(70)], lease=LEASE)
    state.done(DestroySession(LEASE))
    assert read(state, k.ReadRange("", "")).count == 0


def test_large_deletion_is_flushed_in_parts() -> None:
    state = with_history()
    put_all(state, [b"%d" % number for number in range(1_100)])
    state.run(k.KvChange(k.DeleteRange("", "")))
    assert state.machine.row_counts["kv"] == 0
    assert state.machine.verify()


def test_sqlite_error_during_a_listing_is_a_storage_error() -> None:
    with pytest.raises(StorageError, match="table kv"):
        list(with_history().machine._rows.kv.iterate("SELECT 1 FROM missing", ()))
