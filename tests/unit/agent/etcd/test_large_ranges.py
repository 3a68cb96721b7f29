"""Ranges that are larger than the agent's memory quota, and RangeStream."""

import asyncio
import base64
import json
from collections.abc import AsyncIterator
from typing import Any, cast

import pytest

from coordd.messages.keyspace import KvChange, Put
from coordd.quotas import Quota
from coordd_agent.etcd import caller, chunks, kv
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.errors import EXHAUSTED, OUT_OF_RANGE, UNIMPLEMENTED
from coordd_agent.etcd.keys import key_of
from tests.unit.agent.etcd.grpc_client import GrpcClient, responses, resume
from tests.unit.agent.etcd.served import EtcdApi, ask, pages_read

pytestmark = pytest.mark.slow


KEYS = [b"big/\xfd%02d" % number for number in range(24)]
VALUE = bytes(400_000)
QUOTA = 8 << 20
"""Less than the size of all values."""
PREFIX: dict[str, Any] = {"key": b"big/", "range_end": b"big0"}


@pytest.fixture
async def client(etcd: EtcdApi) -> GrpcClient:
    """Return a gRPC client of a cluster that holds `KEYS`."""
    for key in KEYS:
        etcd.state.run(KvChange(Put(key_of(key), VALUE)))
    client = GrpcClient(more=kv.METHODS)
    client.backend.requests = etcd.requests
    client.backend.memory = etcd.backend.memory = Quota(QUOTA, "bytes")
    return client


async def stall(client: GrpcClient) -> int:
    """Start a range, and stop reading once its response begins."""
    client.reads = False
    stream = client.call("Range", wire.RangeRequest(**PREFIX))
    await client.wait(lambda: len(client.data(stream)) == 65_535 or client.status(stream))
    return stream


async def test_large_range_is_sent_at_one_revision_with_backpressure(client: GrpcClient, etcd: EtcdApi) -> None:
    revision, stream = etcd.state.index, await stall(client)
    assert pages_read(etcd) == len(KEYS) // 2
    assert client.backend.memory.taken < QUOTA // 2
    await etcd.call("DeleteRange", key=KEYS[-2])
    await etcd.call("Put", key=KEYS[-1], value=b"later")
    resume(client, stream)
    (response,) = await responses(client, stream)
    assert [(pair.key, pair.value == VALUE) for pair in response.kvs] == [(key, True) for key in KEYS]
    assert (response.header.revision, response.count, response.more) == (revision, len(KEYS), False)
    assert client.backend.memory.taken == 0


async def test_range_that_fits_the_buffer_is_read_once(client: GrpcClient, etcd: EtcdApi) -> None:
    (response,) = await responses(client, client.call("Range", wire.RangeRequest(**PREFIX, limit=4, sort_order=2)))
    assert ([pair.key for pair in response.kvs], response.count, response.more) == (KEYS[:-5:-1], len(KEYS), True)
    assert pages_read(etcd) == 2


async def test_compaction_during_a_large_range_fails_the_call(client: GrpcClient, etcd: EtcdApi) -> None:
    stream = await stall(client)
    await etcd.call("Compact", revision=(await etcd.call("Put", key=b"a")).header.revision)
    resume(client, stream)
    assert (await client.grpc_status(stream), client.backend.memory.taken) == (str(OUT_OF_RANGE), 0)


async def test_cancelled_large_range_frees_its_memory(client: GrpcClient) -> None:
    client.client.reset_stream(await stall(client))
    client.flush()
    await asyncio.sleep(0)
    assert client.backend.memory.taken == 0


async def test_range_above_grpc_limit_is_refused(client: GrpcClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunks, "MAX_RESPONSE_BYTES", 2_000_000)
    stream = client.call("Range", wire.RangeRequest(**PREFIX))
    assert (await client.grpc_status(stream), client.data(stream)) == (str(EXHAUSTED), b"")


async def test_each_page_has_its_own_deadline(
    client: GrpcClient, etcd: EtcdApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Clock:
        def monotonic(self) -> float:
            return 5.0 * pages_read(etcd)

    def time_left(deadline: float) -> float:
        assert deadline > Clock().monotonic(), "deadline exceeded"
        return 60.0

    monkeypatch.setattr(caller, "time", Clock())
    monkeypatch.setattr(caller, "time_left", time_left)
    assert len((await etcd.call("Range", **PREFIX, limit=8)).kvs) == 8


async def test_json_gateway_streams_a_range_above_memory_quota(client: GrpcClient, etcd: EtcdApi) -> None:
    request = {name: base64.b64encode(value).decode() for name, value in PREFIX.items()} | {"limit": 23}
    reply = await ask(etcd, "kv/range", json.dumps(request).encode())
    assert reply.status == 200
    body = json.loads(b"".join([part async for part in cast(AsyncIterator[bytes], reply.body)]))
    assert [base64.b64decode(pair["key"]) for pair in body["kvs"]] == KEYS[:23]
    assert (body["count"], body["more"], body["header"]["revision"]) == ("24", True, str(etcd.state.index))
    assert etcd.backend.memory.taken == 0


async def test_large_transaction_response_is_sent_in_slices(client: GrpcClient) -> None:
    request = wire.TxnRequest(success=[{"request_range": PREFIX | {"limit": 12}}])
    (response,) = await responses(client, client.call("Txn", request), "TxnResponse")
    assert [pair.key for pair in response.responses[0].response_range.kvs] == KEYS[:12]
    assert client.backend.memory.taken == 0


@pytest.mark.parametrize("options", [{"limit": 5, "sort_order": 1}, {"count_only": True}, {"keys_only": True}])
async def test_range_stream_merges_to_a_range(client: GrpcClient, etcd: EtcdApi, options: dict[str, Any]) -> None:
    stream = client.call("RangeStream", wire.RangeRequest(**PREFIX, **options))
    parts = [response.range_response for response in await responses(client, stream, "RangeStreamResponse")]
    assert len(parts) == (3 if "limit" in options else 1)
    assert all([field.name for field, _ in part.ListFields()] == ["kvs"] for part in parts[:-1])
    whole = wire.RangeResponse.FromString(b"".join(part.SerializeToString() for part in parts))
    assert whole == await etcd.call("Range", **PREFIX, **options)


@pytest.mark.parametrize("options", [{"sort_order": 2}, {"sort_order": 1, "sort_target": 3}, {"min_mod_revision": 1}])
async def test_range_stream_refuses_sorting_and_filters(options: dict[str, Any]) -> None:
    client = GrpcClient(more=kv.METHODS)
    stream = client.call("RangeStream", wire.RangeRequest(**PREFIX, **options))
    assert await client.grpc_status(stream) == str(UNIMPLEMENTED)
