"""The HTTP/1 server on real sockets: request parsing, pipelining, timeouts and memory limits."""

import asyncio
import math
import socket
from collections.abc import AsyncGenerator, AsyncIterator

import pytest

from coordd.errors import InUseError
from coordd_agent.httpserver import protocol as connection_module
from coordd_agent.httpserver import server as server_module
from coordd_agent.httpserver.reply import Reply, plain
from coordd_agent.httpserver.request import Incoming
from coordd_agent.httpserver.server import HttpServer, bind
from coordd_agent.settings import HttpSettings
from tests.support.waiting import eventually
from tests.unit.agent.httpserver.echo import LIMIT, Echo, connect, request, serving, talk

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _frequent_deadline_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_module, "DEADLINE_CHECK_S", 0.01)


@pytest.fixture
def quick_disconnect(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the time for which the server treats a disconnected client as half-closed."""
    monkeypatch.setattr(connection_module, "HALF_CLOSED_S", 0.05)


@pytest.fixture
def echo() -> Echo:
    return Echo()


@pytest.fixture
async def server(echo: Echo) -> AsyncIterator[HttpServer]:
    async with serving(echo=echo) as (server, _):
        yield server


@pytest.mark.processes
async def test_request_may_arrive_byte_by_byte(server: HttpServer, echo: Echo) -> None:
    whole = request("/a?b=c", "PUT", "X-Some: Thing", body=b"body")
    assert (await talk(server, whole)).endswith(b"\r\n\r\n/a body")
    assert (await talk(server, *(whole[at : at + 1] for at in range(len(whole))))).endswith(b"/a body")
    assert [(seen.method, seen.query, seen.headers["x-some"]) for seen in echo.seen] == [("PUT", b"b=c", "Thing")] * 2


async def test_non_ascii_target_is_percent_encoded(server: HttpServer, echo: Echo) -> None:
    await talk(server, request("/größe?dc=ä", "PUT", body="ü".encode()))
    assert [(seen.path, seen.query, seen.body) for seen in echo.seen] == [
        (b"/gr%C3%B6%C3%9Fe", b"dc=%C3%A4", "ü".encode())
    ]


async def test_pipelined_requests_are_answered_in_order(server: HttpServer, echo: Echo) -> None:
    echo.go.set()
    paths = ["/slow", *(f"/{number}" for number in range(50))]
    sent = b"".join(request(path, close=path == "/49") for path in paths)
    received = await talk(server, sent)
    bodies = [part.split(b"\r\n\r\n")[1].strip() for part in received.split(b"HTTP/1.1 200 OK")[1:]]
    assert bodies == [b"at last", *(b"/%d" % number for number in range(50))]


async def test_chunked_body_is_decoded(server: HttpServer) -> None:
    head = request("/a", "PUT", "Transfer-Encoding: chunked")
    assert (await talk(server, head, b"3\r\nabc\r\n", b"2\r\nde\r\n0\r\n\r\n")).endswith(b"/a abcde")


@pytest.mark.processes
@pytest.mark.parametrize(
    "offer",
    [
        ("Connection: Upgrade, HTTP2-Settings", "Upgrade: h2c", "HTTP2-Settings: AAMAAABkAAQAoAAAAAIAAAAA"),
        ("connection: upgrade", "upgrade: websocket"),
        ("Upgrade: TLS/1.3, h2c", "Connection: keep-alive, Upgrade"),
    ],
)
@pytest.mark.parametrize("chunked", [False, True])
@pytest.mark.parametrize("piece", [30, 10_000])
async def test_upgrade_header_is_ignored(
    server: HttpServer, echo: Echo, offer: tuple[str, ...], chunked: bool, piece: int
) -> None:
    """`piece` is the number of bytes per write."""
    if chunked:
        first = request("/a?b=c", "PUT", *offer, "Transfer-Encoding: chunked", close=False) + b"4\r\nbody\r\n0\r\n\r\n"
    else:
        first = request("/a?b=c", "PUT", *offer, "X-Some: Thing", body=b"body", close=False)
    sent = first + request("/get", "GET", *offer, close=False) + request("/last", "PUT", body=b"more")
    received = await talk(server, *(sent[at : at + piece] for at in range(0, len(sent), piece)))
    assert received.count(b"HTTP/1.1 200 OK") == 3
    assert [(seen.method, seen.path, seen.query, seen.body) for seen in echo.seen] == [
        ("PUT", b"/a", b"b=c", b"body"),
        ("GET", b"/get", b"", b""),
        ("PUT", b"/last", b"", b"more"),
    ]


async def test_upgrade_header_does_not_bypass_limits(server: HttpServer, echo: Echo) -> None:
    offer = ("Connection: Upgrade", "Upgrade: h2c")
    assert b" 413 " in await talk(server, request("/", "PUT", *offer, body=b"x" * (LIMIT + 1), close=False))
    many = (f"X-{number}: 1" for number in range(200))
    assert b" 431 " in await talk(server, request("/", "PUT", *many, *offer, body=request("/b"), close=False))
    assert not echo.seen
    close = request("/a", "PUT", "Upgrade: h2c", "Connection: Upgrade, close", body=b"body", close=False)
    assert (await talk(server, close)).endswith(b"/a body")


async def test_connect_opens_no_tunnel(server: HttpServer, echo: Echo) -> None:
    received = await talk(server, b"CONNECT other:80 HTTP/1.1\r\nHost: other:80\r\n\r\n" + request("/inner"))
    assert received.count(b"HTTP/1.1") == 1
    assert [seen.method for seen in echo.seen] == ["CONNECT"]


async def test_trailers_are_dropped(server: HttpServer, echo: Echo) -> None:
    head = request("/a", "PUT", "Transfer-Encoding: chunked", "X-Own: 1", close=False)
    trailers = b"X-Consul-Namespace: a\r\nX-Consul-Token: b\r\n\r\n"
    sent = head + b"2\r\nab\r\n0\r\n" + trailers + request("/b")
    for piece in (10, len(sent)):
        await talk(server, *(sent[at : at + piece] for at in range(0, len(sent), piece)))
        assert [sorted(seen.headers) for seen in echo.seen] == [
            ["host", "transfer-encoding", "x-own"],
            ["connection", "host"],
        ]
        echo.seen.clear()


async def test_connection_close_trailer_is_confirmed_in_the_response(server: HttpServer, echo: Echo) -> None:
    head = request("/a", "PUT", "Transfer-Encoding: chunked", close=False)
    received = await talk(server, head + b"2\r\nab\r\n0\r\nConnection: close\r\n\r\n" + request("/b"))
    assert received.count(b"HTTP/1.1") == 1
    assert b"Connection: close" in received, "the client must learn that it has to resend the second request"
    assert [seen.path for seen in echo.seen] == [b"/a"]


async def test_body_framing_is_bounded(server: HttpServer, echo: Echo) -> None:
    head = request("/a", "PUT", "Transfer-Encoding: chunked")
    for endless in (b"0\r\nX: ", b"1;x="):
        assert (await talk(server, head, endless, *[b"a" * 8_000] * 3)).startswith(b"HTTP/1.1 431 ")
    assert not echo.seen


async def test_unknown_transfer_coding_is_refused(server: HttpServer, echo: Echo) -> None:
    sent = request("/a", "PUT", "Transfer-Encoding: gzip, chunked") + b"2\r\nab\r\n0\r\n\r\n"
    assert (await talk(server, sent)).startswith(b"HTTP/1.1 501 ")
    assert not echo.seen


@pytest.mark.parametrize(
    "sent",
    [
        [request("/", "PUT", body=b"x" * (LIMIT + 1))],
        [request("/", "PUT", "Transfer-Encoding: chunked"), b"3e9\r\n" + b"x" * 1001 + b"\r\n0\r\n\r\n"],
        [request("/", "PUT", "Expect: 100-continue", "Content-Length: 1001")],
        [request("/", "PUT", "Transfer-Encoding: chunked"), *[b"ffff\r\n" + b"x" * 65535 + b"\r\n"] * 3],
    ],
    ids=["length", "chunks", "asks first", "endless"],
)
async def test_oversized_body_is_refused(sent: list[bytes], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_module, "MAX_IGNORED_BYTES", 100_000)
    async with serving() as (server, echo):
        received = await talk(server, *sent)
        assert received.startswith(b"HTTP/1.1 413 ")
        assert received.count(b"HTTP/1.1") == 1
        assert not echo.seen


async def test_expect_header_gets_100_continue(server: HttpServer) -> None:
    received = await talk(server, request("/a", "PUT", "Expect: 100-continue", "Content-Length: 2"), b"ok")
    assert received.startswith(b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK")


@pytest.mark.parametrize("first", ["/slow", "/later", "/quick"])
async def test_pipelined_expect_header_gets_100_continue_in_order(server: HttpServer, echo: Echo, first: str) -> None:
    reader, writer = await connect(server)
    asks = request("/a", "PUT", "Expect: 100-continue", "Content-Length: 2")
    writer.write(request(first, close=False) + asks)
    await eventually(lambda: bool(echo.seen))
    echo.go.set()
    echo.later.set_result(plain(200, "at last"))
    async with asyncio.timeout(60):
        assert (await reader.readuntil(b"HTTP/1.1 100 Continue\r\n\r\n")).startswith(b"HTTP/1.1 200 OK")
        writer.write(b"ok")
        assert (await reader.read()).endswith(b"/a ok")
    writer.close()


@pytest.mark.parametrize(
    ("sent", "status"),
    [
        (b"nonsense\r\n\r\n", 400),
        (b"\x16\x03\x01\x00\xa5\x01\x00\x00\xa1\x03\x03", 400),
        (request("/", "PUT", "Content-Length: 1", "Transfer-Encoding: chunked"), 400),
        (request("/", "PUT", "Content-Length: 99999999999999999999999999"), 400),
        (request("/" + "a" * 20_000), 431),
        (b"GET / HTTP/1.1\r\nX: " + b"a" * 20_000, 431),
        (request("/", "GET", *(f"X-{number}: 1" for number in range(200))), 431),
    ],
    ids=["nonsense", "tls", "two lengths", "huge length", "long path", "endless header", "many headers"],
)
async def test_malformed_request_is_refused(server: HttpServer, echo: Echo, sent: bytes, status: int) -> None:
    assert (await talk(server, sent)).startswith(b"HTTP/1.1 %d " % status)
    assert not echo.seen


async def test_slow_clients_are_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_module, "HEAD_S", 0.05)
    monkeypatch.setattr(connection_module, "BODY_S", 0.05)
    async with serving() as (server, _):
        assert (await talk(server, b"GET / HTTP/1.1\r\nHost:")).startswith(b"HTTP/1.1 408 ")
        assert (await talk(server, request("/", "PUT", "Content-Length: 9") + b"some")).startswith(b"HTTP/1.1 408 ")


@pytest.mark.parametrize("first", ["/slow", "/later", "/quick"])
@pytest.mark.parametrize("part", [b"GET / HTTP/1.1\r\nHost:", request("/", "PUT", "Content-Length: 9") + b"some"])
async def test_slow_pipelined_clients_are_disconnected(
    first: str, part: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_module, "HEAD_S", 0.05)
    monkeypatch.setattr(connection_module, "BODY_S", 0.05)
    async with serving() as (server, echo):
        echo.go.set()
        echo.later.set_result(plain(200, "at last"))
        assert b"HTTP/1.1 408 " in await talk(server, request(first, close=False) + part)


async def test_blocking_request_keeps_its_time_when_others_are_pipelined(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_module, "HEAD_S", 0.02)
    async with serving() as (server, echo):
        reader, writer = await connect(server)
        writer.write(request("/slow", close=False))
        await eventually(lambda: echo.waiting == 1)
        writer.write(request("/next"))
        await asyncio.sleep(0.2)  # ten times the header timeout
        echo.go.set()
        async with asyncio.timeout(60):
            received = await reader.read()
        assert (received.count(b"HTTP/1.1 200 OK"), received[-6:]) == (2, b"/next ")
        writer.close()


@pytest.mark.processes
async def test_idle_connection_is_closed() -> None:
    async with serving(HttpSettings(idle_s=1)) as (server, _):
        assert (await talk(server, request(close=False))).endswith(b"/ ")


@pytest.mark.parametrize("path", ["/slow", "/later", "/quick"])
@pytest.mark.parametrize("more", [0, 1])
async def test_half_closed_client_is_answered(path: str, more: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_module, "HALF_CLOSED_S", 60.0)
    async with serving() as (server, echo):
        reader, writer = await connect(server)
        writer.write(request(path, close=False) + request("/last", close=False) * more)
        writer.write_eof()
        await eventually(lambda: bool(echo.seen))
        await asyncio.sleep(0.05)  # let the EOF arrive
        echo.go.set()
        echo.later.set_result(plain(200, "at last"))
        async with asyncio.timeout(60):
            received = await reader.read()
        assert received.count(b"HTTP/1.1 200 OK") == 1 + more
        writer.close()


@pytest.mark.usefixtures("quick_disconnect")
async def test_disconnect_cancels_a_read_but_not_a_write(server: HttpServer, echo: Echo) -> None:
    for method in ("GET", "PUT"):
        _, writer = await connect(server)
        writer.write(request("/slow", method))
        await eventually(lambda: echo.waiting == 1)
        writer.close()
        await eventually(lambda: not len(server))
        if method == "GET":
            await eventually(lambda: not echo.waiting)
    assert (echo.waiting, echo.cancelled) == (1, 1)
    echo.go.set()
    await eventually(lambda: not echo.waiting)


@pytest.mark.usefixtures("quick_disconnect")
async def test_stream_is_sent_in_chunks_and_cancelled_on_disconnect(server: HttpServer, echo: Echo) -> None:
    reader, writer = await connect(server)
    writer.write(request("/stream"))
    assert b"Transfer-Encoding: chunked" in await reader.readuntil(b"\r\n\r\n")
    assert await reader.readuntil(b"one\r\n") == b"3\r\none\r\n"
    writer.close()
    await eventually(lambda: echo.cancelled == 1)
    echo.go.set()
    assert (await talk(server, request("/stream"))).endswith(b"3\r\none\r\n3\r\ntwo\r\n0\r\n\r\n")


async def test_pipelined_large_responses_all_arrive(
    server: HttpServer, echo: Echo, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(echo, "answer", lambda incoming: Reply(200, bytes(20_000_000)))
    reader, writer = await connect(server)
    writer.write(request(close=False) * 2 + request())
    async with asyncio.timeout(60):
        assert len(await reader.read()) > 60_000_000
    writer.close()


async def test_client_that_does_not_read_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_module, "WRITE_S", 0.05)
    async with serving() as (server, echo):
        requests: list[Incoming] = []
        monkeypatch.setattr(echo, "answer", lambda incoming: requests.append(incoming) or Reply(200, bytes(20_000_000)))
        _, writer = await connect(server)
        writer.write(request(close=False))
        await eventually(lambda: bool(requests))
        await eventually(lambda: not len(server))
        writer.close()


async def test_stream_continues_after_one_slow_read(
    server: HttpServer, echo: Echo, monkeypatch: pytest.MonkeyPatch
) -> None:

    async def parts() -> AsyncGenerator[bytes]:
        yield bytes(20_000_000)
        await echo.go.wait()
        yield b"two"

    monkeypatch.setattr(echo, "answer", lambda incoming: Reply(200, parts()))
    reader, writer = await connect(server)
    writer.write(request(close=False))
    async with asyncio.timeout(60):
        await reader.readuntil(b"\r\n\r\n1312d00\r\n")
        await reader.readexactly(20_000_002)
        await eventually(lambda: [connection.deadline for connection in server._connections] == [math.inf])
        echo.go.set()
        assert await reader.readuntil(b"two\r\n") == b"3\r\ntwo\r\n"
    writer.close()


async def test_response_header_cannot_inject_a_line(server: HttpServer, echo: Echo) -> None:
    reply = Reply(200, b"", {"X-Consul-Reason": "a\r\nSet-Cookie: b=c"})
    echo.answer = lambda incoming: reply
    received = await talk(server, request())
    assert b"X-Consul-Reason: a Set-Cookie: b=c\r\n" in received


@pytest.mark.parametrize("more", [0, 2])
async def test_connections_are_bounded(monkeypatch: pytest.MonkeyPatch, more: int) -> None:
    """`more` is the number of extra connections for management tokens."""
    monkeypatch.setattr(server_module, "MANAGEMENT_CONNECTIONS", more)
    monkeypatch.setattr(server_module, "FIRST_REQUEST_TIMEOUT_S", 0.0)
    async with serving(HttpSettings(connections=16)) as (server, _):
        others = [await connect(server) for _ in range(16)]
        await eventually(lambda: len(server) == 16)
        refusal = await talk(server)
        assert refusal.startswith(b"HTTP/1.1 429 ")
        for _, writer in others:
            writer.close()
        await eventually(lambda: not len(server))
    monkeypatch.setattr(server_module, "other_host", lambda address: address)
    async with serving(HttpSettings(connections_per_address=1)) as (server, _):
        _, writer = await connect(server)
        await eventually(lambda: len(server) == 1)
        assert (await talk(server)).startswith(b"HTTP/1.1 429 ")
        writer.close()


async def test_host_at_its_limit_evicts_only_an_idle_pooled_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_module, "other_host", lambda address: address)
    head = b"POST /v1/coordd/request HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n"
    async with serving(HttpSettings(connections_per_address=1)) as (server, _):
        reader, writer = await connect(server)
        writer.write(head + b"\r\nx" + head + b"Expect: 100-continue\r\n\r\n")
        await reader.readuntil(b" 100 ")
        assert (await talk(server)).startswith(b"HTTP/1.1 429 ")
        writer.write(b"x")
        await reader.readuntil(b" 200 ")
        assert (await talk(server, b"GET /a HTTP/1.0\r\n\r\n")).startswith(b"HTTP/1.1 200 ")
        await eventually(lambda: not len(server))
        writer.close()


def test_surplus_connection_that_expires_before_its_protocol_starts_gets_429() -> None:
    client, accepted = socket.socketpair()
    with client, accepted:
        accepted.setblocking(False)
        handshake = server_module.Handshake(accepted, "127.0.0.1", None)
        handshake.crowded = plain(429, "too many")
        handshake.expire()
        assert client.recv(100).startswith(b"HTTP/1.1 429 ")


async def test_head_gets_no_body_and_http_1_0_no_chunks(server: HttpServer, echo: Echo) -> None:
    received = await talk(server, request("/a", "HEAD"))
    assert b"Content-Length: 3" in received
    assert received.endswith(b"\r\n\r\n")
    echo.go.set()
    received = await talk(server, b"GET /stream HTTP/1.0\r\n\r\n")
    assert received.endswith(b"\r\n\r\nonetwo")


async def test_requests_after_connection_close_are_not_run(server: HttpServer, echo: Echo) -> None:
    echo.go.set()
    # For HTTP/1.0, only closing the connection can end a stream, even if the client requested keep-alive.
    old = b"%b /%b HTTP/1.0\r\nConnection: keep-alive\r\nContent-Length: 0\r\n\r\n"
    received = await talk(server, old % (b"GET", b"stream") + old % (b"PUT", b"change"))
    assert b"\r\nConnection: close\r\n" in received
    assert received.endswith(b"onetwo")
    assert [seen.path for seen in echo.seen] == [b"/stream"]


async def test_http_1_0_client_gets_keep_alive_header(server: HttpServer) -> None:
    template = b"GET /a HTTP/1.0\r\nConnection: %b\r\n\r\n"
    received = await talk(server, template % b"keep-alive", template % b"close")
    assert [line for line in received.split(b"\r\n") if line.startswith(b"Connection:")] == [
        b"Connection: keep-alive",
        b"Connection: close",
    ]


async def test_address_in_use_is_reported() -> None:
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        with pytest.raises(InUseError, match="in use"):
            bind(f"127.0.0.1:{other.getsockname()[1]}")


async def test_bodies_share_a_byte_budget_and_release_it(server: HttpServer, echo: Echo) -> None:
    server.memory.maximum = 2 * LIMIT
    first, second = await connect(server), await connect(server)
    first[1].write(request("/slow", "PUT", body=b"x" * LIMIT))
    await eventually(lambda: echo.waiting == 1)
    assert len(server.memory) == LIMIT
    assert (await talk(server, request("/a", "PUT", body=b"x" * LIMIT))).startswith(b"HTTP/1.1 429 ")
    second[1].write(request("/a", "PUT", "Content-Length: 400") + b"x" * 300)
    await eventually(lambda: len(server.memory) == LIMIT + 300)
    second[1].close()
    await eventually(lambda: len(server.memory) == LIMIT)
    echo.go.set()
    await eventually(lambda: not len(server.memory))
    assert (await talk(server, request("/a", "PUT", body=b"x" * LIMIT))).startswith(b"HTTP/1.1 200 ")
    assert not len(server.memory)
    first[1].close()


async def test_large_replies_count_until_they_are_read(monkeypatch: pytest.MonkeyPatch) -> None:
    size = 20_000_000
    async with serving() as (server, echo):
        server.memory.maximum = 3 * size
        monkeypatch.setattr(echo, "answer", lambda incoming: Reply(200, bytes(size)))
        slow = [await connect(server) for _ in range(3)]
        for _, writer in slow[:2]:
            writer.write(request(close=False))
        await eventually(lambda: len(server.memory) == 2 * size)
        slow[2][1].write(request(close=False))
        assert (await slow[2][0].readline()).startswith(b"HTTP/1.1 429 ")
        slow[0][1].close()
        await eventually(lambda: len(server.memory) == size)
        await slow[1][0].readexactly(size)
        await eventually(lambda: not len(server.memory))
        slow[1][1].write(request(close=False))
        await eventually(lambda: len(server.memory) == size)
        for _, writer in slow:
            writer.close()
        await eventually(lambda: not len(server.memory))


@pytest.mark.usefixtures("quick_disconnect")
async def test_body_counts_until_its_handler_ends_even_after_a_disconnect(server: HttpServer, echo: Echo) -> None:
    _, writer = await connect(server)
    writer.write(request("/later", "PUT", body=b"x" * LIMIT))
    await eventually(lambda: bool(echo.seen))
    writer.close()
    await eventually(lambda: not len(server))
    assert len(server.memory) == LIMIT
    echo.later.set_result(Reply(200))
    await eventually(lambda: not len(server.memory))


# --- request smuggling ---


# These cases follow the test suites of llhttp, Go, Tornado and h11. The server and a proxy in front of it must agree on
# where a body ends. So a second request follows each case, and is answered only if the framing is unambiguous.
CHUNKED = "Transfer-Encoding: chunked"
TWO = b"2\r\nab\r\n0\r\n\r\n"


def put(*headers: str, body: bytes = b"") -> bytes:
    return request("/a", "PUT", *headers, close=False) + body


def get(line: str, *headers: str) -> bytes:
    return "\r\n".join([line, *headers, "", ""]).encode()


@pytest.mark.parametrize(
    "sent",
    [
        *(
            put(f"Content-Length:{length}", body=b"ab")
            for length in (" +2", " -2", " 0x2", " 2_0", " 2 2", " 2, 2", "")
        ),
        put("Content-Length: 2", "Content-Length: 2", body=b"ab"),
        put("Content-Length: 2", "Content-Length: 3", body=b"abc"),
        put("Content-Length : 2", body=b"ab"),
        put(CHUNKED, "Content-Length: 2", body=TWO),
        *(
            put(f"Transfer-Encoding:{coding}", body=TWO)
            for coding in (" xchunked", " identity", " chunked, identity", " chunked, chunked", " \x0bchunked", "")
        ),
        put("Transfer-Encoding:\r\n chunked", body=TWO),
        put("Transfer-Encoding : chunked", body=TWO),
        put("Transfer-Encoding: gzip", CHUNKED, body=TWO),
        *(
            put(CHUNKED, body=size + b"\r\nab\r\n0\r\n\r\n")
            for size in (b"g", b"0x2", b"+2", b"-2", b"0_2", b" 2", b"2 ", b"", b"f" * 17, b"1", b"2\n", b"2;a\n")
        ),
        put(CHUNKED, body=b"2\r\nab\n0\r\n\r\n"),
        put(CHUNKED, body=b"2\r\nab\r\n0\r\nContent-Length: 9\r\n\r\n"),
        put("X-A: b\r\n c"),
        put("X-A: a\rX-B: b"),
        put("X-A: a\x00b"),
        put("no colon"),
        put(": no name"),
        b"GET / HTTP/1.1\nHost: x\n\n",
        get("GET / HTTP/1.1", "Host: x", "Host: y"),
        get("GET / HTTP/1.1", " Host: x"),
        get("GET /a b HTTP/1.1", "Host: x"),
        get("get / HTTP/1.1", "Host: x"),
        get("GET / http/1.1", "Host: x"),
        get("PRI * HTTP/2.0") + b"SM\r\n\r\n",
    ],
)
async def test_ambiguous_request_is_refused(server: HttpServer, echo: Echo, sent: bytes) -> None:
    received = await talk(server, sent + request("/next"))
    assert received.startswith(b"HTTP/1.1 400 ")
    assert received.count(b"HTTP/1.1") == 1
    assert not echo.seen


@pytest.mark.parametrize(
    ("sent", "body"),
    [
        (put("Content-Length: 002", body=b"ab"), b"ab"),
        (put("Content-Length:\t2 \t", body=b"ab"), b"ab"),
        (put("transfer-encoding: CHUNKED", body=TWO), b"ab"),
        (put(CHUNKED + " ", body=TWO), b"ab"),
        (put(CHUNKED, body=b'2;a=b;c="d"\r\nab\r\n0\r\n\r\n'), b"ab"),
        (put(CHUNKED, body=b"A\r\n0123456789\r\n000\r\n\r\n"), b"0123456789"),
        (put("Expect: something", "Content-Length: 2", body=b"ab"), b"ab"),
        (b"\r\n" + put(), b""),
        (get("GET /a HTTP/1.1"), b""),
        (get("GET http://other/a HTTP/1.1", "Host: x"), b""),
        (get("GET /a HTTP/1.1", "Host: x", "Content-Length: 2") + b"ab", b"ab"),
    ],
)
async def test_unusual_but_unambiguous_request_is_answered(
    server: HttpServer, echo: Echo, sent: bytes, body: bytes
) -> None:
    await talk(server, sent + request("/next"))
    assert [(seen.path, seen.body) for seen in echo.seen] == [(b"/a", body), (b"/next", b"")]


@pytest.mark.parametrize("line", ["GET /", "GET / HTTP/0.9", "GET / HTTP/2.0"])
async def test_other_http_versions_are_refused(server: HttpServer, echo: Echo, line: str) -> None:
    assert (await talk(server, get(line, "Host: x"))).startswith((b"HTTP/1.1 505 ", b"HTTP/1.1 400 "))
    assert not echo.seen


async def test_chunked_http_1_0_request_closes_the_connection(server: HttpServer, echo: Echo) -> None:
    head = get("PUT /a HTTP/1.0", "Connection: keep-alive", CHUNKED)
    received = await talk(server, head + TWO + request("/next"))
    assert b"Connection: close" in received
    assert [(seen.path, seen.body) for seen in echo.seen] == [(b"/a", b"ab")]


async def test_only_http_1_1_clients_get_100_continue(server: HttpServer) -> None:
    headers = "Expect: 100-continue ", "Content-Length: 2"
    old = get("PUT /a HTTP/1.0", *headers) + b"ab"
    assert (await talk(server, old)).startswith(b"HTTP/1.1 200 ")
    received = await talk(server, put(*headers, body=b"ab") * 2 + request("/next"))
    assert [part[:3] for part in received.split(b"HTTP/1.1 ")[1:]] == [b"100", b"200", b"200", b"200"]


async def test_first_of_repeated_headers_wins_and_is_trimmed(server: HttpServer, echo: Echo) -> None:
    await talk(server, request("/a", "GET", "X-Consul-Token: \tone \t", "X-Consul-Token: two"))
    assert echo.seen[0].token == "one"


async def test_input_after_a_refused_request_holds_no_memory(server: HttpServer, echo: Echo) -> None:
    refused = request("/", "PUT", "Host: y", body=b"ab", close=False)
    received = await talk(server, refused + request("/next", "PUT", body=b"ab", close=False))
    assert received.count(b"HTTP/1.1") == 1
    assert not echo.seen
    assert not len(server.memory)
