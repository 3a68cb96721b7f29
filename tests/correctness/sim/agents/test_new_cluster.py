"""An agent does not move by itself from a cluster with access control to one without."""

import asyncio
import contextlib
import dataclasses
import json
from collections.abc import AsyncIterator

import pytest

from coordd.messages.acl import AclConfigure
from coordd.messages.client import Body, Keepalive, Read, ServersRequest
from coordd.messages.codec import decode_request
from coordd.messages.query import ResolveToken
from coordd_agent.etcd.connection import wire
from coordd_agent.settings import ServerEntry
from tests.correctness.sim.agents.cluster import MANAGEMENT_TOKEN, SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost
from tests.correctness.sim.agents.server import SocketServer

pytestmark = pytest.mark.slow

WEB, THERE = "web.service.consul", "198.51.100.2"
SWITCH_S = 12


@pytest.fixture
async def host(cluster: SimulatedCluster) -> SimulatedHost:
    """Return an agent of a closed cluster. It has resolved `web`, whose host is gone."""
    await cluster.enable_acls()
    host, other = await cluster.start_agent("h1"), await cluster.start_agent("h2")
    await other.http("PUT", "/v1/agent/service/register", {"Name": "web"}, token=cluster.token)
    assert await host.resolve(WEB) == [THERE]
    await other.kill()
    return host


def record_requests(cluster: SimulatedCluster, host: SimulatedHost) -> list[tuple[str, Body]]:
    """Return a list that gets the token and the body of each request from the host to a server."""
    requests = []

    def record(sender: str, receiver: str, frame: bytes, is_request: bool) -> None:
        if is_request and sender == host.name != receiver:
            request = decode_request(frame)
            requests.append((request.token, request.body))

    cluster.switch.on_send = record
    return requests


async def metrics(host: SimulatedHost) -> dict[str, object]:
    with contextlib.closing(host.client()) as client:
        return dict((await client.info()).figures)


async def put(host: SimulatedHost, token: str = "") -> int:
    return (await host.http("PUT", "/v1/kv/a", b"1", token=token)).status


async def assert_refuses(cluster: SimulatedCluster, host: SimulatedHost) -> None:
    requests = record_requests(cluster, host)
    assert await asyncio.gather(put(host), put(host, MANAGEMENT_TOKEN), asyncio.sleep(SWITCH_S, 0)) == [500, 500, 0]
    probes = ServersRequest(watch=True), ServersRequest(), Keepalive(), Read(ResolveToken())
    assert set(requests) <= {("", body) for body in probes}
    values = await metrics(host)
    assert (values["cluster_refused"], values["servers_connected"]) == (True, False)
    assert f'accept_cluster = "{cluster.servers["s1"].cluster_id}"' in str(values["problem"])
    cluster.switch.on_send = lambda *_: None


async def assert_follows(cluster: SimulatedCluster, host: SimulatedHost, token: str = "") -> None:
    await asyncio.sleep(SWITCH_S)
    assert await put(host, token) == 200
    assert await cluster.client(token).kv_get("a") is not None
    values = await metrics(host)
    assert (values["cluster_refused"], values["problem"]) == (False, "")
    assert json.loads((host.settings.data_dir / "cluster.json").read_text())["id"] == cluster.leader.cluster_id


@contextlib.asynccontextmanager
async def replaced(cluster: SimulatedCluster) -> AsyncIterator[None]:
    """Run a new cluster in place of the servers, which then return with their disks."""
    own: dict[str, SocketServer] = dict(cluster.servers)
    for server in own.values():
        server.crash()
    await cluster.bootstrap()
    yield
    for server in cluster.servers.values():
        server.discard()
    cluster.servers = own
    for server in own.values():
        server.start()


async def test_open_cluster_is_refused_until_it_has_access_control(
    cluster: SimulatedCluster, host: SimulatedHost
) -> None:
    await cluster.bootstrap()
    await assert_refuses(cluster, host)
    assert await host.resolve(WEB) == [THERE]
    assert (await host.http("GET", "/v1/coordd/ready")).status == 200
    await cluster.enable_acls()
    await assert_follows(cluster, host, MANAGEMENT_TOKEN)
    assert await put(host) == 403


