"""An agent that starts without a quorum serves etcd watches from the remaining server. Times are virtual."""

import asyncio
import time

from coordd_agent.etcd.connection import wire
from tests.correctness.sim.agents.cluster import Cluster


async def test_first_watch_of_a_restarted_agent_needs_no_quorum(cluster_of_three: Cluster) -> None:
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
