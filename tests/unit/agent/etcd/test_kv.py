"""What etcd's clients read."""

import asyncio
from typing import Any, cast

import pytest

from coordd.messages.command import RaiseFeatureLevel
from coordd.messages.keyspace import KvChange, KvOutcome, KvPair, KvRead, Operation, Put, Range, ReadRange, SetHistory
from coordd.quotas import OF_TOKEN, Quota
from coordd.types import Index
from coordd_agent.etcd import kv
from coordd_agent.etcd.caller import Backend, Caller
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.errors import EXHAUSTED, EtcdError
from tests.unit.agent.etcd.served import merged
from tests.unit.agent.etcd.test_grpc import NoAuthorizers
from tests.unit.state.world import World

READ, LATER = 5, 9


class _Busy:
    """An agent that has told somebody of a later change before the answer to this read arrives."""

    cluster = Backend(cast(Any, None), cast(Any, NoAuthorizers()))

    async def read_kv(self, operation: Operation, consistency: str) -> KvOutcome:
        return KvOutcome(0, READ, Range((KvPair("a", b"1", 0, 1, 1, 0, 1),), 1))

    async def header(self, revision: Index | None = None) -> wire.Message:
        return wire.ResponseHeader(revision=LATER if revision is None else revision)


def test_a_range_has_the_revision_that_it_is_of() -> None:
    """Clients list, and then follow the changes behind this revision."""
    (method,) = (one for one in kv.METHODS if one.name.endswith("/Range"))
    found = asyncio.run(method.run(cast(Caller, _Busy()), wire.RangeRequest(key=b"a")))
    assert (found.header.revision, len(found.kvs)) == (READ, 1)


class _Large(Caller):
    """A range of two portions."""

    async def read_kv(self, operation: Operation, consistency: Any = "default") -> KvOutcome:
        first = not getattr(operation, "skip", 0)
        return KvOutcome(0, READ, Range((KvPair("a" if first else "b", bytes(1000), 0, 1, 1, 0, 1),), 2, cut=first))

    async def header(self, revision: Index | None = None) -> wire.Message:
        return wire.ResponseHeader()


def test_sorted_ranges_share_a_bound_of_memory_until_they_are_answered() -> None:
    cluster = Backend(cast(Any, None), cast(Any, NoAuthorizers()))
    (method,) = (one for one in kv.METHODS if one.name.endswith("/Range"))

    request = wire.RangeRequest(key=b"a", range_end=b"c", sort_order=1, sort_target=4)

    def read() -> Any:
        return asyncio.run(method.answer(_Large(cluster, "t"), request))

    cluster.memory = Quota(2000, "bytes")
    for _ in range(3):
        assert len(read().kvs) == 2
    cluster.memory.acquire(((OF_TOKEN, "another"),), 1200)
    with pytest.raises(EtcdError) as refused:
        read()
    assert refused.value.code == EXHAUSTED


class _Stored(Caller):
    """It speaks to a state in memory."""

    def __init__(self, world: World) -> None:
        super().__init__(Backend(cast(Any, None), cast(Any, NoAuthorizers())), "t")
        self.world = world

    async def read_kv(self, operation: Operation, consistency: Any = "default") -> KvOutcome:
        return cast(KvOutcome, self.world.value(KvRead(operation)))

    async def change(self, operation: Operation) -> KvOutcome:
        return cast(KvOutcome, self.world.run(KvChange(operation)))

    async def encoded_header(self, revision: Index) -> bytes:
        return b""

    async def header(self, revision: Index | None = None) -> wire.Message:
        return wire.ResponseHeader()


def ask_stored(world: World, name: str, request: wire.Message) -> Any:
    """Return what etcd's method of this name answers.

    `asyncio.run` gets no result, because it would write it into the text of an exception that it catches: 1 s for 3 MB.
    """
    (method,) = (one for one in kv.METHODS if one.name.endswith(name))
    answers = []

    async def ask() -> None:
        answers.append(await merged(method.decoded(await method.answer(_Stored(world), request))))

    asyncio.run(ask())
    return answers[0]


