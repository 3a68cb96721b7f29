"""Tests how a program finds its agent, and the errors that it gets if it can't."""

import asyncio
import inspect
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, asynccontextmanager, closing
from pathlib import Path
from typing import Any

import pytest

from coordd.client import (
    AsyncClient,
    AsyncHttpClient,
    AsyncService,
    Client,
    KvGet,
    KvPairs,
    Service,
    Tls,
    connect,
    connect_async,
    request_types,
)
from coordd.client.connections.http_base import ANSWER_S
from coordd.client.http_client import HttpClient
from coordd.client.request_types import ClientRequest
from coordd.errors import (
    AgentUnreachableError,
    BusyError,
    ConfigError,
    CoorddError,
    InvalidError,
    NoAnswerError,
    NoLeaderError,
    NoPathError,
    OutcomeUnknownError,
    TransportError,
)
from coordd.messages.command import KvPut
from coordd.messages.local import SetMaintenance
from coordd.testing import Cluster, LocalAgent
from tests.support.waiting import TIMEOUT_S, eventually

HttpKind = type[HttpClient] | type[AsyncHttpClient]

DENIED = """
import asyncio, os, sys
from coordd.client import AsyncClient, Client
from coordd.errors import NoAnswerError
if os.geteuid() == 0:
    os.setuid(65534)  # after the imports: that user may be unable to read the interpreter's files
for read in (
    lambda: Client(agent=sys.argv[1], timeout=0.3).kv_get("a"),
    lambda: asyncio.run(AsyncClient(agent=sys.argv[1], timeout=0.3).kv_get("a")),
):
    try:
        read()
    except NoAnswerError as error:
        print(error)
"""


@pytest.fixture(scope="module")
def agent() -> Iterator[LocalAgent]:
    with Cluster() as cluster, cluster.agent() as running:
        yield running


@asynccontextmanager
async def fake_agent(response: bytes | None) -> AsyncIterator[tuple[str, list[bytes]]]:
    """Yield the address of a server that sends this response or none, and the requests it got."""
    requests: list[bytes] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            head = await reader.readuntil(b"\r\n\r\n")
            length = int(head.partition(b"Content-Length: ")[2].split()[0])
            requests.append(head + await reader.readexactly(length))
            if response is None:
                await reader.read()
            else:
                writer.write(response)
        finally:
            writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}", requests


def test_environment_chooses_the_client(tmp_path: Path) -> None:
    """No request is sent."""
    socket_path, http = str(tmp_path / "agent.sock"), {"COORD_HTTP": "h1.invalid:80"}
    for environ, kinds, address in (
        ({}, (HttpClient, AsyncHttpClient), "http://127.0.0.1:8500"),
        (http, (HttpClient, AsyncHttpClient), "http://h1.invalid:80"),
        (http | {"COORD_AGENT": socket_path}, (Client, AsyncClient), socket_path),
    ):
        with connect(environ) as client:
            assert [(type(each), each.agent) for each in (client, connect_async(environ))] == [
                (kind, address) for kind in kinds
            ]
    with pytest.raises(ConfigError, match=r"missing\.pem"):
        connect({"COORD_HTTP": "https://h1.invalid", "COORD_HTTP_CA_FILE": str(tmp_path / "missing.pem")})
    for environ in (http, {"COORD_AGENT": "http://h1.invalid"}):
        with pytest.raises(ConfigError, match=r"connect\(\)"):
            Client.from_environment(environ)


@pytest.mark.parametrize("suffix", ["CA_FILE", "CA_DIR", "CERT_FILE", "KEY_FILE", "SERVER_NAME"])
@pytest.mark.parametrize("create", [connect, connect_async])
def test_tls_variable_requires_a_scheme(create: Any, suffix: str) -> None:
    with pytest.raises(ConfigError, match=r"https://h1\.invalid:8501") as refusal:
        create({"COORD_HTTP": "ann:s3cret@h1.invalid:8501", f"COORD_HTTP_{suffix}": "a"})
    assert "s3cret" not in str(refusal.value)


