"""Tests of the harness itself: each listener answers, and each fault has its effect."""

import asyncio
import math
import time
import uuid

import pytest

from coordd.errors import DeniedError, RequestError
from coordd.messages.client import PROTOCOL_VERSION, Request, ServersRequest
from coordd.messages.codec import encode_request
from coordd.messages.command import Register, ServiceDefinition
from coordd_agent.etcd.connection import wire
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.connections import VirtualConnection
from tests.correctness.sim.agents.grpc import GrpcError
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


async def test_agent_answers_on_all_listeners(cluster: SimulatedCluster) -> None:
    host = await cluster.start_agent()
    await cluster.client().write(Register("n1", "192.0.2.7", services=(ServiceDefinition("web", "web"),)))
    assert await host.resolve("web.service.coord") == ["192.0.2.7"]
    assert (await host.http("PUT", "/v1/kv/a", b"1")).json is True
    assert (await host.etcd("etcdserverpb.KV/Range", key=b"a")).kvs[0].value == b"1"
    assert [pair.value for pair in await host.client().kv_list()] == [b"1"]


async def test_grpc_streams_and_errors(cluster: SimulatedCluster) -> None:
    host = await cluster.start_agent()
    with host.grpc("etcdserverpb.Watch/Watch") as call:
        call.send(wire.WatchRequest(create_request={"key": b"a"}).SerializeToString())
        assert wire.WatchResponse.FromString(await call.receive()).created
        await host.etcd("etcdserverpb.KV/Put", key=b"a", value=bytes(40_000))
        assert wire.WatchResponse.FromString(await call.receive()).events[0].kv.value == bytes(40_000)
    with pytest.raises(GrpcError, match="key is not provided"):
        await host.etcd("etcdserverpb.KV/Put")


async def test_token_has_only_its_permissions(cluster: SimulatedCluster) -> None:
    await cluster.enable_acls()
    await cluster.put_token("app", {"key_prefix": {"app/": "write"}})
    client = (await cluster.start_agent()).client("app")
    await client.kv_put("app/a", b"1")
    with pytest.raises(DeniedError):
        await client.kv_put("b", b"1")


@pytest.mark.parametrize("fault", ["crash", "pause", "partition"])
async def test_writes_continue_after_a_fault_of_the_leader(cluster_of_three: SimulatedCluster, fault: str) -> None:
    cluster, leader = cluster_of_three, cluster_of_three.leader
    host = await cluster.start_agent()
    {"crash": leader.crash, "pause": leader.pause, "partition": lambda: cluster.partition([leader.name])}[fault]()
    assert (await host.http("PUT", "/v1/kv/a", b"1")).status == 200
    assert cluster.leader is not leader


async def test_partitioned_client_loses_its_connection_and_reconnects(cluster: SimulatedCluster) -> None:
    client = cluster.client()
    await client.kv_put("a", b"1")
    cluster.partition(["s1"])
    with pytest.raises(RequestError):
        await client.kv_get("a")
    assert not client.connected
    cluster.network.heal()
    assert await client.kv_get("a")


async def test_connections_to_one_server_are_independent(cluster: SimulatedCluster) -> None:
    busy, idle = (VirtualConnection(cluster.switch, "h1", cluster.leader.address, cluster.rng) for _ in range(2))
    await eventually(lambda: busy.up and idle.up)
    assert busy.send(encode_request(Request(PROTOCOL_VERSION, 1, "", 1000, ServersRequest())))
    await eventually(lambda: busy.receive(1))
    await asyncio.sleep(2)
    assert (busy.silence_s(), idle.silence_s()) == (pytest.approx(2, abs=0.01), math.inf)
    busy.close()
    await eventually(lambda: cluster.leader.socket.clients == ["h1"])
    assert idle.up


async def test_paused_agent_answers_after_it_resumes(cluster: SimulatedCluster) -> None:
    host = await cluster.start_agent()
    host.pause()
    request = asyncio.create_task(host.http("GET", "/v1/status/leader"))
    await asyncio.sleep(3)
    assert not request.done()
    host.resume()
    assert (await request).status == 200


@pytest.mark.parametrize("end", ["kill", "stop"])
async def test_restarted_agent_keeps_its_services(cluster: SimulatedCluster, end: str) -> None:
    host = await cluster.start_agent()
    await host.http("PUT", "/v1/agent/service/register", {"Name": "web"})
    await getattr(host, end)()
    with pytest.raises(ConnectionRefusedError):
        await host.http("GET", "/v1/agent/services")
    await host.start()
    assert list((await host.http("GET", "/v1/agent/services")).json) == ["web"]


async def test_agent_joins_a_new_cluster(cluster_of_three: SimulatedCluster) -> None:
    host = await cluster_of_three.start_agent()
    await host.http("PUT", "/v1/kv/a", b"1")
    await cluster_of_three.bootstrap()

    async def is_missing() -> bool:
        return (await host.http("GET", "/v1/kv/a")).status == 404

    await eventually(is_missing)


@pytest.mark.usefixtures("virtual_time")
async def test_clocks_and_randomness_are_virtual() -> None:
    ids = []
    for _ in range(2):
        async with SimulatedCluster():
            ids.append(uuid.uuid4())
            began = time.monotonic()
            await asyncio.sleep(5)
            assert time.monotonic() - began == pytest.approx(5, abs=0.001)
    assert ids[0] == ids[1] != uuid.uuid4()