def test_a_transaction_shows_all_of_large_ranges_as_they_were_at_their_turn() -> None:
    world = World()
    world.done(RaiseFeatureLevel(world.term, 5))
    world.done(SetHistory())
    for key in ("a/1", "a/2", "a/3"):
        world.run(KvChange(Put(key, bytes(600_000))))

    def run(*operations: Any) -> list[list[bytes]]:
        request = wire.TxnRequest(success=[wire.RequestOp(**{f"request_{kind}": one}) for kind, one in operations])
        responses = ask_stored(world, "/Txn", request).responses
        return [[pair.key for pair in one.response_range.kvs] for one in responses if one.HasField("response_range")]

    whole = ("range", wire.RangeRequest(key=b"a/", range_end=b"a0"))
    inner = ("txn", wire.TxnRequest(success=[wire.RequestOp(request_put=wire.PutRequest(key=b"b"))]))
    assert run(whole, ("range", wire.RangeRequest(key=b"a/3"))) == [[b"a/1", b"a/2", b"a/3"], [b"a/3"]]
    assert run(inner, ("put", wire.PutRequest(key=b"a/4")), whole) == [[b"a/1", b"a/2", b"a/3", b"a/4"]]
    delete = ("delete_range", wire.DeleteRangeRequest(key=b"a/1", range_end=b"a/3"))
    with pytest.raises(EtcdError, match="is done, but"):
        run(("put", wire.PutRequest(key=b"a/5")), whole, delete)
    world.run(KvChange(Put("a/1", bytes(600_000))))
    assert run(whole, delete) == [[b"a/1", b"a/3", b"a/4", b"a/5"]]
    world.close()


def test_large_ranges_continue_instead_of_restarting(monkeypatch: pytest.MonkeyPatch) -> None:
    """In each order, and with each limit: to sort a range once more for each page took a leader too long."""
    world, asked = World(), list[ReadRange]()
    world.done(RaiseFeatureLevel(world.term, 7))
    world.done(SetHistory())
    for number in range(12):
        world.run(KvChange(Put(f"a/{number:02}", bytes([number % 3]) * 300_000)))
    look = _Stored.read_kv

    async def noted(self: _Stored, operation: Operation, consistency: Any = "default") -> KvOutcome:
        asked.append(cast(ReadRange, operation))
        return await look(self, operation, consistency)

    monkeypatch.setattr(_Stored, "read_kv", noted)

    def run(**more: Any) -> tuple[list[int], bool, int]:
        found = ask_stored(world, "/Range", wire.RangeRequest(key=b"a/", range_end=b"a0", **more))
        return [int(pair.key[2:]) for pair in found.kvs], found.more, found.count

    by_value = [0, 3, 6, 9, 1, 4, 7, 10, 2, 5, 8, 11]
    for order, target, expected in (
        (0, 0, [*range(12)]),
        (2, 0, [*range(11, -1, -1)]),
        (2, 3, [*range(11, -1, -1)]),
        (1, 4, by_value),
        (2, 4, by_value[8:] + by_value[4:8] + by_value[:4]),
    ):
        for limit in (0, 5, 12):
            asked.clear()
            assert run(sort_order=order, sort_target=target, limit=limit) == (
                expected[: limit or None],
                limit == 5,
                12,
            )
            assert sum(one.by != "key" for one in asked) <= 1
            assert all(one.skip <= 1 for one in asked)


def test_without_an_order_the_first_keys_are_sorted() -> None:
    world = World()
    world.done(RaiseFeatureLevel(world.term, 7))
    world.done(SetHistory())
    for key in "dcba":
        world.run(KvChange(Put(key, key.encode())))
    found = ask_stored(world, "/Range", wire.RangeRequest(key=b"a", range_end=b"z", limit=2, sort_target=3))
    assert ([pair.key for pair in found.kvs], found.more, found.count) == ([b"c", b"b"], True, 4)


def test_a_transaction_with_very_many_parts_is_refused_before_they_are_made(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each of its lists is short, and a megabyte has half a million operations."""
    monkeypatch.setattr(kv, "_operation", None)
    inner = wire.RequestOp(request_txn=wire.TxnRequest(success=[wire.RequestOp()] * 100))
    world = World()
    with pytest.raises(EtcdError, match="too many operations"):
        ask_stored(world, "/Txn", wire.TxnRequest(success=[inner] * 100))
    world.close()
