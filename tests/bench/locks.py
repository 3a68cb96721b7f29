"""`python -m tests.bench.locks`: what a client's many locks cost it and its server while they are only held.

With --waiters so many wait for one lock, and it is counted whom each release wakes.
"""

import argparse
import asyncio
import statistics
import tempfile
import time
from pathlib import Path
from typing import TypeVar

import psutil

from coordd.client._async.lock import AsyncLock
from coordd.client.aio import AsyncClient
from coordd.client.request_types import ClientRequest
from coordd.messages.query import ListLocks, Locks
from tests.e2e.cluster import ServerCluster

T = TypeVar("T")

AT_ONCE = 500
WAITERS_AT_ONCE = 100


class WatchedClient(AsyncClient):
    woken = 0
    """Waits that a change has ended."""

    async def ask(self, ask: ClientRequest[T]) -> T:
        began = time.monotonic()
        answer = await super().ask(ask)
        self.woken += time.monotonic() - began < ask.wait - 1
        return answer


async def in_chunks(locks: list[AsyncLock], *, taken: bool) -> None:
    for first in range(0, len(locks), AT_ONCE):
        chunk = locks[first : first + AT_ONCE]
        await asyncio.gather(*(lock.acquire() if taken else lock.release() for lock in chunk))


async def hold(client: AsyncClient, watched: dict[str, psutil.Process], options: argparse.Namespace) -> None:
    """The first lock of each session has made it."""
    count = min(options.sessions or options.locks, options.locks)
    first = [client.lock(f"lock-{number}", ttl=options.ttl) for number in range(count)]
    await in_chunks(first, taken=True)
    more = [
        client.lock(f"lock-{number}", ttl=options.ttl, same_session_as=first[number % count])
        for number in range(count, options.locks)
    ]
    await in_chunks(more, taken=True)
    await asyncio.sleep(options.ttl / 2)
    before = {name: sum(process.cpu_times()[:2]) for name, process in watched.items()}
    await asyncio.sleep(options.seconds)
    for name, process in watched.items():
        share = (sum(process.cpu_times()[:2]) - before[name]) / options.seconds
        print(f"{name}: {100 * share:.1f} % of one processor")
    print(f"{sum(lock.lost.is_set() for lock in first + more)} of {options.locks} locks were lost")
    await in_chunks(more + first, taken=False)


async def waiters(client: AsyncClient) -> int:
    found = (await client.read(ListLocks("one"))).value
    assert isinstance(found, Locks)
    return len(found.locks[0].waiters)


async def hand_on(client: WatchedClient, count: int) -> None:
    """From each to the next one, until all have had it."""
    holders: asyncio.Queue[AsyncLock] = asyncio.Queue()

    async def wait() -> None:
        lock = client.lock("one", ttl=60)
        await lock.acquire()
        holders.put_nowait(lock)

    waiting = [asyncio.create_task(wait())]
    holder = await holders.get()
    while len(waiting) <= count:
        waiting += [asyncio.create_task(wait()) for _ in range(min(WAITERS_AT_ONCE, count + 1 - len(waiting)))]
        while await waiters(client) < len(waiting) - 1:  # noqa: ASYNC110
            await asyncio.sleep(0.5)
    woken, times = [], []
    for _ in range(count):
        before, began = client.woken, time.perf_counter()
        await holder.release()
        holder = await holders.get()
        times.append((time.perf_counter() - began) * 1000)
        woken.append(client.woken - before)
    await holder.release()
    await asyncio.gather(*waiting)
    print(f"{count} waiters: each release has woken {min(woken)} to {max(woken)}, {sum(woken)} in all")
    print(f"from release to the next holder: p50 {statistics.median(times):.1f} ms")


async def measure(cluster: ServerCluster, options: argparse.Namespace) -> None:
    (server,) = cluster.servers
    watched = {"server": psutil.Process(server.process.pid), "client": psutil.Process()}
    async with WatchedClient([(server.client_address, server.keys.public)], timeout=60) as client:
        if options.waiters:
            await hand_on(client, options.waiters)
        else:
            await hold(client, watched, options)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.locks", description=__doc__)
    parser.add_argument("--locks", type=int, default=5000)
    parser.add_argument("--sessions", type=int, default=0, help="that have them; 0: each lock has its own")
    parser.add_argument("--waiters", type=int, default=0, help="for one lock, in place of all this")
    parser.add_argument("--seconds", type=float, default=30.0)
    parser.add_argument("--ttl", type=float, default=15.0)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, ServerCluster(Path(directory) / "cluster", 1) as cluster:
        cluster.bootstrap()
        asyncio.run(measure(cluster, options))


if __name__ == "__main__":
    main()