@pytest.mark.parametrize("kind", [HttpClient, AsyncHttpClient])
def test_tls_argument_requires_a_scheme(kind: Any) -> None:
    with pytest.raises(ConfigError, match="no scheme"):
        kind("h1.invalid:8501", tls=Tls(Path("ca.pem")))


@pytest.mark.parametrize("address", ["", "127.0.0.2:1", "localhost:1", "[::1]:1", "http://h1.invalid:1"])
def test_tls_variable_is_unused_for_loopback_or_explicit_http(address: str, caplog: pytest.LogCaptureFixture) -> None:
    """No request is sent."""
    with closing(connect_async({"COORD_HTTP": address, "COORD_HTTP_CA_FILE": "ca.pem"})) as client:
        assert client.agent.startswith("http://")
    assert caplog.messages == []


@pytest.mark.parametrize("create", [connect, connect_async, Client.from_environment, AsyncClient.from_environment])
async def test_datacenter_variable_selects_the_datacenter(create: Any, coordd_server: Cluster) -> None:
    async def put(environ: dict[str, str]) -> None:
        with closing(create(environ, timeout=TIMEOUT_S)) as client:
            if inspect.isawaitable(result := client.kv_put("a", "1")):
                await result

    with coordd_server.agent() as agent:
        destinations = [{"COORD_AGENT": str(agent.socket)}, {"COORD_SERVERS": coordd_server.addresses[0]}]
        for environ in destinations + [{"COORD_HTTP": agent.http}] * (create in (connect, connect_async)):
            with pytest.raises(NoPathError):
                await put(environ | {"COORD_DATACENTER": "east"})
            await put(environ | {"COORD_DATACENTER": "test"})


@pytest.mark.parametrize("over_http", [False, True])
async def test_write_that_is_pending_at_close_may_have_taken_effect(over_http: bool, tmp_path: Path) -> None:
    async with fake_agent(None) as (address, requests):
        client = AsyncHttpClient(address, timeout=3600) if over_http else AsyncClient(agent=str(tmp_path / "none"))
        calls = asyncio.gather(client.kv_put("a", "1"), client.kv_get("a"), return_exceptions=True)
        await asyncio.sleep(0)
        await eventually(lambda: len(requests) == 2 or not over_http)
        client.close()
        errors = [*await calls, *await asyncio.gather(client.kv_put("a", "2"), return_exceptions=True)]
    outcomes = [(error.may_have_taken_effect, error.retryable) for error in errors if isinstance(error, TransportError)]
    assert outcomes == [(True, False), (False, False), (False, False)]


