"""gRPC on the agent's own HTTP/2 implementation, with the `h2` package as the client."""

import asyncio
import time
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any, cast

import pytest
from h2.events import ConnectionTerminated, ResponseReceived, StreamEnded, StreamReset, TrailersReceived
from h2.settings import SettingCodes

from coordd_agent.etcd.connection import http2, wire
from coordd_agent.etcd.connection.grpc import MAX_MESSAGE_BYTES, REQUEST_TIMEOUT_S
from coordd_agent.etcd.connection.http2 import KEEPALIVE_S, MAX_HEAD_BYTES, WRITE_S
from coordd_agent.etcd.connection.stream import HIGH_WATER_BYTES
from coordd_agent.httpserver.rate_limit import RateLimiter
from coordd_agent.httpserver.reply import Reply
from coordd_agent.httpserver.request import Incoming
from tests.unit.agent.etcd.grpc_client import GrpcClient, framed


@pytest.fixture
async def client() -> GrpcClient:
    return GrpcClient()


async def test_call_uses_its_token_or_the_default(client: GrpcClient) -> None:
    with_token = client.call("echo", wire.PutRequest(value=b"1"), token="secret")
    without_token = client.call("echo", wire.PutRequest(value=b"2"))
    await client.wait(lambda: client.status(with_token) and client.status(without_token))
    assert client.data(with_token) == framed(wire.PutRequest(key=b"secret", value=b"1"))
    assert client.data(without_token) == framed(wire.PutRequest(key=b"default", value=b"2"))
    assert client.status(without_token)["grpc-status"] == "0"


async def test_certificate_common_name_selects_the_token() -> None:
    for user, header, token in (("ann", "", b"that of ann"), ("ann", "secret", b"secret"), ("bob", "", b"default")):
        client = GrpcClient(user)
        number = client.call("echo", wire.PutRequest(), token=header)
        await client.wait(lambda client=client, number=number: client.status(number))
        assert client.data(number) == framed(wire.PutRequest(key=token))


async def test_large_messages_pass_both_ways_within_the_windows(client: GrpcClient) -> None:
    value = bytes(1_500_000)
    number = client.call("echo", wire.PutRequest(value=value))
    await client.wait(lambda: client.status(number))
    assert client.data(number) == framed(wire.PutRequest(key=b"default", value=value))


async def test_errors_have_their_code_and_text(client: GrpcClient) -> None:
    known, own = client.call("fail", wire.PutRequest(key=b"x")), client.call("fail", wire.PutRequest())
    missing = client.call("nothing", wire.PutRequest())
    await client.wait(lambda: client.status(known) and client.status(own) and client.status(missing))
    assert client.status(known)["grpc-status"] == "5"
    assert client.status(known)["grpc-message"] == "coordd: not here: 100 %25%0A"
    assert (client.status(own)["grpc-status"], client.status(own)["grpc-message"]) == ("11", "%C3%A9tage")
    assert client.status(missing)["grpc-status"] == "12"


@pytest.mark.parametrize("headers", [{"content_type": "text/plain"}, {"origin": "https://other.example"}])
async def test_non_grpc_request_is_answered_by_the_gateway(client: GrpcClient, headers: dict[str, str]) -> None:
    """Requests from web pages go to the gateway too, which checks their origin."""
    number = client.begin("echo?a=1", **headers)
    client.send(number, bytes(90_000))
    await client.wait(lambda: any(isinstance(event, StreamEnded) for event in client.events))
    assert client.status(number) == {":status": "201", "asked": "POST /t/echo a=1"}
    assert client.data(number) == b"x" + bytes(90_000)


async def test_oversized_gateway_body_is_refused(client: GrpcClient) -> None:
    number = client.begin("echo", content_type="text/plain")
    client.send(number, bytes(100_001), end=False)
    await client.wait(lambda: client.status(number))
    assert client.status(number)[":status"] == "413"
    assert not len(client.backend.memory)


async def test_streamed_response_is_aborted_when_the_buffer_is_full(client: GrpcClient) -> None:
    client.reads = False
    client.backend.memory.maximum = 100_000

    async def parts() -> AsyncIterator[bytes]:
        for _ in range(3):
            yield bytes(60_000)

    cast(Any, client.gateway).answer = lambda incoming: Reply(200, parts())
    client.send(client.begin("echo", content_type="application/json"), b"{}")
    await client.wait(lambda: any(isinstance(event, StreamReset) for event in client.events))
    assert sum(isinstance(event, ResponseReceived | TrailersReceived) for event in client.events) == 1
    assert not any(isinstance(event, StreamEnded) for event in client.events)
    assert not len(client.backend.memory)


