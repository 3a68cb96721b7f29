"""The contract of the transport for httpx, with a simulated server and instances that the test controls."""

import asyncio
import itertools
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import httpx
import httpx2
import pytest

from coordd.client._async import service_caches
from coordd.client.httpx import AsyncTransport
from coordd.errors import DeniedError, InvalidError, NoLeaderError, NoPathError
from coordd.messages.command import CheckDefinition, LaterFields, Register, ServiceDefinition
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.proxy import query_of

URL = "http://stock.service.coord/items"
HOSTS = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]


@pytest.fixture(autouse=True, params=[httpx, httpx2], ids=lambda library: library.__name__)
def _each_library(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(globals(), "httpx", request.param)


def unsent_errors() -> tuple[type[httpx.TransportError], ...]:
    return httpx.ConnectError, httpx.ConnectTimeout, httpx.ProxyError


class Network(httpx.AsyncBaseTransport, httpx2.AsyncBaseTransport):
    """Records requests. A host in `failures` raises that error, and reads the body first unless it can't connect."""

    def __init__(self) -> None:
        self.requests: list[httpx.Request] = []
        self.failures: dict[str, type[httpx.TransportError]] = {}
        self.is_closed = False

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        self.requests.append(request)
        failure = self.failures.get(request.url.host)
        body = b"" if failure in unsent_errors() else await request.aread()
        if failure:
            raise failure("failed")
        if request.url.path == "/login":
            return httpx.Response(302, headers={"Location": "/items", "Set-Cookie": "user=1"})
        return httpx.Response(200, content=body)

    async def aclose(self) -> None:
        self.is_closed = True


@pytest.fixture
def network() -> Network:
    return Network()


@pytest.fixture
async def http(cluster: UnitCluster, network: Network) -> AsyncIterator[httpx.AsyncClient]:
    transport = AsyncTransport(cluster.agent_client, transport=network, services=["Stock"])
    async with httpx.AsyncClient(transport=transport) as client:
        yield client


async def register(
    cluster: UnitCluster, *hosts: str, name: str = "stock", status: Any = "passing", **more: Any
) -> None:
    for host in hosts:
        service = ServiceDefinition(f"{name}-{host}", name, more.get("tags", ()), host, 8000)
        check = CheckDefinition(service.id, "check", status, service.id)
        later = (LaterFields("service", service.id, {"ports": more["ports"]}),) if "ports" in more else ()
        await cluster.apply(Register("h1", "10.9.9.9", services=(service,), checks=(check,), later_fields=later))


def running_caches() -> int:
    return sum(task.get_name() == "coordd-cache" for task in asyncio.all_tasks())


async def test_requests_are_spread_over_the_healthy_instances(
    cluster: UnitCluster, http: httpx.AsyncClient, network: Network
) -> None:
    await register(cluster, *HOSTS)
    await asyncio.gather(*(http.get(URL) for _ in range(90)))
    counts = Counter(request.url.host for request in network.requests)
    assert (sorted(counts), running_caches()) == (HOSTS, 1)
    assert min(counts.values()) > 10
    await register(cluster, *HOSTS[1:], status="critical")
    await asyncio.sleep(1)
    await asyncio.gather(*(http.get(URL) for _ in range(10)))
    assert {request.url.host for request in network.requests[90:]} == {HOSTS[0]}


@pytest.mark.parametrize(
    ("name", "authorities"),
    [
        ("stock.service.coord", {"10.0.0.1:8000", "[fd00::2]:8000"}),
        ("STOCK.Service.Coord.", {"10.0.0.1:8000", "[fd00::2]:8000"}),
        ("stock", {"10.0.0.1:8000", "[fd00::2]:8000"}),
        ("stock.service.coord:81", {"10.0.0.1:81", "[fd00::2]:81"}),
        ("v2.stock.service.coord", {"[fd00::2]:8000"}),
        ("v2.eu.stock.service.coord", {"[fd00::2]:8000"}),
        ("stock.service.admin.port.coord", {"[fd00::2]:9000"}),
        ("v2.stock.service.admin.port.coord", {"[fd00::2]:9000"}),
    ],
)
async def test_name_selects_instances_and_stays_in_the_request(
    cluster: UnitCluster, http: httpx.AsyncClient, network: Network, name: str, authorities: set[str]
) -> None:
    await register(cluster, "10.0.0.1", "h1.node.coord")
    await register(cluster, "fd00::2", tags=("V2", "eu"), ports=("http=8000=default", "Admin=9000"))
    url = httpx.URL(f"https://{name}/a%2Fb?c=d")
    for _ in range(20):
        assert (await http.get(url)).url == url
    assert {str(request.url) for request in network.requests} == {f"https://{one}/a%2Fb?c=d" for one in authorities}
    names = {(request.headers["Host"], request.extensions["sni_hostname"]) for request in network.requests}
    assert names == {(name.lower(), url.host.rstrip("."))}


@pytest.mark.parametrize(
    "name",
    [
        *("coord", "service.coord", "stock.coord", "h1.node.coord", "best.query.coord", "stock.service.dc2.coord"),
        *("_stock._tcp.service.coord", "a..stock.service.coord", "a." * 130 + "stock.service.coord"),
        *("other.service.coord", "v9.stock.service.coord", "stock.service.admin.port.coord"),
    ],
    ids=lambda name: name[:30],
)
async def test_name_without_instances_fails_and_never_reaches_dns(
    cluster: UnitCluster, http: httpx.AsyncClient, network: Network, name: str
) -> None:
    await register(cluster, *HOSTS)
    with pytest.raises(httpx.ConnectError, match=r"unsupported name: expected|^no healthy instance of service"):
        await http.get(f"http://{name}/")
    assert not network.requests


@pytest.mark.parametrize("host", ["example.com", "stock.service.coord.example", "xcoord", "shop", "[::1]"])
async def test_other_hosts_are_passed_on_unchanged(http: httpx.AsyncClient, network: Network, host: str) -> None:
    response = await http.get(f"http://{host}/")
    assert (network.requests, running_caches()) == ([response.request], 1)  # the cache of `services`


async def test_redirects_and_cookies_use_the_name(
    cluster: UnitCluster, http: httpx.AsyncClient, network: Network
) -> None:
    await register(cluster, *HOSTS)
    assert (await http.get("http://stock.service.coord/login", follow_redirects=True)).url == URL
    assert network.requests[-1].headers["Cookie"] == "user=1"
    assert [cookie.domain for cookie in http.cookies.jar] == ["stock.service.coord"]


async def test_request_is_repeated_only_where_that_is_safe(
    cluster: UnitCluster, http: httpx.AsyncClient, network: Network
) -> None:
    async def chunks() -> AsyncIterator[bytes]:
        yield b"body"

    await register(cluster, *(hosts := [*HOSTS, "10.0.0.4"]))
    unanswered = (httpx.ReadError, httpx.ReadTimeout, httpx.WriteError, httpx.RemoteProtocolError)
    local = (httpx.PoolTimeout, httpx.LocalProtocolError)
    methods = ("GET", "HEAD", "POST", "PUT", "DELETE")
    for method, failure, streams in itertools.product(methods, unsent_errors() + unanswered + local, (False, True)):
        network.requests, network.failures = [], dict.fromkeys(hosts, failure)
        with pytest.raises(failure, match="failed") as raised:
            await http.request(method, URL, content=chunks() if streams else b"body")
        is_safe = failure in unsent_errors() or (failure in unanswered and method in ("GET", "HEAD") and not streams)
        tried = [request.url.host for request in network.requests]
        assert len(tried) == len(set(tried)) == (3 if is_safe else 1), (method, failure, streams)
        assert raised.value.request.url == URL
        assert failure in local or all(f"{host}:8000" in str(raised.value) for host in tried)
    network.failures = dict.fromkeys(hosts[:2], httpx.ConnectError)
    for _ in range(10):
        await asyncio.sleep(11)
        assert (await http.post(URL, content=chunks())).content == b"body"


async def test_failed_instance_is_avoided_for_a_while(
    cluster: UnitCluster, http: httpx.AsyncClient, network: Network
) -> None:
    await register(cluster, *HOSTS, "a%b:c")  # no URL can hold the last address
    network.failures[HOSTS[0]] = httpx.ConnectError
    for rounds in (1, 2):
        for _ in range(50):
            await http.get(URL)
        assert sum(request.url.host == HOSTS[0] for request in network.requests) == rounds
        await asyncio.sleep(11)


async def test_outage_fails_only_the_first_request_for_a_service(cluster: UnitCluster, http: httpx.AsyncClient) -> None:
    await register(cluster, *HOSTS)
    await register(cluster, HOSTS[0], name="shop")
    await http.get(URL)
    await cluster.disconnect()
    await asyncio.sleep(60)
    await http.get(URL)
    cancelled, hasty, patient, hasty_follower = (
        asyncio.create_task(http.get("http://shop.service.coord", timeout=seconds)) for seconds in (60, 2, 120, 1)
    )
    await asyncio.sleep(0.5)
    cancelled.cancel()
    await asyncio.sleep(2)
    for task in (hasty, hasty_follower):
        assert isinstance(task.exception(), httpx.ConnectTimeout)
    await cluster.reconnect()
    assert ((await patient).status_code, running_caches()) == (200, 2)


@pytest.mark.parametrize("obstacle", ["none", "outage", "denial"])
async def test_caches_of_services_are_filled_without_a_request(
    cluster: UnitCluster, network: Network, obstacle: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service_caches, "MAX_CACHES", 1)
    await register(cluster, *HOSTS)
    cluster.proxy.error = {"outage": NoLeaderError("no quorum"), "denial": DeniedError("no")}.get(obstacle)
    http = httpx.AsyncClient(transport=AsyncTransport(cluster.agent_client, transport=network, services=["Stock"]))
    await asyncio.sleep(60)
    if cluster.proxy.error:
        with pytest.raises(httpx.ConnectTimeout if obstacle == "outage" else httpx.ConnectError, match=r"look up.*no"):
            await http.get(URL)
    cluster.proxy.error = None
    await asyncio.sleep(60)
    for other in "ab":
        with pytest.raises(httpx.ConnectError, match="no healthy instance"):
            await http.get(f"http://{other}.service.coord")
    await cluster.disconnect()
    await asyncio.sleep(60)
    assert (await http.get("http://stock/")).status_code == 200
    await http.aclose()
    await asyncio.sleep(1)
    assert running_caches() == 0


async def test_transport_from_outside_the_loop_starts_its_caches_when_entered(
    cluster: UnitCluster, network: Network
) -> None:
    loop = asyncio.get_running_loop()
    asyncio._set_running_loop(None)
    try:
        transport = AsyncTransport(cluster.agent_client, transport=network, services=["stock"])
    finally:
        asyncio._set_running_loop(loop)
    async with httpx.AsyncClient(mounts={"all://*.coord": transport, "all://stock": transport}):
        assert running_caches() == 1


async def test_cache_is_used_while_its_datacenter_is_unreachable(cluster: UnitCluster, http: httpx.AsyncClient) -> None:
    await register(cluster, *HOSTS)
    await http.get(URL)
    await cluster.disconnect()
    cluster.proxy.on_request = lambda request: NoPathError("no path to 'east'") if query_of(request) else None
    await cluster.reconnect()
    await asyncio.sleep(60)
    assert (await http.get(URL)).status_code == 200


async def test_denial_is_reported_as_such_until_the_permission_is_granted(
    cluster: UnitCluster, network: Network
) -> None:
    async def assert_denied() -> None:
        for error in await asyncio.gather(http.get(URL), http.get(URL), return_exceptions=True):
            assert isinstance(error, httpx.ConnectError)
            assert isinstance(error.__cause__, DeniedError)
            assert str(error) == f"can't look up stock.service.coord: {error.__cause__}"

    await register(cluster, *HOSTS)
    await cluster.enable_acls()
    async with httpx.AsyncClient(transport=AsyncTransport(cluster.client("app"), transport=network)) as http:
        await assert_denied()
        for _ in range(2):
            await cluster.put_token("app", {"node_prefix": {"": "read"}})
            await asyncio.sleep(40)
            await assert_denied()
            await cluster.put_token("app", {"node_prefix": {"": "read"}, "service": {"stock": "read"}})
            await asyncio.sleep(40)
            await http.get(URL)


async def test_caches_are_bounded_and_closed(
    cluster: UnitCluster, network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service_caches, "MAX_CACHES", 4)
    await register(cluster, *HOSTS)
    http = httpx.AsyncClient(transport=AsyncTransport(cluster.agent_client, transport=network))
    await http.get(URL)
    errors = await asyncio.gather(*(http.get(f"http://s{n}.service.coord") for n in range(20)), return_exceptions=True)
    assert all(str(error).startswith("no healthy instance") for error in errors)
    await cluster.disconnect()
    await asyncio.sleep(1)
    assert running_caches() == 4
    await http.get(URL)
    starting = asyncio.create_task(http.get("http://late.service.coord"))
    await asyncio.sleep(1)
    await http.aclose()
    with pytest.raises(httpx.TransportError, match="closed"):
        await starting
    await asyncio.sleep(1)
    assert (running_caches(), network.is_closed) == (0, True)


@pytest.mark.parametrize(
    "given",
    [{"services": "stock"}, {"services": ["a.b"]}, {"domains": [""]}, {"transport": httpx.BaseTransport()}],
    ids=lambda given: next(iter(given)),
)
async def test_invalid_argument_is_named(cluster: UnitCluster, given: dict[str, Any]) -> None:
    with pytest.raises(InvalidError, match=next(iter(given))):
        AsyncTransport(cluster.agent_client, **given)
