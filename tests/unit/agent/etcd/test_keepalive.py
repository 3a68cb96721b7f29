"""A gRPC keepalive stream keeps its pace beside other calls."""

import asyncio
import struct

import hpack

from coordd.messages.client import RenewSession
from coordd_agent.etcd import kv, lease
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.stream import frame
from tests.unit.agent.etcd.served import EtcdApi
from tests.unit.agent.limits.link import DATA, END_HEADERS, GREETING, HEADERS, Http2Link

LEASES = range(1, 1001)


def open_stream(etcd: EtcdApi) -> Http2Link:
    """Return a connection on which a keepalive for each of `LEASES` is about to arrive."""
    link = Http2Link(lease.METHODS)
    link.calls.cluster = etcd.backend
    headers = {":method": "POST", ":path": "/etcdserverpb.Lease/LeaseKeepAlive", "content-type": "application/grpc"}
    requests = (wire.LeaseKeepAliveRequest(ID=number).SerializeToString() for number in LEASES)
    data = b"".join(struct.pack(">BI", 0, len(request)) + request for request in requests)
    link.to_server += (
        GREETING + frame(HEADERS, END_HEADERS, 1, hpack.Encoder().encode(headers)) + frame(DATA, 0, 1, data)
    )
    return link


async def renewed_within(iterations: int, etcd: EtcdApi, link: Http2Link) -> int:
    link.deliver()
    for _ in range(iterations):
        await asyncio.sleep(0)
    batches = [body.batch for body in etcd.proxy.bodies if isinstance(body, RenewSession)]
    return sum(len(part.sessions) for batch in batches for part in batch)


async def test_burst_of_keepalives_takes_few_loop_iterations(etcd: EtcdApi) -> None:
    """An iteration may take milliseconds while the agent serves other clients."""
    link = open_stream(etcd)
    assert await renewed_within(20, etcd, link) == len(LEASES)
    await link.disconnect()
    assert not etcd.backend.keepalive_memory


async def test_keepalives_continue_while_other_calls_hold_all_memory(etcd: EtcdApi) -> None:
    etcd.backend.memory.maximum = 0
    link = open_stream(etcd)
    assert await renewed_within(20, etcd, link) == len(LEASES)
    await link.disconnect()


def test_lease_revoke_has_the_timeout_of_a_deletion() -> None:
    seconds = {method.name.partition("/")[2]: method.seconds for method in (*kv.METHODS, *lease.METHODS)}
    assert seconds["LeaseRevoke"] == seconds["DeleteRange"] > seconds["Put"]
