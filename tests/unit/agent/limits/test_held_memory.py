"""What open requests and caches hold is counted, or is not held at all."""

import asyncio
import contextlib
import json
from urllib.parse import quote

import msgspec
import pytest

from coordd.messages.client import Read, RenewSession, Subscribe
from coordd.messages.command import Register, Step
from coordd.messages.query import ReadTransaction
from coordd_agent.etcd import caller
from coordd_agent.etcd.connection import wire
from coordd_agent.httpserver import server
from coordd_agent.views import table as view_table
from tests.support.costly.requests import Frame, Grpc, Http, length_delimited
from tests.support.costs import measured, memory_cap
from tests.unit.agent.limits.probe import OPERATOR, TENANT, Probe, head, probe, upload

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("virtual_time")]

MIB = 1 << 20
WATCH = "etcdserverpb.Watch/Watch"
BLOCKING = "index=1000000&wait=10m"


def http_memory() -> int:
    return sum(memory.taken for memory in {listener.memory for listener in server._LISTENERS})


async def held_by(agent: Probe, data: bytes) -> tuple[int, int]:
    """Return the memory that an open request takes, and how much of it is charged."""
    await agent.send(Http("GET", f"/v1/catalog/nodes?{BLOCKING}"))
    _, stream = agent.connect()
    with contextlib.closing(stream):
        with measured() as cost:
            stream.write(data)
            await asyncio.sleep(0.01)
        charged = http_memory()
    await asyncio.sleep(5)
    assert not http_memory()
    return cost.retained, charged


@pytest.mark.parametrize("token", ["", "unknown", TENANT])
async def test_denied_snapshot_is_not_buffered(token: str) -> None:
    request = Http("PUT", "/v1/snapshot", bytes(32 * MIB))
    async with probe() as agent:
        small = await agent.send(request._replace(body=b"a"), token)
        with measured() as cost:
            assert await agent.send(request, token) == small
        assert small.status == "403"
        assert cost.peak < 4 * MIB
        assert not http_memory()


async def test_allowed_snapshot_is_read() -> None:
    async with probe() as agent:
        request = Http("PUT", "/v1/snapshot?stale", bytes(2 * MIB))
        assert (await agent.send(request, OPERATOR)).text == "stale not allowed for restore"


async def test_blocking_query_does_not_keep_its_body() -> None:
    request = Http("GET", f"/v1/catalog/nodes?{BLOCKING}", bytes(500_000))
    async with probe() as agent:
        taken, charged = await held_by(agent, head(request) + request.body)
    assert taken < 200_000
    assert not charged


async def test_blocking_query_is_charged_for_a_large_head() -> None:
    tag = quote("a" * 15_000 + "\U0001f600")
    async with probe() as agent:
        _, charged = await held_by(agent, head(Http("GET", f"/v1/catalog/nodes?{BLOCKING}&tag={tag}")))
    assert charged > 4 * 15_000


async def test_upload_in_tiny_chunks_takes_what_it_is_charged() -> None:
    data = head(Http("PUT", "/v1/kv/a"), framing="Transfer-Encoding: chunked") + b"2\r\naa\r\n" * 50_000
    async with probe() as agent:
        taken, charged = await held_by(agent, data)
    assert charged == 100_000
    assert taken < 4 * charged


async def test_unused_views_are_bounded_by_the_memory_of_their_queries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(view_table, "MAX_UNUSED", 64)  # 1 MiB
    async with probe() as agent:
        for number in range(64):
            url = f"/v1/health/service/{number}{'a' * 2000}%F0%9F%98%80?cached"
            assert (await agent.send(Http("GET", url))).status == "200"
        assert len(agent.host.agent._subscriptions) < 32


async def test_plans_do_not_keep_large_heads() -> None:
    async with probe() as agent:
        with measured() as cost:
            for number in range(24):
                url = f"/v1/catalog/nodes?a={number}{'a' * 15_000}%F0%9F%98%80"
                assert (await agent.send(Http("GET", url))).status == "200"
    assert cost.retained < MIB


async def test_socket_refuses_too_many_values_before_decoding() -> None:
    request = Frame(msgspec.msgpack.encode(RenewSession("a", ("aa",) * 500_000)))
    async with probe() as agent:
        with measured() as cost:
            outcome = await agent.send(request)
    assert outcome == ("invalid", "more than 32768 values in one request")
    assert cost.peak < 8 * MIB


async def test_query_with_a_registration_is_invalid() -> None:
    query = ReadTransaction((Step(change=Register("a", "a")),))
    async with probe() as agent:
        for body in (Read(query), Subscribe(1, query)):
            assert (await agent.send(Frame(msgspec.msgpack.encode(body)))).status == "invalid"
        frame = Frame(msgspec.msgpack.encode(Read(query)))
        assert "sent as a command" in (await agent.send(Http("POST", "/v1/coordd/request", frame.encoded("")))).text


async def test_transaction_of_empty_comparisons_is_refused_before_decoding() -> None:
    request = Grpc("etcdserverpb.KV/Txn", length_delimited(1, b"") * 1_000_000)
    async with probe() as agent:
        with memory_cap(32 * MIB):  # tracing does not see protobuf's memory
            assert await agent.send(request) == ("3", "etcdserver: too many operations in txn request")


async def test_overlong_range_bounds_select_the_same_keys() -> None:
    tail = b"\xff" * 500_000
    async with probe() as agent:
        for key in (b"a1", b"a2", b"a3"):
            await agent.host.etcd("etcdserverpb.KV/Put", TENANT, key=key)
        message = wire.RangeRequest(key=b"a1" + tail, range_end=b"a2" + tail).SerializeToString()
        with agent.host.grpc("etcdserverpb.KV/Range", TENANT) as call, measured() as cost:
            await upload(call, message)
            response = wire.RangeResponse.FromString(await call.receive())
    assert [pair.key for pair in response.kvs] == [b"a2"]
    assert cost.peak < 8 * MIB


async def test_open_stream_is_charged_for_its_last_large_message() -> None:
    async with probe() as agent:
        memory = next(each for each in server._LISTENERS if each.address.endswith(":2379"))._answers.cluster.memory
        with agent.host.grpc(WATCH) as call:
            await upload(call, length_delimited(99, bytes(MIB)), last=False)
            await asyncio.sleep(0.1)
            assert memory.taken > MIB
            call.send(b"")
            await asyncio.sleep(0.1)
            assert memory.taken < MIB // 10


async def test_watches_of_all_streams_share_a_memory_quota(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(caller, "MAX_WATCH_BYTES", 64 * 1024)
    request = wire.WatchRequest(create_request={"key": b"a"}).SerializeToString()
    async with probe() as agent:
        for _ in range(2):  # closed streams release their share
            reasons = []
            with contextlib.ExitStack() as stack:
                for _ in range(10):
                    call = stack.enter_context(agent.host.grpc(WATCH, TENANT))
                    call.send(request)
                    reasons.append(wire.WatchResponse.FromString(await call.receive()).cancel_reason)
            assert reasons[:7] == [""] * 7
            assert "too many bytes of watches with this token" in reasons[-1]
            await asyncio.sleep(1)


async def test_large_registration_needs_a_permission_first() -> None:
    checks = [{"Name": f"a{number}", "Notes": "a", "Status": "passing"} for number in range(400)]
    request = Http("PUT", "/v1/catalog/register", json.dumps({"Node": "a1", "Address": "a", "Checks": checks}).encode())
    async with probe() as agent:
        with measured(memory=False) as cost:
            assert (await agent.send(request)).status == "403"
        assert cost.steps < 20_000
        assert (await agent.send(request, TENANT)).status == "200"
