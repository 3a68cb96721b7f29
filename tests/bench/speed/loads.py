"""The loads. Each client has its own connection, and sends one request after the other.

Every function returns requests per second. Values have 256 bytes, and keys are chosen at random among 10,000.
"""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable

import grpc

from coordd.client import AsyncClient
from coordd.messages.command import CreateSession, KvPut, Step
from coordd.messages.lock import AcquiredLocks, AcquireLocks, ReleaseLocks, WantedLock
from coordd_agent.etcd.connection import wire
from tests.bench.etcd import PUT, RANGE
from tests.bench.grpc_calls import call, call_in_turns
from tests.bench.load import KEYS, VALUE_BYTES, key_name
from tests.support.cluster import ServerCluster

_TXN = "/etcdserverpb.KV/Txn"
_KEYS_PER_TXN = 50
"""A transaction must fit into one HTTP/2 frame."""

Cycle = Callable[[], Awaitable[None]]


def _key(number: int) -> bytes:
    return b"bench/%05d" % number


def fill_etcd(address: str) -> None:
    for first in range(0, KEYS, _KEYS_PER_TXN):
        puts = [wire.PutRequest(key=_key(n), value=bytes(VALUE_BYTES)) for n in range(first, first + _KEYS_PER_TXN)]
        request = wire.TxnRequest(success=[wire.RequestOp(request_put=put) for put in puts])
        call(address, _TXN, request.SerializeToString())


def fill_native(cluster: ServerCluster, token: str) -> None:
    with cluster.client(timeout=30, token=token) as client:
        for first in range(0, KEYS, 250):
            client.transact(tuple(Step(change=KvPut(key_name(first + n), bytes(VALUE_BYTES))) for n in range(250)))


def etcd_puts(address: str, seconds: float, *, clients: int) -> float:
    def put() -> bytes:
        request = wire.PutRequest(key=_key(random.randrange(KEYS)), value=random.randbytes(VALUE_BYTES))
        return bytes(request.SerializeToString())

    return call_in_turns(address, PUT, put, clients, seconds=seconds)[0] / seconds


def etcd_ranges(address: str, seconds: float, *, keys: int, serializable: bool = False) -> float:
    def range_() -> bytes:
        first = random.randrange(KEYS - keys)
        end = _key(first + keys) if keys > 1 else b""
        return bytes(wire.RangeRequest(key=_key(first), range_end=end, serializable=serializable).SerializeToString())

    if len(wire.RangeResponse.FromString(call(address, RANGE, range_())).kvs) != keys:
        raise RuntimeError(f"a range did not return {keys} keys")
    return call_in_turns(address, RANGE, range_, 64, seconds=seconds)[0] / seconds


async def _repeat(cycles: list[Cycle], seconds: float) -> float:
    began, count = time.perf_counter(), 0

    async def repeat(cycle: Cycle) -> None:
        nonlocal count
        while time.perf_counter() - began < seconds:
            await cycle()
            count += 1

    await asyncio.gather(*map(repeat, cycles))
    return count / (time.perf_counter() - began)


async def native_locks(cluster: ServerCluster, token: str, seconds: float) -> float:
    """Acquire and release 64 locks, each in its own session, through one client of the library."""
    servers = cluster.seeds
    async with AsyncClient(servers, token=token, timeout=60) as client:

        async def prepare() -> Cycle:
            name = random.randbytes(8).hex()
            await client.write(CreateSession(name, "", ttl_ms=60_000, node_checks=()))

            async def cycle() -> None:
                held = await client.write(AcquireLocks(name, (WantedLock(name),)))
                assert isinstance(held, AcquiredLocks)
                assert held.tokens
                await client.write(ReleaseLocks(name, (name,)))

            return cycle

        return await _repeat(await asyncio.gather(*(prepare() for _ in range(64))), seconds)


async def etcd_locks(address: str, seconds: float) -> float:
    """Acquire and release 64 locks, each with its own lease, through etcd's lock service and grpcio."""
    channels = [grpc.aio.insecure_channel(address, options=[("grpc.use_local_subchannel_pool", 1)]) for _ in range(64)]

    async def prepare(channel: grpc.aio.Channel) -> Cycle:
        grant = channel.unary_unary("/etcdserverpb.Lease/LeaseGrant")
        lease = wire.LeaseGrantResponse.FromString(await grant(wire.LeaseGrantRequest(TTL=60).SerializeToString())).ID
        lock, unlock = (channel.unary_unary(f"/v3lockpb.Lock/{name}") for name in ("Lock", "Unlock"))
        request = wire.LockRequest(name=b"lock-%d" % lease, lease=lease).SerializeToString()

        async def cycle() -> None:
            key = wire.LockResponse.FromString(await lock(request)).key
            await unlock(wire.UnlockRequest(key=key).SerializeToString())

        return cycle

    try:
        return await _repeat(await asyncio.gather(*map(prepare, channels)), seconds)
    finally:
        await asyncio.gather(*(channel.close() for channel in channels))
