"""`python -m tests.bench.lock_handoff`: how long a lock takes from its release to the next holder, with three servers."""

import argparse
import asyncio
import statistics
import tempfile
import time
from pathlib import Path

from coordd.client import AsyncClient
from coordd.messages.query import ListLocks
from coordd.messages.results import Locks
from tests.e2e.cluster import ServerCluster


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


async def measure(cluster: ServerCluster, count: int) -> list[float]:
    servers = [(server.client_address, server.keys.public) for server in cluster.servers]
    async with AsyncClient(servers, timeout=60) as client:
        return await hand_over(client, count)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.lock_handoff", description=__doc__)
    parser.add_argument("--hand-overs", type=int, default=600)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, ServerCluster(Path(directory) / "cluster") as cluster:
        cluster.bootstrap()
        times = asyncio.run(measure(cluster, options.hand_overs))
    print(f"from release to the next holder: p50 {statistics.median(times):.1f} ms, worst {max(times):.1f} ms")


if __name__ == "__main__":
    main()
