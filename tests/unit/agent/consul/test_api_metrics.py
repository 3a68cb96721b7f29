"""A real agent counts and times the requests of both APIs by route."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from coordd_agent.metrics.api_requests import CONSUL_REQUESTS, ETCD_REQUESTS
from tests.correctness.sim.agents import http
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.grpc import GrpcError
from tests.correctness.sim.agents.host import SimulatedHost
from tests.correctness.sim.agents.sockets import LOOPBACK
from tests.unit.agent.consul.prometheus import samples

GET, PUT = "GET /v1/kv/{key}", "PUT /v1/kv/{key}"


@pytest.fixture
async def running(virtual_time: None) -> AsyncIterator[tuple[SimulatedCluster, SimulatedHost]]:
    CONSUL_REQUESTS.clear()
    ETCD_REQUESTS.clear()
    async with SimulatedCluster() as cluster:
        yield cluster, await cluster.start_agent()


async def scrape(host: SimulatedHost, api: str) -> dict[str, dict[str, float]]:
    """Return by route: the requests by code, `errors`, and the `count` and `sum` of the durations."""
    routes: dict[str, dict[str, float]] = {}
    for (metric, pairs), value in samples((await host.http("GET", "/metrics")).text).items():
        labels = dict(pairs)
        if labels.get("api") == api and "le" not in labels:
            key = labels.get("code") or metric.removesuffix("_total").rpartition("_")[2]
            routes.setdefault(labels["route"], {})[key] = value
    return routes


async def test_consul_requests_are_counted_by_route(running: tuple[SimulatedCluster, SimulatedHost]) -> None:
    cluster, host = running
    index = (await host.http("GET", "/v1/kv/missing")).index
    await host.http("PUT", "/v1/kv/a/b", b"1")
    for _ in range(3):  # the repeats reuse the plan of the first
        index = (await host.http("GET", "/v1/kv/a/b")).index
    await host.http("GET", f"/v1/kv/a/b?index={index}&wait=30s")
    for method, path in (("GET", "/no/such"), ("GET", '/v2/"'), ("POST", "/v1/kv/a")):
        await host.http(method, path)
    routes = await scrape(host, "consul")
    assert routes.keys() == {GET, PUT, "other"}
    assert 0 < routes[GET].pop("sum") < 1
    assert routes[GET] == {"200": 4, "404": 1, "errors": 0, "count": 4}
    assert (routes["other"]["404"], routes["other"]["405"]) == (2, 1)

    cluster.partition([host.name])
    await host.http("PUT", "/v1/kv/a/b", b"2")
    failed = (await scrape(host, "consul"))[PUT]
    assert failed.pop("sum") > 1
    assert failed == {"200": 1, "500": 1, "errors": 1, "count": 2}


async def test_abandoned_read_is_counted_once(running: tuple[SimulatedCluster, SimulatedHost]) -> None:
    _, host = running
    index = (await host.http("GET", "/v1/kv/a")).index
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(host.http("GET", f"/v1/kv/a?index={index}&wait=30s"), 1)
    await asyncio.sleep(40)
    route = (await scrape(host, "consul"))[GET]
    assert route.pop("sum") < 1
    assert route == {"404": 1, "499": 1, "errors": 0, "count": 1}


async def test_etcd_calls_are_counted_by_method(running: tuple[SimulatedCluster, SimulatedHost]) -> None:
    cluster, host = running
    await host.etcd("etcdserverpb.KV/Put", key=b"a", value=b"1")
    await host.etcd("etcdserverpb.KV/Range", key=b"a")
    with pytest.raises(GrpcError):
        await host.etcd("etcdserverpb.KV/Range", key=b"")
    await http.request(
        host.listeners[host.settings.etcd.address], "POST", "/v3/kv/range", b'{"key":"YQ=="}', {}, LOOPBACK
    )
    for method in ("etcdserverpb.Watch/Watch", "no.Such/Method"):
        with host.grpc(method):
            await asyncio.sleep(1)
    cluster.partition([host.name])
    with pytest.raises(GrpcError):
        await host.etcd("etcdserverpb.KV/Put", key=b"a", value=b"2")
    routes = await scrape(host, "etcd")
    assert routes.keys() == {"KV/Put", "KV/Range", "Watch/Watch", "other"}
    assert 0 < routes["KV/Range"].pop("sum") < 1
    assert routes["KV/Range"] == {"OK": 1, "InvalidArgument": 1, "200": 1, "errors": 0, "count": 3}
    assert (routes["KV/Put"]["OK"], routes["KV/Put"]["errors"]) == (1, 1)
    assert routes["Watch/Watch"] == {"Canceled": 1, "errors": 0}
    assert routes["other"]["Unimplemented"] == 1
