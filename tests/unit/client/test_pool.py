"""Tests the contract in `connections/pool.py`, with both HTTP clients and a real agent."""

import asyncio
import concurrent.futures
import socket
import subprocess
import sys
import uuid
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest

from coordd.client import AsyncHttpClient, HttpClient, KvGet, Tls, request_types
from coordd.client.connections import http_exchange, pool
from coordd.errors import AgentUnreachableError, NoLeaderError, OutcomeUnknownError
from coordd.testing import Cluster, LocalAgent
from tests.support.certificates import self_sign
from tests.support.counting_proxy import CountingProxy
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, eventually

pytestmark = [pytest.mark.processes, pytest.mark.xdist_group("pool")]

AGENT_CONNECTIONS = 48
both_schemes = pytest.mark.parametrize("scheme", ["http", "https"])


class Site(NamedTuple):
    agent: LocalAgent
    urls: dict[str, str]
    certificate: Path


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("pool")
    self_sign(certificate := directory / "cert.pem", key := directory / "key.pem", "agent", "localhost")
    http, https = (f"127.0.0.1:{port}" for port in own_ports(2))
    tls = {"address": https, "cert_file": str(certificate), "key_file": str(key)}
    settings = {"http": {"address": http, "tls": tls, "connections": AGENT_CONNECTIONS}}
    with Cluster() as cluster, cluster.agent(settings=settings) as agent:
        yield Site(agent, {"http": f"http://{http}", "https": f"https://{https}"}, certificate)


@pytest.fixture
def scheme() -> str:
    return "http"


@pytest.fixture(params=[HttpClient, AsyncHttpClient])
def kind(request: pytest.FixtureRequest) -> Any:
    return request.param


@pytest.fixture
async def proxy(site: Site, scheme: str) -> AsyncIterator[CountingProxy]:
    async with CountingProxy(site.urls[scheme]) as running:
        yield running


