"""Repeated reads share one reply, which equals what each client would get alone."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator

import pytest

from coordd.errors import NoLeaderError
from coordd.messages.client import Read
from coordd.messages.command import AclBootstrap, KvPut
from coordd_agent.consul import replies
from coordd_agent.consul.application import Application
from coordd_agent.consul.routes import Routes
from coordd_agent.consul.services import plans
from coordd_agent.httpserver import protocol
from coordd_agent.httpserver.protocol import Connection
from coordd_agent.httpserver.server import HttpServer
from coordd_agent.settings import HttpSettings
from tests.support.waiting import eventually
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.support.cluster import UnitCluster, secret_hash


def reads(consul: ConsulApi) -> int:
    return sum(isinstance(body, Read) for body in consul.cluster.proxy.bodies)


async def test_concurrent_callers_share_one_read_and_its_reply(consul: ConsulApi) -> None:
    await consul.cluster.apply(KvPut("a", b"1"))
    first = await consul.get("/v1/kv/a")
    before = reads(consul)
    replies = await asyncio.gather(*(consul.get("/v1/kv/a") for _ in range(50)))
    assert replies == [first] * 50
    assert reads(consul) == before + 1


async def test_shared_reply_is_not_shown_to_another_token(consul: ConsulApi) -> None:
    await consul.cluster.apply(KvPut("a", b"secret"))
    await consul.cluster.apply(AclBootstrap("root", secret_hash("root")))
    for _ in range(3):
        assert (await consul.get("/v1/kv/a", **{"X-Consul-Token": "root"})).status == 200
        assert (await consul.get("/v1/kv/a", Authorization="Bearer root")).status == 200
        assert (await consul.get("/v1/kv/a")).status == 403
        assert (await consul.get("/v1/kv/a", **{"X-Consul-Token": "other"})).status == 403


async def test_error_is_returned_each_time_until_its_cause_is_gone(consul: ConsulApi) -> None:
    await consul.get("/v1/kv/a")
    consul.cluster.proxy.error = NoLeaderError("gone")
    for _ in range(2):
        response = await consul.get("/v1/kv/a")
        assert (response.status, response.text) == (500, "No cluster leader")
    consul.cluster.proxy.error = None
    assert (await consul.get("/v1/kv/a")).status == 404


async def test_read_plans_expire(consul: ConsulApi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plans, "KEPT_S", 0.01)
    for number in range(20):
        await consul.get(f"/v1/kv/{number}")
    await asyncio.sleep(0.05)
    assert not consul.application._plans._plans


async def test_reply_is_encoded_once_for_all_woken_waiters(consul: ConsulApi, monkeypatch: pytest.MonkeyPatch) -> None:
    await consul.cluster.apply(KvPut("a", b"1"))
    index = consul.cluster.state.index
    targets = [f"/v1/kv/a?index={index}&wait={wait}m" for wait in range(1, 31)] + [f"/v1/kv/a?raw&index={index}"]
    waiting = [asyncio.ensure_future(consul.get(target)) for target in targets]
    await eventually(lambda: consul.requests.waiting == len(targets))
    written: list[object] = []
    write = replies.from_answer
    monkeypatch.setattr(replies, "from_answer", lambda *given, **named: written.append(given) or write(*given, **named))
    await consul.cluster.apply(KvPut("a", b"2"))
    responses = await asyncio.gather(*waiting)
    assert len(written) == 2
    assert [response.json[0]["Value"] for response in responses[:-1]] == ["Mg=="] * 30
    assert responses[-1].body == b"2"


# --- byte-identical requests ---


READ = b"GET /v1/kv/a?raw HTTP/1.1\r\nHost: x\r\n\r\n"


@pytest.fixture(autouse=True)
def parsed(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Return a list that receives the bytes that the HTTP parser gets."""
    seen: list[bytes] = []
    parse = Connection._parse
    monkeypatch.setattr(Connection, "_parse", lambda self, data: seen.append(data) or parse(self, data))
    return seen


class RawConnection:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer

    async def ask(self, *parts: bytes) -> tuple[int, bytes]:
        for part in parts:
            self._writer.write(part)
            await asyncio.sleep(0.01)
        async with asyncio.timeout(60):
            head = (await self._reader.readuntil(b"\r\n\r\n")).decode()
            length = int(head.partition("Content-Length: ")[2].partition("\r\n")[0])
            return int(head.split()[1]), await self._reader.readexactly(length)

    def close(self) -> None:
        self._writer.close()


