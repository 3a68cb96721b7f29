"""etcd's Range and Txn: revisions, sorting and large results."""

from typing import Any

import pytest

from coordd.messages.client import ReplyBody, Request
from coordd.messages.keyspace import KvChange, KvRead, Put
from coordd.quotas import OF_TOKEN, Quota
from coordd_agent.etcd import kv
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.errors import EXHAUSTED, EtcdError
from tests.unit.agent.etcd.served import EtcdApi
from tests.unit.agent.support.fixtures import StartCluster


async def test_range_has_the_revision_of_its_result(etcd: EtcdApi) -> None:
    """Clients list, and then watch from this revision. The agent reports a later one while the read is in flight."""
    revision = (await etcd.call("Put", key=b"a")).header.revision

    def report_later_revision(request: Request, reply: ReplyBody) -> ReplyBody:
        etcd.backend.observe_revision(revision + 4)
        return reply

    etcd.proxy.on_reply = report_later_revision
    response = await etcd.call("Range", key=b"a")
    assert (response.header.revision, len(response.kvs)) == (revision, 1)


async def test_txn_with_one_put_has_its_revision_in_both_headers(etcd: EtcdApi) -> None:
    for _ in range(2):
        response = await etcd.call("Txn", success=[{"request_put": {"key": b"a"}}])
        revision = (await etcd.call("Range", key=b"a")).kvs[0].mod_revision
        assert (response.succeeded, response.header.revision) == (True, revision)
        assert list(response.responses) == [wire.ResponseOp(response_put={"header": {"revision": revision}})]


async def test_sorted_ranges_share_a_memory_quota_until_they_are_answered(etcd: EtcdApi) -> None:
    for key in ("a", "b"):
        etcd.state.run(KvChange(Put(key, bytes(600_000))))  # a page for each
    fields = {"key": b"a", "range_end": b"c", "sort_order": 1, "sort_target": 4}
    etcd.backend.memory = Quota(1_200_000, "bytes")
    for _ in range(3):
        assert len((await etcd.call("Range", "t", **fields)).kvs) == 2
    etcd.backend.memory.acquire(((OF_TOKEN, "another"),), 720_000)
    with pytest.raises(EtcdError) as refused:
        await etcd.call("Range", "t", **fields)
    assert refused.value.code == EXHAUSTED


async def test_transaction_returns_large_ranges_as_of_their_step(start_cluster: StartCluster) -> None:
    etcd = EtcdApi(await start_cluster())
    for key in ("a/1", "a/2", "a/3"):
        etcd.state.run(KvChange(Put(key, bytes(600_000))))

    async def run(*operations: Any) -> list[list[bytes]]:
        responses = (
            await etcd.call("Txn", success=[wire.RequestOp(**{f"request_{kind}": item}) for kind, item in operations])
        ).responses
        return [[pair.key for pair in item.response_range.kvs] for item in responses if item.HasField("response_range")]

    whole = ("range", wire.RangeRequest(key=b"a/", range_end=b"a0"))
    inner = ("txn", wire.TxnRequest(success=[wire.RequestOp(request_put=wire.PutRequest(key=b"b"))]))
    assert await run(whole, ("range", wire.RangeRequest(key=b"a/3"))) == [[b"a/1", b"a/2", b"a/3"], [b"a/3"]]
    assert await run(inner, ("put", wire.PutRequest(key=b"a/4")), whole) == [[b"a/1", b"a/2", b"a/3", b"a/4"]]
    delete = ("delete_range", wire.DeleteRangeRequest(key=b"a/1", range_end=b"a/3"))
    with pytest.raises(EtcdError, match="is done, but"):
        await run(("put", wire.PutRequest(key=b"a/5")), whole, delete)
    etcd.state.run(KvChange(Put("a/1", bytes(600_000))))
    assert await run(whole, delete) == [[b"a/1", b"a/3", b"a/4", b"a/5"]]


async def test_large_ranges_continue_instead_of_restarting(start_cluster: StartCluster) -> None:
    """A large sorted range is read in pages. Each page must continue the previous one, since sorting the range again is
    slow on the leader."""
    etcd = EtcdApi(await start_cluster())
    for number in range(12):
        etcd.state.run(KvChange(Put(f"a/{number:02}", bytes([number % 3]) * 300_000)))

    async def run(**more: Any) -> tuple[list[int], bool, int]:
        response = await etcd.call("Range", key=b"a/", range_end=b"a0", **more)
        return [int(pair.key[2:]) for pair in response.kvs], response.more, response.count

    by_value = [0, 3, 6, 9, 1, 4, 7, 10, 2, 5, 8, 11]
    for order, target, expected in (
        (0, 0, [*range(12)]),
        (2, 0, [*range(11, -1, -1)]),
        (2, 3, [*range(11, -1, -1)]),
        (1, 4, by_value),
        (2, 4, by_value[8:] + by_value[4:8] + by_value[:4]),
    ):
        for limit in (0, 5, 12):
            etcd.proxy.requests.clear()
            assert await run(sort_order=order, sort_target=target, limit=limit) == (
                expected[: limit or None],
                limit == 5,
                12,
            )
            reads = [query.operation for query in etcd.proxy.queries if isinstance(query, KvRead)]
            assert sum(read.by != "key" for read in reads) <= 1
            assert all(read.skip <= 1 for read in reads)


async def test_sort_target_without_an_order_sorts_only_the_limited_keys(start_cluster: StartCluster) -> None:
    etcd = EtcdApi(await start_cluster())
    for key in "dcba":
        etcd.state.run(KvChange(Put(key, key.encode())))
    response = await etcd.call("Range", key=b"a", range_end=b"z", limit=2, sort_target=3)
    assert ([pair.key for pair in response.kvs], response.more, response.count) == ([b"c", b"b"], True, 4)
    response = await etcd.call("Range", key=b"a", range_end=b"z", limit=(1 << 63) - 1, sort_target=3)
    assert ([pair.key for pair in response.kvs], response.more) == ([b"d", b"c", b"b", b"a"], False)


async def test_oversized_transaction_is_refused_before_conversion(
    etcd: EtcdApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each list is short, but a megabyte can hold half a million operations in total."""
    monkeypatch.setattr(kv, "_operation", None)
    inner = wire.RequestOp(request_txn=wire.TxnRequest(success=[wire.RequestOp()] * 100))
    with pytest.raises(EtcdError, match="too many operations"):
        await etcd.call("Txn", success=[inner] * 100)
