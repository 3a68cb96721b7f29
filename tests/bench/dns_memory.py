"""`python -m tests.bench.dns_memory`: an agent's memory beside a large catalog.

One server with 5,000 services of 5 instances on 1,000 nodes; an agent that is asked for 20 of the services, and then one that is
asked for all of them, as a central resolver is. The first answers are asked for by 16 at once.
"""

import argparse
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil

from tests.bench.agents import addresses, agent, register, services_of
from tests.e2e.cluster import ServerCluster

USED = 20


def asked(cluster: ServerCluster, directory: Path, services: range, instances: int) -> tuple[float, float]:
    """Memory in MiB, and the seconds that the first answers took."""
    cache = {"max_entries": max(1_024, 2 * len(services)), "max_bytes": 512 << 20}
    with agent(cluster, directory, cache=cache) as (daemon, port):

        def ask(number: int) -> None:
            while len(addresses(port, f"s{number}.service.coord", timeout=10) or ()) != instances:
                time.sleep(0.01)

        began = time.monotonic()
        with ThreadPoolExecutor(16) as askers:
            list(askers.map(ask, services))
        return psutil.Process(daemon.process.pid).memory_info().rss / 2**20, time.monotonic() - began


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--services", type=int, default=5_000)
    parser.add_argument("--nodes", type=int, default=1_000)
    parser.add_argument("--instances", type=int, default=5)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="coordd-bench-", dir="/tmp") as name:
        directory = Path(name)
        with ServerCluster(directory, count=1) as cluster:
            cluster.bootstrap()
            with cluster.client(timeout=60) as client:
                for node in range(options.nodes):
                    numbers = services_of(node, options.nodes, options.services, options.instances)
                    register(client, node, [f"s{number}" for number in numbers])
            for services in (range(USED), range(options.services)):
                memory, took = asked(cluster, directory / f"agent{len(services)}", services, options.instances)
                sys.stdout.write(
                    f"{len(services):5,} of {options.services:,} services: {memory:.0f} MiB, first answers in {took:.1f} s\n"
                )
                sys.stdout.flush()


if __name__ == "__main__":
    main()