def test_socket_error_names_the_reason(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with socket.socket(socket.AF_UNIX) as stale:
        stale.bind(str(tmp_path / "stale"))
    for name, reason in (
        ("missing", "no such file"),
        ("file", "not a socket"),
        ("stale", "no connection was accepted"),
    ):
        with Client(agent=str(tmp_path / name), timeout=0.05) as client, pytest.raises(NoAnswerError, match=reason):
            client.kv_get("a")


def test_denied_socket_is_logged_once_and_named_in_the_error() -> None:
    with tempfile.TemporaryDirectory() as directory, socket.socket(socket.AF_UNIX) as listener:
        Path(directory).chmod(0o755)
        path = Path(directory, "agent.sock")
        listener.bind(str(path))
        listener.listen()
        path.chmod(0o600 if os.geteuid() == 0 else 0)
        command = [sys.executable, "-c", DENIED, str(path)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    for output in (done.stdout, done.stderr):
        assert output.count(f"{path}: permission denied") == 2, done.stderr


def test_call_on_the_socket_waits_for_the_agent_to_start(agent: LocalAgent) -> None:
    agent.stop()
    agent.socket.unlink(missing_ok=True)
    with Client(agent=str(agent.socket), timeout=TIMEOUT_S) as client:
        pending = client.start(request_types.kv_get("missing", "default"))
        agent.start()
        assert pending.result() is None
    agent.wait_ready()


@pytest.mark.parametrize("kind", [Client, AsyncClient, HttpClient, AsyncHttpClient])
async def test_service_that_starts_in_kept_maintenance_warns(
    agent: LocalAgent, kind: Any, caplog: pytest.LogCaptureFixture
) -> None:
    name, path = kind.__name__, str(agent.socket)
    drain: Any = SetMaintenance(f"{name};1", "drained")
    with Client(agent=path, timeout=TIMEOUT_S) as operator, Service(operator, name, id=drain.service_id):
        operator.request(drain)
    assert "maintenance" not in caplog.text
    address = {"address": agent.http} if "Http" in name else {"agent": path}
    with closing(kind(**address, timeout=TIMEOUT_S)) as client:
        if name.startswith("Async"):
            async with AsyncService(client, name, id=drain.service_id):
                pass
        else:
            with Service(client, name, id=drain.service_id):
                pass
    assert caplog.text.count(f"`coordctl services maintenance off '{name};1'`") == 1


async def test_async_http_subscription_survives_a_restart_and_ends_on_close(agent: LocalAgent) -> None:
    client = AsyncHttpClient(agent.http, timeout=TIMEOUT_S)
    async with aclosing(client.subscribe(KvGet("followed"))) as views:
        assert (await anext(views)).value == KvPairs(())
        following = asyncio.ensure_future(anext(views))
        await asyncio.to_thread(agent.stop)
        with pytest.raises(AgentUnreachableError, match="Connection refused"):
            await client.kv_get("followed")
        agent.start()
        await asyncio.to_thread(agent.wait_ready)
        await client.kv_put("followed", "1")
        while (view := await following).value == KvPairs(()):
            following = asyncio.ensure_future(anext(views))
        assert view.value == KvPairs((await client.kv_get("followed"),))
        asyncio.get_running_loop().call_soon(client.close)
        with pytest.raises(TransportError, match="closed"):
            await anext(views)


def test_async_http_client_queues_many_requests_on_successive_loops(agent: LocalAgent) -> None:
    client, value = AsyncHttpClient(agent.http, timeout=TIMEOUT_S), bytes(200_000)

    async def read_often() -> None:
        await client.kv_put("large", value)
        pairs = await asyncio.gather(*(client.kv_get("large") for _ in range(50)))
        assert {pair and pair.value for pair in pairs} == {value}

    asyncio.run(read_often())
    asyncio.run(read_often())


async def test_async_http_connections_are_bounded_except_for_blocking_reads() -> None:
    async with fake_agent(None) as (address, requests):
        client = AsyncHttpClient(address, timeout=3600)
        calls = [asyncio.create_task(client.kv_get("a")) for _ in range(40)]
        await eventually(lambda: len(requests) >= 32)
        with pytest.raises(BusyError):
            await client.read(KvGet("a"), timeout=0.05)
        calls.append(asyncio.create_task(client.read(KvGet("a"), index=1, wait=60)))
        await eventually(lambda: len(requests) == 33)
        client.close()
        errors = await asyncio.gather(*calls, return_exceptions=True)
        assert {str(error) for error in errors} == {"this client was closed"}


@pytest.mark.parametrize("response", [None, b"", b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\ncut"])
async def test_async_http_write_without_a_response_has_an_unknown_outcome(
    response: bytes | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = asyncio.get_running_loop()
    async with fake_agent(response) as (address, requests), AsyncHttpClient(address, timeout=3600) as client:
        calls = asyncio.gather(client.kv_put("a", "1"), client.kv_get("a"), return_exceptions=True)
        await eventually(lambda: len(requests) >= 2)
        if response is None:  # skip to the deadline, which must not pass before the requests are sent
            monkeypatch.setattr(loop, "time", lambda clock=loop.time: clock() + 3600 + ANSWER_S)
        errors = await asyncio.wait_for(calls, TIMEOUT_S)
        assert [type(error) for error in errors] == [OutcomeUnknownError, NoLeaderError]
        assert len(requests) == 2


async def error_of(kind: HttpKind, address: str, request: ClientRequest[Any], token: str = "") -> CoorddError:
    client = kind(address, token=token, timeout=TIMEOUT_S)
    with closing(client), pytest.raises(CoorddError) as raised:
        await (client.ask(request) if isinstance(client, AsyncHttpClient) else asyncio.to_thread(client.ask, request))
    return raised.value


@pytest.mark.parametrize("kind", [HttpClient, AsyncHttpClient])
@pytest.mark.parametrize("status", [404, 429, 500, 502, 503, 504])
async def test_http_write_that_gets_a_server_error_has_an_unknown_outcome(kind: HttpKind, status: int) -> None:
    """A proxy sends such a status if the agent fails after it has received the write."""
    write = request_types.write(KvPut("a", b"1"))
    async with fake_agent(b"HTTP/1.1 %d X\r\nContent-Length: 0\r\n\r\n" % status) as (address, _):
        error = await error_of(kind, address, write)
        assert error.may_have_taken_effect == isinstance(error, OutcomeUnknownError) == (status >= 500)
        assert isinstance(error, TransportError)
        error = await error_of(kind, address, request_types.read(KvGet("a")))
        assert isinstance(error, AgentUnreachableError)
        assert not error.may_have_taken_effect


@pytest.mark.parametrize("kind", [HttpClient, AsyncHttpClient])
async def test_http_write_to_a_remote_datacenter_without_a_response_has_an_unknown_outcome(kind: HttpKind) -> None:
    requests = (request_types.write(KvPut("a", b"1")), request_types.read(KvGet("a")))
    async with fake_agent(b"") as (address, _):
        errors = [
            await error_of(kind, address, request_types.forward_to_datacenter("dc2", request)) for request in requests
        ]
    assert [type(error) for error in errors] == [OutcomeUnknownError, NoLeaderError]


@pytest.mark.parametrize("kind", [HttpClient, AsyncHttpClient])
async def test_http_token_is_sent_as_latin_1_or_refused_without_showing_it(kind: HttpKind) -> None:
    read = request_types.read(KvGet("a"))
    async with fake_agent(b"") as (address, requests):
        for token in ("secret\n", "\u201csecret\u201d"):
            error = await error_of(kind, address, read, token)
            assert (type(error), "secret" in str(error)) == (InvalidError, False)
        await error_of(kind, address, read, "caf\xe9")
    (request,) = requests
    assert b"X-Consul-Token: caf\xe9\r\n" in request


@pytest.mark.parametrize("address", ["h1..invalid:8500", "h1 .invalid:8500", "http://[::1:8500"])
def test_malformed_http_host_is_a_config_error(address: str) -> None:
    with pytest.raises(ConfigError, match="invalid HTTP address"):
        connect({"COORD_HTTP": address})


async def test_async_http_client_works_behind_a_proxy() -> None:
    chunked = b"HTTP/1.1 404 Not Found\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nno\r\n4\r\npe!!\r\n0\r\n\r\n"
    async with fake_agent(chunked) as (address, requests):
        environ = {"COORD_HTTP": f"{address}/coordd", "COORD_HTTP_AUTH": "ann:p@ss", "COORD_TOKEN": "secret"}
        with pytest.raises(AgentUnreachableError, match="answered 404 nope!!"):
            await connect_async(environ).kv_get("a")
        with pytest.raises(InvalidError, match="control character"):
            await AsyncHttpClient(address, token="secret\r\n").kv_get("a")
    (request,) = requests
    assert request.startswith(b"POST /coordd/v1/coordd/request HTTP/1.1\r\n")
    assert b"\r\nAuthorization: Basic YW5uOnBAc3M=\r\nX-Consul-Token: secret\r\n" in request