@contextlib.asynccontextmanager
async def connections(application: Application, count: int = 1) -> AsyncIterator[list[RawConnection]]:
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setblocking(False)
    async with HttpServer(application, HttpSettings(), listener) as server:
        opened = [RawConnection(*await asyncio.open_connection(*listener.getsockname()[:2])) for _ in range(count)]
        yield opened
        for wire in opened:
            wire.close()
        await eventually(lambda: not len(server))


@pytest.mark.usefixtures("real_io")
async def test_repeated_request_skips_the_parser_and_gets_current_data(consul: ConsulApi, parsed: list[bytes]) -> None:
    async with connections(consul.application, 2) as both:
        for value in (b"1", b"2", b"3", b"4"):
            await consul.cluster.apply(KvPut("a", value))
            for wire in both:
                assert await wire.ask(READ) == (200, value)
    assert parsed == [READ] * 2


@pytest.mark.usefixtures("real_io")
async def test_remainder_of_another_request_is_not_parsed_as_a_request(consul: ConsulApi, parsed: list[bytes]) -> None:
    await consul.cluster.apply(KvPut("a", b"1"))
    async with connections(consul.application) as (wire,):
        for _ in range(3):
            await wire.ask(READ)
        assert parsed == [READ]
        assert await wire.ask(b"PUT /v1/kv/b HTTP/1.1\r\nX: ", READ) == (200, b"true")


@pytest.mark.usefixtures("real_io")
@pytest.mark.parametrize("header", [b"", b"Authorization: Basic YTpi\r\n", b"Authorization: Bearer\r\n"])
async def test_default_token_change_applies_to_repeated_requests(consul: ConsulApi, header: bytes) -> None:
    read = READ.replace(b"\r\n", b"\r\n" + header, 1)
    token = ["root"]
    await consul.cluster.apply(KvPut("a", b"1"))
    await consul.cluster.apply(AclBootstrap("root", secret_hash("root")))

    async def never_called(token: str) -> None:
        raise AssertionError

    application = Application(consul.agent, consul.requests, never_called, never_called, Routes(), lambda: token[0])
    async with connections(application) as (wire,):
        for _ in range(3):
            assert await wire.ask(read) == (200, b"1")
        token[0] = ""
        assert (await wire.ask(read))[0] == 403


@pytest.mark.usefixtures("real_io")
async def test_long_request_is_not_cached(
    consul: ConsulApi, parsed: list[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(protocol, "MAX_CACHED_REQUEST_BYTES", len(READ) - 1)
    async with connections(consul.application) as (wire,):
        for _ in range(3):
            await wire.ask(READ)
    assert parsed == [READ] * 3


class _StalledTransport(asyncio.Transport):
    """Accepts one reply, and then pauses writing until `read`."""

    def __init__(self, connection: Connection) -> None:
        super().__init__()
        self._connection = connection
        self.waits = False
        connection.connection_made(self)

    async def ask(self) -> None:
        self._connection.data_received(READ)
        await eventually(lambda: self.waits)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.waits = True
        self._connection.pause_writing()

    def read(self) -> None:
        self.waits = False
        self._connection.resume_writing()

    def is_closing(self) -> bool:
        return False


async def test_each_unread_reply_counts_against_the_memory_quota(consul: ConsulApi) -> None:
    memory, size = protocol.BodyMemory(), protocol.LARGE_REPLY_BYTES + 1
    await consul.cluster.apply(KvPut("a", bytes(size)))
    first, second = (_StalledTransport(Connection(consul.application, 60.0, memory=memory)) for _ in range(2))
    for _ in range(3):
        for transport in (first, second):
            await transport.ask()
        assert len(memory) == 2 * size
        first.read()
        assert len(memory) == size
        second.read()
        assert not len(memory)


@pytest.mark.parametrize("options", ["", "&index=1"], ids=["plain", "blocking"])
async def test_variants_of_a_request_do_not_each_keep_a_large_reply(
    cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch, options: str
) -> None:
    monkeypatch.setattr(plans, "KEPT_S", 3600.0)
    monkeypatch.setattr(plans, "MAX_BYTES", 300_000)
    consul = ConsulApi(cluster)
    consul.cluster.state.done(KvPut("k", bytes(100_000)))
    for number in range(10):
        assert (await consul.get(f"/v1/kv/k?raw&unused={number}{options}")).body == bytes(100_000)
    kept = consul.application._plans
    assert len(kept._plans) + len(kept._written) == 3