async def test_response_to_a_disconnected_client_holds_no_memory() -> None:
    client, may_answer = GrpcClient(), asyncio.Event()

    async def answer(incoming: Incoming) -> Reply:
        await may_answer.wait()
        return Reply(200, bytes(300_000))

    cast(Any, client.gateway).answer = answer
    client.send(client.begin("echo", content_type="application/json"), b"{}")
    (stream,) = client.server._streams.values()
    work = cast(Any, stream.receiver)._task
    client.server.connection_lost(None)
    may_answer.set()
    await work
    assert not len(client.backend.memory)


async def test_clients_with_a_smaller_header_table_are_answered(client: GrpcClient) -> None:
    client.client.update_settings({SettingCodes.HEADER_TABLE_SIZE: 0})
    client.flush()
    number = client.call("echo", wire.PutRequest(value=b"1"))
    assert await client.grpc_status(number) == "0"


@pytest.mark.parametrize(
    ("begin", "code"),
    [
        (b"\0" + (MAX_MESSAGE_BYTES + 1).to_bytes(4, "big"), "8"),
        (b"\1\0\0\0\1x", "12"),
        (b"\0\0\0\0\2\xff\xff", "13"),
        (b"", "13"),
    ],
    ids=["too large", "compressed", "no message of that kind", "none"],
)
async def test_unreadable_message_is_refused(client: GrpcClient, begin: bytes, code: str) -> None:
    number = client.begin("echo")
    client.send(number, begin)
    assert await client.grpc_status(number) == code


async def test_stream_continues_until_the_client_closes_it(client: GrpcClient) -> None:
    number = client.begin("count")
    for _ in range(2):
        client.send(number, framed(wire.PutRequest(lease=2)), end=False)
    two = framed(wire.PutRequest(lease=0)) + framed(wire.PutRequest(lease=1))
    await client.wait(lambda: client.data(number) == 2 * two)
    assert not client.status(number)
    client.client.end_stream(number)
    await client.wait(lambda: client.status(number))


async def test_client_that_does_not_read_blocks_only_its_stream(client: GrpcClient) -> None:
    client.reads = False
    slow = client.call("count", wire.PutRequest(lease=100_000, value=bytes(30_000)))
    await client.wait(lambda: client.sent > 60_000)
    for _ in range(100):
        await asyncio.sleep(0)
    stream = client.server._streams[slow]
    assert len(stream._unsent) < 2 * HIGH_WATER_BYTES
    client.client.increment_flow_control_window(1 << 20)
    client.reads = True
    other = client.call("echo", wire.PutRequest())
    await client.wait(lambda: client.status(other))
    client.client.reset_stream(slow)
    await client.wait(lambda: slow not in client.server._streams)


async def test_protocol_violation_closes_the_connection() -> None:
    frames = {
        "a frame that is too large": b"\xff\xff\xff\0\0\0\0\0\1",
        "data without a stream": b"\0\0\1\0\0\0\0\0\7x",
        "a stream of the server": b"\0\0\0\1\4\0\0\0\2",
        "a block that continues on another stream": b"\0\0\0\1\0\0\0\0\1" + b"\0\0\0\x09\4\0\0\0\3",
        "headers that can't be read": b"\0\0\1\1\4\0\0\0\1\xff",
        "a window that is too wide": 2 * b"\0\0\4\x08\0\0\0\0\0\x7f\xff\xff\xff",
        "a ping of another size": b"\0\0\1\6\0\0\0\0\0x",
        "a block of empty pieces": b"\0\0\0\1\0\0\0\0\1" + b"\0\0\0\x09\0\0\0\0\1",
        "padding that is longer than the frame": b"\0\0\2\1\x0c\0\0\0\1\5x",
    }
    for name, frame in frames.items():
        client = GrpcClient()
        client.flush()
        client.server.data_received(frame)
        assert client.closed, name
        assert any(isinstance(event, ConnectionTerminated) for event in client.events), name


