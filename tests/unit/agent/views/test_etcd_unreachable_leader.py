"""etcd's streams on an agent that can't reach a leader, with followers that don't forward, as in 0.3.
Times are virtual."""

import asyncio
import itertools
import time

import pytest

from coordd.server.requests.api import Api
from coordd_agent.etcd.connection import wire
from coordd_agent.views import feeds
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.grpc import Call

pytestmark = pytest.mark.slow

FAILOVER_S, HEALTHY_S = 10, 2
"""The times of docs/guarantees.md."""
PUT, GRANT = "etcdserverpb.KV/Put", "etcdserverpb.Lease/LeaseGrant"
KEEPALIVE = wire.WatchRequest(cancel_request={"watch_id": 99}).SerializeToString()
"""A request without effect, because `Call` does not answer PINGs."""


@pytest.fixture(autouse=True)
def no_forwarding(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Api, "_is_follower_of", lambda self, leader, connection: False)


async def receive_values(call: Call, count: int, within_s: float) -> list[bytes]:
    values: list[bytes] = []
    async with asyncio.timeout(within_s):
        while len(values) < count:
            response = wire.WatchResponse.FromString(await call.receive())
            assert not response.canceled
            values += [event.kv.value for event in response.events]
    return values


@pytest.mark.parametrize("has_feed", [True, False])
@pytest.mark.usefixtures("virtual_time")
async def test_watch_continues_through_a_follower(monkeypatch: pytest.MonkeyPatch, has_feed: bool) -> None:
    if not has_feed:
        monkeypatch.setattr(feeds, "MAX_FEEDS", 0)
    async with SimulatedCluster(3) as cluster:
        await cluster.enable_acls()
        await cluster.put_token("reader", {"key_prefix": {"app/": "read"}})
        host, client, numbers = await cluster.start_agent(), cluster.client(), itertools.count()

        async def assert_delivery(within_s: float) -> None:
            call.send(KEEPALIVE)
            values = [b"%d" % next(numbers) for _ in range(3)]
            for value in values:
                await client.kv_put("app/a", value)
                await client.kv_put("other", value)
            assert await receive_values(call, len(values), within_s) == values

        with host.grpc("etcdserverpb.Watch/Watch", "reader") as call:
            call.send(wire.WatchRequest(create_request={"key": b"app/", "range_end": b"app0"}).SerializeToString())
            assert wire.WatchResponse.FromString(await call.receive()).created
            await assert_delivery(HEALTHY_S)
            cluster.partition([cluster.leader.name], [host.name])
            for idle_s in (0, 1, 4):
                await assert_delivery(FAILOVER_S)
                await asyncio.sleep(idle_s)
            await assert_delivery(FAILOVER_S)
            cluster.network.heal()
            for _ in range(2):
                await assert_delivery(FAILOVER_S)
                await asyncio.sleep(4)
            await assert_delivery(HEALTHY_S)


async def test_observer_continues_through_a_follower(cluster_of_three: SimulatedCluster) -> None:
    host, other = await cluster_of_three.start_agent(), await cluster_of_three.start_agent("h2")
    await other.etcd(PUT, key=b"election/1", value=b"first")
    with host.grpc("v3electionpb.Election/Observe") as call:
        call.send(wire.LeaderRequest(name=b"election").SerializeToString(), last=True)
        assert wire.LeaderResponse.FromString(await call.receive()).kv.value == b"first"
        cluster_of_three.partition([cluster_of_three.leader.name], [host.name])
        for value in (b"second", b"third"):
            await other.etcd(PUT, key=b"election/1", value=value)
            async with asyncio.timeout(FAILOVER_S):
                assert wire.LeaderResponse.FromString(await call.receive()).kv.value == value


async def test_lock_waiter_acquires_the_lock_once_the_leader_is_reachable(cluster_of_three: SimulatedCluster) -> None:
    host, other = await cluster_of_three.start_agent(), await cluster_of_three.start_agent("h2")
    leases = [(await other.etcd(GRANT, TTL=600)).ID for _ in range(2)]
    held = await other.etcd("v3lockpb.Lock/Lock", name=b"lock", lease=leases[0])
    with host.grpc("v3lockpb.Lock/Lock") as call:
        call.send(wire.LockRequest(name=b"lock", lease=leases[1]).SerializeToString(), last=True)
        await asyncio.sleep(1)
        cluster_of_three.partition([cluster_of_three.leader.name], [host.name])
        await other.etcd("v3lockpb.Lock/Unlock", key=held.key)
        await asyncio.sleep(10)
        cluster_of_three.network.heal()
        async with asyncio.timeout(FAILOVER_S):
            assert wire.LockResponse.FromString(await call.receive()).key == b"lock/%x" % leases[1]


async def test_first_watch_of_a_restarted_agent_needs_no_quorum(cluster_of_three: SimulatedCluster) -> None:
    host = await cluster_of_three.start_agent()
    revision = (await host.etcd("etcdserverpb.KV/Put", key=b"a")).header.revision
    await asyncio.sleep(1)
    await host.stop()
    followers = cluster_of_three.followers
    for server in followers:
        server.crash()
    await asyncio.sleep(5)
    await host.start()
    began = time.monotonic()
    with host.grpc("etcdserverpb.Watch/Watch") as call:
        call.send(wire.WatchRequest(create_request={"key": b"a"}).SerializeToString())
        created = wire.WatchResponse.FromString(await call.receive())
        assert (created.created, created.canceled, created.header.revision) == (True, False, revision)
        assert time.monotonic() - began < 4

        for server in followers:
            server.start()
        await host.etcd("etcdserverpb.KV/Put", key=b"a", value=b"new")
        assert [event.kv.value for event in wire.WatchResponse.FromString(await call.receive()).events] == [b"new"]
