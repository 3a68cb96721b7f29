"""Measure the latency of locks in the root cluster while another prefix is flooded with writes.

    python -m tests.bench.groups

Three servers run first without a Raft group, and then with the flooded prefix in a group that
another server leads. One client acquires and releases a lock, with a pause after each release. All
processes share this host's cores and disk, which a group can't relieve.
"""

import argparse
import asyncio
import multiprocessing
import os
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from coordd.client import Client
from coordd.client.aio import AsyncClient
from tests.bench.endurance import FEW_KEYS, PAUSE
from tests.bench.load import VALUE_BYTES
from tests.support.agents import coordctl
from tests.support.group_cluster import GroupCluster

PREFIX = "flood/"
_MARGIN_S = 2.0
"""How long the flood runs before and after a measurement."""


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.groups", description=__doc__)
    parser.add_argument("--clients", type=int, default=256, help="concurrent writes of the flood")
    parser.add_argument("--seconds", type=float, default=10.0, help="the length of one measurement")
    options = parser.parse_args()
    print(f"{os.cpu_count()} cores; latency of acquiring and releasing a lock, in ms")
    print(f"{'':28}{'median':>8}{'p99':>8}{'writes/s':>10}")
    with tempfile.TemporaryDirectory() as directory, GroupCluster(Path(directory)) as cluster:
        cluster.bootstrap()
        _measure("no group", cluster, options.clients, options.seconds)
        leader = cluster.leader()
        other = next(server.name for server in cluster.servers if server is not leader)
        coordctl(cluster, "group", "add", "flood", "--prefix", PREFIX, "--leader", other).check_returncode()
        _measure("with a group", cluster, options.clients, options.seconds)


def _measure(label: str, cluster: GroupCluster, clients: int, seconds: float) -> None:
    servers = [f"{server.client_address}@{server.public_key}" for server in cluster.servers]
    with cluster.client(timeout=30) as client, ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        pool.submit(_flood, servers, 1, 0.1).result()  # start the process before anything is measured
        _print(f"{label}, idle", _lock_latencies(client, seconds), 0)
        flood = pool.submit(_flood, servers, clients, seconds + 2 * _MARGIN_S)
        time.sleep(_MARGIN_S)
        _print(f"{label}, flooded", _lock_latencies(client, seconds), flood.result())


def _print(label: str, latencies: list[float], rate: float) -> None:
    median, p99 = (latencies[len(latencies) * percent // 100] for percent in (50, 99))
    print(f"{label:28}{median:8.1f}{p99:8.1f}{rate:10,.0f}", flush=True)


def _lock_latencies(client: Client, seconds: float) -> list[float]:
    """Return the milliseconds of each acquisition with its release, sorted."""
    latencies, end = list[float](), time.monotonic() + seconds
    while (began := time.monotonic()) < end:
        with client.lock("bench"):
            pass
        latencies.append(1000 * (time.monotonic() - began))
        time.sleep(PAUSE)
    return sorted(latencies)


def _flood(servers: list[str], clients: int, seconds: float) -> float:
    """Write under the prefix as fast as possible, and return the writes per second."""

    async def write(client: AsyncClient, number: int, end: float) -> int:
        count = 0
        while time.monotonic() < end:
            await client.kv_put(f"{PREFIX}{(number + count * clients) % FEW_KEYS}", bytes(VALUE_BYTES))
            count += 1
        return count

    async def run() -> int:
        async with AsyncClient(servers, timeout=30) as client:
            end = time.monotonic() + seconds
            return sum(await asyncio.gather(*(write(client, number, end) for number in range(clients))))

    return asyncio.run(run()) / seconds


if __name__ == "__main__":
    main()
