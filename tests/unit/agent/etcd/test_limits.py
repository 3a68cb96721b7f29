"""Limits of size and count on etcd's API, and details of responses in which clients see them."""

from typing import Any

import pytest

from coordd.messages.client import Renewed, RenewSession
from coordd.messages.keyspace import SetHistory
from coordd.state.limits import Limits
from coordd_agent.etcd.errors import OUT_OF_RANGE, EtcdError
from coordd_agent.runtime.limits import REFUSALS
from tests.support.state.ranges import put_all
from tests.unit.agent.etcd.served import EtcdApi

PREFIX: dict[str, Any] = {"key": b"a/", "range_end": b"a0"}


def nested(depth: int) -> dict[str, Any]:
    request: dict[str, Any] = {"success": [{"request_put": {"key": b"deep"}}]}
    for _ in range(depth - 1):
        request = {"success": [{"request_txn": request}]}
    return request


async def refused_at(limit: str, etcd: EtcdApi, method: str, **fields: Any) -> EtcdError:
    """Return the error of a call that must be counted once as a refusal at this limit."""
    before = REFUSALS.counts.copy()
    with pytest.raises(EtcdError) as refused:
        await etcd.call(method, **fields)
    assert REFUSALS.counts - before == {limit: 1}
    return refused.value


@pytest.mark.parametrize("ttl", [86_460, 9_000_000_000])
async def test_lease_ttl_reaches_etcds_maximum(etcd: EtcdApi, ttl: int) -> None:
    lease = (await etcd.call("LeaseGrant", TTL=ttl)).ID
    assert ttl == (await etcd.call("LeaseKeepAlive", ID=lease)).TTL
    assert (await etcd.call("LeaseTimeToLive", ID=lease)).grantedTTL == ttl


async def test_longer_lease_ttl_gets_etcds_error(etcd: EtcdApi) -> None:
    error = await refused_at("lease_ttl", etcd, "LeaseGrant", TTL=9_000_000_001)
    assert (error.code, error.text) == (OUT_OF_RANGE, "etcdserver: too large lease TTL")


@pytest.mark.parametrize(("left_ms", "seconds"), [(59_999, 59), (300, 0)])
async def test_time_to_live_rounds_down(etcd: EtcdApi, left_ms: int, seconds: int) -> None:
    lease = (await etcd.call("LeaseGrant", TTL=60)).ID
    etcd.proxy.on_request = lambda request: Renewed(left_ms) if isinstance(request.body, RenewSession) else None
    response = await etcd.call("LeaseTimeToLive", ID=lease)
    assert (response.TTL, response.grantedTTL) == (seconds, 60)


async def test_value_of_etcds_largest_request_is_stored(etcd: EtcdApi) -> None:
    await etcd.call("Put", key=b"k" * 2_048, value=bytes(1_572_864))
    assert len((await etcd.call("Range", key=b"k" * 2_048)).kvs[0].value) == 1_572_864
    error = await refused_at("request_bytes", etcd, "Put", key=b"k", value=bytes(1_572_865))
    assert error.text == "etcdserver: request is too large"
    await refused_at("key_size", etcd, "Put", key=b"k" * 2_049)


async def test_transactions_nest_as_deep_as_protobuf_decodes(etcd: EtcdApi) -> None:
    await etcd.call("Txn", **nested(49))
    assert (await etcd.call("Range", key=b"deep")).count == 1


async def test_key_in_an_error_is_not_taken_for_a_limit(etcd: EtcdApi) -> None:
    before = REFUSALS.counts.total()
    with pytest.raises(EtcdError, match="duplicate key"):
        await etcd.call("Txn", success=[{"request_put": {"key": b"a key has 1 to"}}] * 2)
    assert REFUSALS.counts.total() == before


async def test_responses_before_first_write_have_previous_revision(etcd: EtcdApi) -> None:
    old = (await etcd.call("Put", key=b"a")).header.revision
    await etcd.call("LeaseGrant", TTL=60)  # leaves a gap between revisions
    read, put = {"request_range": {"key": b"a"}}, {"request_put": {"key": b"b"}}
    no_change = {"request_delete_range": {"key": b"missing"}}
    response = await etcd.call("Txn", success=[read, no_change, {"request_txn": {"success": [read, put]}}, read])
    first, second, inner, last = (getattr(step, step.WhichOneof("response")) for step in response.responses)
    steps = first, second, inner.responses[0].response_range, inner.responses[1].response_put, last
    assert [step.header.revision for step in steps] == [old] * 3 + [old + 2] * 2
    response = await etcd.call("Txn", success=[read, no_change])
    assert response.responses[0].response_range.header.revision == response.header.revision == old + 2


@pytest.mark.slow
async def test_delete_range_removes_more_than_10000_keys_at_one_revision(etcd: EtcdApi) -> None:
    put_all(etcd.state, [b"a/%05d" % number for number in range(10_001)])
    response = await etcd.call("DeleteRange", **PREFIX)
    revision = response.header.revision
    counts = [(await etcd.call("Range", **PREFIX, count_only=True, revision=revision - n)).count for n in (1, 0)]
    assert (response.deleted, counts) == (10_001, [10_001, 0])


async def test_lease_holds_more_than_1024_keys(etcd: EtcdApi) -> None:
    lease = (await etcd.call("LeaseGrant", TTL=60)).ID
    for batch in range(9):
        puts = [{"request_put": {"key": b"a/%d/%d" % (batch, number), "lease": lease}} for number in range(128)]
        await etcd.call("Txn", success=puts)
    assert len((await etcd.call("LeaseTimeToLive", ID=lease, keys=True)).keys) == 1_152
    await etcd.call("LeaseRevoke", ID=lease)
    assert (await etcd.call("Range", **PREFIX)).count == 0


async def test_keys_of_one_deletion_and_of_a_lease_are_limited(etcd: EtcdApi) -> None:
    etcd.state.machine._rows.limits = Limits(keys_deleted_at_once=2)
    lease = (await etcd.call("LeaseGrant", TTL=60)).ID
    for key in (b"a/1", b"a/2"):
        await etcd.call("Put", key=key, lease=lease)
    await refused_at("lease_keys", etcd, "Put", key=b"a/3", lease=lease)
    await etcd.call("Put", key=b"a/3")
    await refused_at("deleted_keys", etcd, "DeleteRange", **PREFIX)


async def test_delete_range_returns_previous_values_that_fit_the_history(etcd: EtcdApi) -> None:
    keys = [b"a/%d" % number for number in range(5)]
    put_all(etcd.state, keys, bytes(1_000_000))
    etcd.state.done(SetHistory(keep_bytes=8 << 20))
    await refused_at("previous_values", etcd, "DeleteRange", **PREFIX, prev_kv=True)
    etcd.state.done(SetHistory())
    response = await etcd.call("DeleteRange", **PREFIX, prev_kv=True)
    assert [(pair.key, len(pair.value)) for pair in response.prev_kvs] == [(key, 1_000_000) for key in keys]
    assert (response.deleted, response.header.revision) == (5, etcd.state.index)
    assert (await etcd.call("Range", **PREFIX)).count == 0