@pytest.fixture
def new_client(site: Site, proxy: CountingProxy, kind: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.setattr(http_exchange, "PROBE_TIMEOUT_S", TIMEOUT_S)
    tls = Tls(site.certificate, server_name="localhost")
    with ExitStack() as stack:
        yield lambda url=proxy.url: stack.enter_context(closing(kind(url, tls=tls, timeout=TIMEOUT_S)))


async def call(method: Callable[..., Any], *arguments: object) -> Any:
    if isinstance(method.__self__, AsyncHttpClient):
        return await method(*arguments)
    return await asyncio.to_thread(method, *arguments)


async def write_and_read(client: Any, size: int = 1) -> None:
    key = uuid.uuid4().hex
    await call(client.kv_put, key, key * size)
    pair = await call(client.kv_get, key)
    assert (pair.value, pair.version) == (key.encode() * size, 1)


@both_schemes
async def test_200_calls_use_one_connection(new_client: Any, proxy: CountingProxy) -> None:
    client = new_client(proxy.url.replace("127.0.0.1", "localhost"))
    await write_and_read(client, 15_000)
    for _ in range(198):
        await call(client.kv_get, "a")
    assert proxy.accepted == 1
    client.close()
    await eventually(lambda: not proxy.open)


@both_schemes
async def test_concurrent_callers_get_their_own_replies(new_client: Any, proxy: CountingProxy) -> None:
    client = new_client()
    for _ in range(5):
        await asyncio.gather(*(write_and_read(client) for _ in range(6)))
    assert proxy.accepted <= 6


async def test_idle_connections_of_all_clients_are_bounded(new_client: Any, proxy: CountingProxy) -> None:
    for _ in range(pool.MAX_IDLE + 8):
        await call(new_client().kv_get, "a")
    await eventually(lambda: proxy.open == pool.MAX_IDLE)


@pytest.mark.parametrize("limit", ["MAX_IDLE_S", "MAX_AGE_S"])
async def test_old_connection_is_replaced(
    new_client: Any, proxy: CountingProxy, limit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await write_and_read(client := new_client())
    monkeypatch.setattr(pool, limit, 0.0)
    await call(client.kv_get, "a")
    assert proxy.accepted == 2


@pytest.mark.parametrize("busy", [0, AGENT_CONNECTIONS - 8])
async def test_idle_connections_do_not_exhaust_the_agent(
    new_client: Any, site: Site, busy: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool, "MAX_IDLE", 1000)  # as if each client had its own process
    clients = [new_client(site.urls["http"]) for _ in range(AGENT_CONNECTIONS + 2)]
    with ExitStack() as stack:
        address = "127.0.0.1", int(site.urls["http"].rpartition(":")[2])
        others = [stack.enter_context(socket.create_connection(address, TIMEOUT_S)) for _ in range(busy)]
        for client in clients:
            await call(client.kv_get, "a")
        await write_and_read(new_client(site.urls["https"]))
        await write_and_read(clients[0])
        for other in others:
            other.sendall(b"GET /v1/status/leader HTTP/1.0\r\n\r\n")
            assert b" 200 " in other.recv(1000)


async def test_restart_of_the_agent_costs_no_call(new_client: Any, site: Site) -> None:
    readers, writers = ([new_client(url) for url in site.urls.values()] for _ in range(2))
    for client in readers + writers:
        await write_and_read(client)
    await write_and_read(early := new_client(site.urls["http"]))
    site.agent.stop()
    try:
        with pytest.raises(AgentUnreachableError):
            await call(early.kv_get, "a")
    finally:
        site.agent.start()
        site.agent.wait_ready()
    for reader, writer in zip(readers, writers, strict=True):
        assert await call(reader.kv_get, "a") is None
        await write_and_read(writer)


@both_schemes
@pytest.mark.parametrize("fault", ["close", "408 on request", "close on request", "drop"])
@pytest.mark.parametrize("is_write", [False, True], ids=["read", "write"])
async def test_loss_of_an_idle_connection_costs_no_call(
    new_client: Any, proxy: CountingProxy, fault: Any, is_write: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    await call((client := new_client()).kv_get, "a")
    proxy.break_connections(fault)
    if fault == "drop":
        monkeypatch.setattr(pool, "PROBE_AFTER_S", 0.0)
        monkeypatch.setattr(http_exchange, "PROBE_TIMEOUT_S", 0.05)
    if is_write:
        await write_and_read(client)
    else:
        assert await call(client.kv_get, "a") is None


async def test_proxy_that_ignores_expect_delays_only_one_write(
    new_client: Any, proxy: CountingProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_exchange, "PROBE_TIMEOUT_S", 0.05)
    proxy.rewrite = lambda data: data.replace(b"Expect:", b"Ignore:")
    client = new_client()
    for _ in range(4):
        await write_and_read(client)
    assert proxy.traffic.count(b"Expect:") == 1


async def test_write_whose_response_is_lost_is_sent_once(new_client: Any, proxy: CountingProxy) -> None:
    await write_and_read(client := new_client())
    proxy.rewrite = lambda data: b"" if data.startswith(b"HTTP/1.1 200") else data
    with pytest.raises(OutcomeUnknownError):
        await call(client.kv_put, "once", "the value")
    assert (proxy.accepted, proxy.traffic.count(b"the value")) == (1, 1)


async def test_read_during_which_the_agent_exits_raises_no_leader(new_client: Any, proxy: CountingProxy) -> None:
    await write_and_read(client := new_client())
    proxy.server.close()
    proxy.rewrite = lambda data: b"" if data.startswith(b"HTTP/1.1 200") else data
    with pytest.raises(NoLeaderError):
        await call(client.kv_get, "a")


FORKS = """
import atexit
atexit.register(lambda: os.getpid() == parent and use())  # runs after the pool's exit handler
import asyncio, ctypes, os, sys
import coordd.client
from coordd.client.connections import http_exchange
http_exchange.PROBE_TIMEOUT_S = 60
kind, url, certificate = sys.argv[1:]
client = getattr(coordd.client, kind)(url, tls=coordd.client.Tls(certificate, server_name="localhost"), timeout=60)
run, parent = asyncio.run if "Async" in kind else lambda result: result, os.getpid()
asyncio.log.logger.addFilter(lambda record: "took" not in record.msg)  # slow callbacks on a busy machine

def use():
    run(client.kv_put("pid", str(os.getpid())))
    assert int(run(client.kv_get("pid")).value) == os.getpid()

def daemonize():
    os.closerange(3, 20)
    files = [os.open(os.devnull, os.O_RDONLY) for _ in range(3, 20)]
    use()
    assert all(os.path.samestat(os.fstat(file), os.stat(os.devnull)) for file in files)

use()
for fork in (os.fork, ctypes.PyDLL(None).fork):
    for work in (use, daemonize, client.close, sys.exit):
        if not fork():
            work()
            os._exit(0)
        assert os.wait()[1] == 0
        use()
"""


@both_schemes
async def test_unclosed_client_survives_forks_and_exits_quietly(site: Site, proxy: CountingProxy, kind: Any) -> None:
    command = [sys.executable, "-X", "dev", "-c", FORKS, kind.__name__, proxy.url, site.certificate]
    done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=4 * TIMEOUT_S)
    assert (done.returncode, done.stderr) == (0, "")
    assert proxy.accepted == 1 + 4 + 2  # the parent, the children that make calls, and the calls at exit


async def test_unanswered_tls_handshake_times_out(kind: Any) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"https://127.0.0.1:{silent.getsockname()[1]}"
        with closing(kind(url, timeout=0.2)) as client, pytest.raises(AgentUnreachableError, match="timed out"):
            await asyncio.wait_for(call(client.kv_get, "a"), TIMEOUT_S)


def test_wait_returns_the_futures_that_close_has_cancelled() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        with HttpClient(f"127.0.0.1:{silent.getsockname()[1]}", timeout=TIMEOUT_S) as client:
            futures = [client.start(request_types.read(KvGet("k"))) for _ in range(20)]
        assert futures[-1].cancelled()
    assert not concurrent.futures.wait(futures, TIMEOUT_S).not_done


def test_connection_of_eventlet_can_be_interrupted(monkeypatch: pytest.MonkeyPatch) -> None:
    class GreenSocket:
        """As in eventlet 0.41, only instances have the methods of the wrapped socket."""

        def __getattr__(self, name: str) -> Any:
            return getattr(sock, name)

    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as sock:
        with monkeypatch.context() as patch:
            patch.setattr(pool, "socket", SimpleNamespace(**vars(socket) | {"socket": GreenSocket}))
            pool.Connection(GreenSocket()).interrupt()
        assert sock.recv(1, socket.MSG_DONTWAIT) == b""