@pytest.mark.parametrize("change", ["none", "saved by 0.3", "unreadable", "no saved servers", "no disk cache"])
async def test_refusal_survives_a_restart(cluster: SimulatedCluster, host: SimulatedHost, change: str) -> None:
    await host.stop()
    data = host.settings.data_dir
    if change == "saved by 0.3":
        (data / "cluster.json").unlink()
    elif change == "unreadable":
        (data / "cluster.json").write_text("{")
    elif change == "no saved servers":  # as after a change of `join`, whose key is not among the servers' keys
        (data / "servers.json").unlink()
    elif change == "no disk cache":
        (data / "last-known.json").write_text("{")
    await cluster.bootstrap()
    await host.start()
    await asyncio.sleep(SWITCH_S)
    assert await put(host) == 500
    assert (await metrics(host))["cluster_refused"]
    assert "coordd_agent_cluster_refused 1" in (await host.http("GET", "/metrics", token="scraper")).text
    if change in ("none", "saved by 0.3", "unreadable"):
        assert await host.resolve(WEB) == [THERE]
        assert (await host.http("GET", "/v1/coordd/ready")).status == 200


async def test_unreadable_file_does_not_exclude_an_own_open_cluster(cluster: SimulatedCluster) -> None:
    host = await cluster.start_agent()
    await host.stop()
    (host.settings.data_dir / "cluster.json").write_text("{")
    await host.start()
    await assert_follows(cluster, host)
    await cluster.bootstrap()
    await assert_follows(cluster, host)


async def test_access_control_is_saved_at_once(cluster: SimulatedCluster) -> None:
    host = await cluster.start_agent(token=MANAGEMENT_TOKEN)
    await cluster.enable_acls()
    await asyncio.sleep(1)
    await host.kill()
    await cluster.bootstrap()
    await host.start()
    await assert_refuses(cluster, host)
    assert (await host.http("PUT", "/v1/agent/service/register", {"Name": "web"})).status != 200


async def test_cluster_without_a_leader_is_refused(cluster_of_three: SimulatedCluster) -> None:
    cluster = cluster_of_three
    await cluster.enable_acls()
    host = await cluster.start_agent()
    host.pause()
    await cluster.bootstrap()
    for name in ("s2", "s3"):
        cluster.servers[name].discard()
    await asyncio.sleep(1)
    host.resume()
    await asyncio.sleep(1)
    await assert_refuses(cluster, host)
    assert "does not report whether" in str((await metrics(host))["problem"])


async def test_operator_names_the_open_cluster(cluster: SimulatedCluster, host: SimulatedHost) -> None:
    await cluster.bootstrap()
    host.settings = dataclasses.replace(host.settings, accept_cluster="another")
    host.loop.call_soon(host.agent.reload)
    await assert_refuses(cluster, host)
    host.settings = dataclasses.replace(host.settings, accept_cluster=cluster.leader.cluster_id)
    host.loop.call_soon(host.agent.reload)
    await assert_follows(cluster, host)


async def test_operator_replaces_all_keys(cluster: SimulatedCluster, host: SimulatedHost) -> None:
    """The simulator checks no keys, so the same servers answer."""
    await host.stop()
    await cluster.bootstrap()
    (server,) = host.settings.servers
    entry = ServerEntry(address=server.address, public_key=server.public_key[5:10] * 8)
    host.settings = dataclasses.replace(host.settings, servers=(entry,))
    await host.start()
    await assert_follows(cluster, host)


async def test_agent_returns_to_its_own_cluster(cluster: SimulatedCluster, host: SimulatedHost) -> None:
    async with replaced(cluster):
        await assert_refuses(cluster, host)
    await assert_follows(cluster, host, MANAGEMENT_TOKEN)
    assert await put(host) == 403


async def test_cluster_may_turn_its_access_control_off(cluster: SimulatedCluster, host: SimulatedHost) -> None:
    await cluster.client().write(AclConfigure("deny", disabled=True))
    await assert_follows(cluster, host)
    await cluster.bootstrap()
    await assert_follows(cluster, host)


async def test_etcd_api_recovers_in_each_new_cluster(cluster: SimulatedCluster) -> None:
    host = await cluster.start_agent("h1")
    for _ in range(2):
        with host.grpc("etcdserverpb.Watch/Watch") as call:
            call.send(wire.WatchRequest(create_request={"key": b"a"}).SerializeToString())
            assert not wire.WatchResponse.FromString(await call.receive()).canceled
            await cluster.bootstrap()
            response = wire.WatchResponse.FromString(await asyncio.wait_for(call.receive(), 60))
        await host.etcd("etcdserverpb.KV/Put", key=b"a")
        assert (response.canceled, response.cancel_reason) == (True, "")
        assert response.compact_revision
