"""Calls that wait, on an agent that can't reach the leader's client port. Times are virtual."""

import asyncio
from typing import Any

import pytest

from coordd.client.aio import AsyncClient
from coordd_agent.etcd import kv
from coordd_agent.etcd.connection import wire
from coordd_agent.settings import EtcdSettings
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost
from tests.correctness.sim.agents.partial_failures.contract import RESUME_S, lasting_problems
from tests.correctness.sim.agents.simulation import FAILOVER_S
from tests.correctness.sim.agents.switch import CLIENT_PORT, Undo

pytestmark = pytest.mark.slow

FRESH_S = 1.0
DELAYS_S = (RESUME_S, FRESH_S, FRESH_S)
"""The allowed delay of each of three changes. Only the first one waits for the failover."""


@pytest.fixture
async def cluster(cluster_of_three: SimulatedCluster) -> SimulatedCluster:
    return cluster_of_three


@pytest.fixture
async def host(cluster: SimulatedCluster) -> SimulatedHost:
    return await cluster.start_agent(etcd=EtcdSettings(address="127.0.0.1:2379", progress_s=2))


@pytest.fixture
async def writer(cluster: SimulatedCluster) -> AsyncClient:
    """Return a client that still reaches the leader."""
    return cluster.client()


def block_leader(cluster: SimulatedCluster, host: SimulatedHost) -> Undo:
    return cluster.switch.block(cluster.leader.name, CLIENT_PORT, [host.name])


@pytest.mark.parametrize("method", ["v3lockpb.Lock/Lock", "v3electionpb.Election/Campaign"])
async def test_lock_passes_from_waiter_to_waiter(
    cluster: SimulatedCluster, host: SimulatedHost, writer: AsyncClient, method: str
) -> None:
    async def acquire() -> str:
        lease = await host.etcd("etcdserverpb.Lease/LeaseGrant", TTL=600)
        await host.etcd(method, name=b"lock", lease=lease.ID)
        return f"lock/{lease.ID:x}"

    key = await acquire()
    for number, delay_s in enumerate(DELAYS_S):
        waiter = asyncio.ensure_future(acquire())
        await asyncio.sleep(2)
        if not number:
            undo = block_leader(cluster, host)
        assert not waiter.done()
        await writer.kv_delete(key)
        key = await asyncio.wait_for(waiter, delay_s)
    assert await lasting_problems(cluster, undo) == {}


async def test_watch_gets_events_and_progress(
    cluster: SimulatedCluster, host: SimulatedHost, writer: AsyncClient
) -> None:
    async def receive_until(revision: int) -> list[bytes]:
        values: list[bytes] = []
        while True:
            response = wire.WatchResponse.FromString(await call.receive())
            assert not response.canceled
            values += [event.kv.value for event in response.events]
            if response.header.revision >= revision:
                return values

    with host.grpc("etcdserverpb.Watch/Watch") as call:
        call.send(wire.WatchRequest(create_request={"key": b"a", "progress_notify": True}).SerializeToString())
        await receive_until(0)
        undo = block_leader(cluster, host)
        for number, delay_s in enumerate((FAILOVER_S, FRESH_S, FRESH_S)):
            written = await writer.kv_put("a", value := b"%d" % number)
            assert await asyncio.wait_for(receive_until(written.index), delay_s) == [value]
            written = await writer.kv_put("requested", value)
            call.send(wire.WatchRequest(progress_request={}).SerializeToString())
            assert await asyncio.wait_for(receive_until(written.index), FRESH_S) == []
            written = await writer.kv_put("periodic", value)
            assert await asyncio.wait_for(receive_until(written.index), FAILOVER_S) == []
    assert await lasting_problems(cluster, undo) == {}


async def test_range_of_a_replica_has_the_last_write(
    cluster: SimulatedCluster, host: SimulatedHost, writer: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    encode_range, from_replica = kv.encode_range, list[bytes | None]()

    def record(*arguments: Any) -> bytes | None:
        from_replica.append(encode_range(*arguments))
        return from_replica[-1]

    async def write_and_read(value: bytes, delay_s: float) -> None:
        await writer.kv_put("app/a", value)
        for _ in range(10):
            async with asyncio.timeout(delay_s):
                response = await host.etcd("etcdserverpb.KV/Range", key=b"app/", range_end=b"app0")
            assert [pair.value for pair in response.kvs] == [value]
        await asyncio.sleep(1)

    monkeypatch.setattr(kv, "encode_range", record)
    for number in range(5):
        await write_and_read(b"before %d" % number, FRESH_S)
    assert any(from_replica)
    undo = block_leader(cluster, host)
    await write_and_read(b"failover", RESUME_S)
    from_replica.clear()
    for number in range(12):  # the servers answer until the replica is loaded again
        await write_and_read(b"after %d" % number, FRESH_S)
    assert any(from_replica)
    assert await lasting_problems(cluster, undo) == {}


@pytest.mark.parametrize("mode", ["", "&consistent", "&stale"])
async def test_blocking_query_returns_each_change(
    cluster: SimulatedCluster, host: SimulatedHost, writer: AsyncClient, mode: str
) -> None:
    index = (await writer.kv_put("a", b"")).index
    for number, delay_s in enumerate(DELAYS_S):
        waiter = asyncio.ensure_future(host.http("GET", f"/v1/kv/a?index={index}{mode}"))
        await asyncio.sleep(2)
        if not number:
            undo = block_leader(cluster, host)
        assert not waiter.done()
        index = (await writer.kv_put("a", b"%d" % number)).index
        assert (await asyncio.wait_for(waiter, delay_s)).json[0]["ModifyIndex"] == index
    assert await lasting_problems(cluster, undo) == {}


async def test_first_header_after_an_election_has_the_new_term(cluster: SimulatedCluster, host: SimulatedHost) -> None:
    before = (await host.etcd("etcdserverpb.KV/Range", key=b"a")).header.raft_term
    cluster.leader.crash()
    await asyncio.sleep(2 * RESUME_S)
    assert (await host.etcd("etcdserverpb.KV/Range", key=b"a")).header.raft_term > before
