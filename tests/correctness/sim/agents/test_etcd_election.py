"""What `etcdctl elect --listen` sees of a lock from another API."""

import pytest

from coordd_agent.etcd.connection import wire
from tests.correctness.sim.agents.cluster import SimulatedCluster

pytestmark = pytest.mark.slow

PUT, DELETE = 0, 1
LOCK = "/v1/kv/job/.lock?flags=3304740253564472344"  # the flags of `consul lock`


@pytest.mark.parametrize("release", [f"{LOCK}&release=", "/v1/session/destroy/"])
async def test_released_lock_key_is_not_shown_as_a_new_leader(cluster: SimulatedCluster, release: str) -> None:
    host = await cluster.start_agent("h1")
    await host.etcd("etcdserverpb.KV/Put", key=b"a")
    session = (await host.http("PUT", "/v1/session/create", {"LockDelay": "0s"})).json["ID"]
    assert (await host.http("PUT", f"{LOCK}&acquire={session}")).json is True
    with host.grpc("etcdserverpb.Watch/Watch") as call:
        assert (await host.http("PUT", release + session)).json is True
        revision = (await host.etcd("etcdserverpb.KV/Range", key=b"a")).header.revision
        assert (await host.http("PUT", "/v1/kv/job/.lock", b"next")).json is True
        await host.http("DELETE", "/v1/kv/job/.lock")
        request = {"key": b"job/", "range_end": b"job0", "start_revision": revision}
        call.send(wire.WatchRequest(create_request=request).SerializeToString())
        await call.receive()
        events = wire.WatchResponse.FromString(await call.receive()).events
    assert [event.type for event in events] == [DELETE, PUT, DELETE]
