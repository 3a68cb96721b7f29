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
from tests.unit.state.keys.test_byte_order import put_all, read, with_history

LEASE = lease_session("1")


@pytest.mark.parametrize("level", [10, 11])
def test_limits_rise_with_level_11(level: int) -> None:
    world = with_history(level=level)
    world.machine._rows.limits = Limits(rows_for_one_command=2, held_by_one_session=2)
    world.session(LEASE, behavior="delete")
    put_all(world, [b"a/1", b"a/2", b"a/3"])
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
        assert isinstance(world.run(command), Failure) == (level == 10)
    world.failed(KvChange(Choice(success=(nested,))))
    world.failed(CreateSession("not-a-lease", "", ttl_ms=86_400_001, node_checks=()))
    world.failed(CreateSession(lease_session("3"), "", ttl_ms=9_000_000_000_001, node_checks=()))


@pytest.mark.parametrize("level", [10, 11])
def test_large_previous_values_refer_to_the_history_from_level_11(level: int) -> None:
    world = with_history(level=level)
    put_all(world, [b"%d" % number for number in range(5)], bytes(1 << 20))
    assert world.failed(KvChange(DeleteRange("", "", previous=True))).endswith(READ_FROM_HISTORY) == (level == 11)


@pytest.mark.parametrize("level", [10, 11])
def test_transaction_reports_previous_revision_from_level_11(level: int) -> None:
    world = with_history(level=level)
    put_all(world, [b"a"])
    before = world.index
    outcome = world.run(KvChange(Choice(success=(ReadRange("a"), Put("b", b"")))))
    assert isinstance(outcome, KvOutcome)
    assert (outcome.revision, outcome.previous_revision) == (before + 1, before if level == 11 else 0)


def test_lease_with_the_longest_ttl_ends_with_its_keys() -> None:
    world = with_history()
    world.session(LEASE, behavior="delete", ttl_ms=9_000_000_000_000)
    put_all(world, [b"%d" % number for number in range(70)], lease=LEASE)
    world.done(DestroySession(LEASE))
    assert read(world, ReadRange("", "")).count == 0


def test_large_deletion_is_flushed_in_parts() -> None:
    world = with_history()
    put_all(world, [b"%d" % number for number in range(1_100)])
    world.run(KvChange(DeleteRange("", "")))
    assert world.machine.row_counts["kv"] == 0
    assert world.machine.verify()


def test_sqlite_error_during_a_listing_is_a_storage_error() -> None:
    with pytest.raises(StorageError, match="table kv"):
        list(with_history().machine._rows.kv.iterate("SELECT 1 FROM missing", ()))