async def test_endless_headers_close_the_connection(client: GrpcClient) -> None:
    client.flush()
    client.server.data_received(b"\0\0\0\1\0\0\0\0\1")
    piece = b"\0\x10\0\x09\0\0\0\0\1" + bytes(0x1000)
    for _ in range(MAX_HEAD_BYTES // 0x1000 + 1):
        client.server.data_received(piece)
    assert client.closed


async def test_unreadable_message_ends_its_method(client: GrpcClient) -> None:
    number = client.begin("count")
    client.flush()
    call = cast(Any, client.server._streams[number].receiver)
    task = call._task
    client.send(number, b"\1\0\0\0\1x", end=False)
    await client.wait(task.done)
    assert client.status(number)["grpc-status"] == "12"


async def test_partial_requests_count_against_the_memory_quota(client: GrpcClient) -> None:
    client.backend.memory.maximum = 160_000
    begun = b"\0" + (60_000).to_bytes(4, "big") + bytes(50_000)
    numbers = [client.begin("echo") for _ in range(3)]
    for number, size in zip(numbers, (len(begun), len(begun), 16_000), strict=True):
        client.send(number, begun[:size], end=False)
    assert 0 < len(client.backend.memory) - 2 * len(begun) < 3 * http2.STREAM_BYTES
    assert await client.grpc_status(numbers[2]) == "8"
    client.client.reset_stream(numbers[0])
    client.flush()
    client.server.connection_lost(None)
    assert not len(client.backend.memory)


async def test_unread_replies_are_bounded(client: GrpcClient) -> None:
    client.reads = False
    client.call("echo", wire.PutRequest(value=bytes(400_000)))
    await client.wait(lambda: len(client.backend.memory) > 700_000)
    refused = client.call("echo", wire.PutRequest(value=bytes(300_000)))
    client.backend.memory.maximum = 1_000_000
    assert await client.grpc_status(refused) == "8"
    check_timeouts_after(client, WRITE_S + 1)
    await client.wait(lambda: not client.server._streams)
    assert not len(client.backend.memory)


def check_timeouts_after(client: GrpcClient, seconds: float) -> None:
    client.server._check_timeouts(time.monotonic() + seconds)


async def test_only_unary_calls_time_out_without_a_request(client: GrpcClient) -> None:
    client.call("count", wire.PutRequest())
    watching, begun = client.begin("count"), client.begin("echo")
    client.flush()
    check_timeouts_after(client, REQUEST_TIMEOUT_S / 2)
    assert begun in client.server._streams
    check_timeouts_after(client, REQUEST_TIMEOUT_S + 1)
    assert begun not in client.server._streams
    assert watching in client.server._streams, "a stream may be idle"


async def test_silent_client_is_pinged_and_then_disconnected(client: GrpcClient) -> None:
    client.begin("count")
    client.flush()
    client.server._received_at -= KEEPALIVE_S
    client.server.expire()
    await asyncio.sleep(0)  # the PING is sent
    client.flush()
    client.server.expire()
    assert not client.closed
    client.server._received_at -= KEEPALIVE_S
    client.server._pinged_at -= KEEPALIVE_S
    client.server.expire()
    for elapsed_s, is_closed in ((60, False), (12 * 60, False), (2 * 60 + 1, True)):
        client.server._received_at -= elapsed_s
        client.server._pinged_at -= elapsed_s
        client.server.expire()
        assert client.closed == is_closed


async def test_client_with_a_full_socket_is_disconnected_after_15_minutes(client: GrpcClient) -> None:
    client.begin("count")
    client.flush()
    client.server.pause_writing()
    for elapsed_s, is_silent, is_closed in (
        (50, False, False),
        (11, True, False),
        (13 * 60, True, False),
        (60, True, True),
    ):
        client.server._slow_since -= elapsed_s
        client.server.expire()
        assert (client.server.is_silent(), client.closed) == (is_silent, is_closed)


async def test_window_updates_flush_streams_once_per_read(client: GrpcClient) -> None:
    """One SETTINGS frame may set the initial window thousands of times."""
    for _ in range(100):
        client.begin("count")
    client.flush()
    flushes = 0

    def flush_all() -> None:
        nonlocal flushes
        flushes += 1

    client.server._flush_all = flush_all
    client.server.data_received(
        b"\0\x2e\xe0\4\0\0\0\0\0" + 2000 * b"\0\4\0\0\xff\xff" + 100 * b"\0\0\4\x08\0\0\0\0\0\0\0\0\1"
    )
    assert flushes == 1


async def test_closed_connection_ignores_input(client: GrpcClient) -> None:
    client.flush()
    client.begin("count")
    begun = client.client.data_to_send()
    client.server.close()
    client.server.data_received(begun)
    assert not client.server._streams


async def test_require_leader_fails_without_a_leader(client: GrpcClient) -> None:
    leads, lost = True, asyncio.Event()

    async def answers() -> bool:
        return leads

    client.backend.health = cast(Any, SimpleNamespace(has_leader=answers, wait_for_leader_loss=lost.wait))
    watching, other = client.begin("count", hasleader="true"), client.begin("count")
    called = client.call("echo", wire.PutRequest(), hasleader="true")
    assert await client.grpc_status(called) == "0"
    leads = False
    lost.set()
    await client.wait(lambda: client.status(watching))
    refused = client.call("echo", wire.PutRequest(), hasleader="true"), client.begin("count", hasleader="true")
    await client.wait(lambda: all(map(client.status, refused)))
    assert {client.status(number)["grpc-status"] for number in (watching, *refused)} == {"14"}
    assert not client.status(other)


async def test_rate_limit_applies_except_to_management_tokens(client: GrpcClient) -> None:
    client.backend.rates = RateLimiter(1, client.backend.authorizers.is_known_management, lambda: 0.0)
    numbers = [client.call("echo", wire.PutRequest(), token=token) for token in ("a", "a", "a", "root")]
    await client.wait(lambda: all(map(client.status, numbers)))
    assert [client.status(number)["grpc-status"] for number in numbers] == ["0", "0", "8", "0"]
