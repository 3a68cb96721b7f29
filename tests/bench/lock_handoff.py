"""`python -m tests.bench.lock_handoff`: how long a lock takes from its release to the next holder, and how
often clients take locks.

Three servers each. A client takes and gives back a lock of its own in a session, or an etcd lease, that it keeps. Where etcd is
installed it does the same, in turns, through its lock service.
"""

import argparse
import asyncio
import shutil
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import grpc

from coordd.client import AsyncClient
from coordd.messages.command import CreateSession
from coordd.messages.lock import AcquiredLocks, AcquireLocks, ReleaseLocks, WantedLock
from coordd.messages.query import ListLocks
from coordd.messages.results import Locks
from tests.bench.etcd import etcd_servers, field
from tests.e2e.cluster import ServerCluster

Turn = Callable[[], Awaitable[None]]
LEASE = b"\x08\x3c"
"""60 seconds."""


async def hand_over(client: AsyncClient, count: int) -> list[float]:
    """Milliseconds from the beginning of a release to the next holder's grant."""
    found = []
    for _ in range(count):
        first, second = client.lock("handed over"), client.lock("handed over")
        await first.acquire()
        waiting = asyncio.ensure_future(second.acquire())
        while not await _is_awaited(client):  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        began = time.perf_counter()
        giving_back = asyncio.ensure_future(first.release())
        await waiting
        found.append((time.perf_counter() - began) * 1000)
        await giving_back
        await second.release()
    return found


async def _is_awaited(client: AsyncClient) -> bool:
    found = (await client.read(ListLocks("handed over"))).value
    return isinstance(found, Locks) and any(lock.waiters for lock in found.locks)


async def rate(turns: list[Turn], seconds: float) -> float:
    end, count = time.perf_counter() + seconds, 0

    async def repeat(turn: Turn) -> None:
        nonlocal count
        while time.perf_counter() < end:
            await turn()
            count += 1

    await asyncio.gather(*map(repeat, turns))
    return count / seconds


async def our_turn(client: AsyncClient, number: int) -> Turn:
    session, name = f"bench-{number}", f"lock-{number}"
    await client.write(CreateSession(session, "", ttl_ms=60_000, node_checks=()))

    async def turn() -> None:
        held = await client.write(AcquireLocks(session, (WantedLock(name),)))
        assert isinstance(held, AcquiredLocks)
        assert held.tokens
        await client.write(ReleaseLocks(session, (name,)))

    return turn


async def their_turn(address: str, number: int) -> Turn:
    channel = grpc.aio.insecure_channel(address, options=[("grpc.use_local_subchannel_pool", 1)])
    lease = b"\x10" + _lease(await channel.unary_unary("/etcdserverpb.Lease/LeaseGrant")(LEASE))
    take, give = (channel.unary_unary(f"/v3lockpb.Lock/{name}") for name in ("Lock", "Unlock"))

    async def turn() -> None:
        key = _second_field(await take(field(1, b"lock-%d" % number) + lease))
        await give(field(1, key))

    return turn


def _second_field(message: bytes) -> bytes:
    """Behind the header, both shorter than 128 bytes."""
    rest = message[2 + message[1] :]
    return rest[2 : 2 + rest[1]]


def _lease(granted: bytes) -> bytes:
    """The number of the lease, as it is written: it follows the header."""
    rest = granted[2 + granted[1] + 1 :]
    return rest[: next(place for place, byte in enumerate(rest, start=1) if byte < 128)]


async def ours(cluster: ServerCluster, options: argparse.Namespace) -> tuple[list[float], float]:
    servers = [(one.client_address, one.keys.public) for one in cluster.servers]
    async with AsyncClient(servers, timeout=60) as client:
        times = await hand_over(client, options.hand_overs)
        return times, await rate([await our_turn(client, one) for one in range(options.clients)], options.seconds)


async def theirs(address: str, options: argparse.Namespace) -> float:
    return await rate([await their_turn(address, one) for one in range(options.clients)], options.seconds)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.lock_handoff", description=__doc__)
    parser.add_argument("--clients", type=int, default=64)
    parser.add_argument("--hand-overs", type=int, default=200)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3.0)
    options = parser.parse_args()
    times, rates, etcd = [], [], []
    for _ in range(options.rounds):
        with tempfile.TemporaryDirectory() as directory, ServerCluster(Path(directory) / "cluster") as cluster:
            cluster.bootstrap()
            found, often = asyncio.run(ours(cluster, options))
            times += found
            rates.append(often)
        if shutil.which("etcd"):
            with etcd_servers() as servers:
                etcd.append(asyncio.run(theirs(servers[0].address, options)))
    print(f"from release to the next holder: p50 {statistics.median(times):.1f} ms, worst {max(times):.1f} ms")
    print(f"taken and given back by {options.clients} clients: {statistics.median(rates):.0f} a second")
    if etcd:
        ratio = statistics.median(one / other for one, other in zip(rates, etcd, strict=True))
        print(f"etcd: {statistics.median(etcd):.0f} a second, ratio {ratio:.2f}")


if __name__ == "__main__":
    main()
