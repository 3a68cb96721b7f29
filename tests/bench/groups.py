"""`python -m tests.bench.groups`: does a prefix in a group keep its speed while the first cluster is flooded?

Three servers run a group. A client makes one small write after the other, with a pause between them, in the first cluster and in
the group: while nobody else writes, and while `--clients` write to the first cluster as fast as they can.
"""

import argparse
import tempfile
import time
from pathlib import Path

from coordd.client import Client
from tests.bench.endurance import FEW_KEYS, PAUSE, outcome, start
from tests.e2e.agents import coordctl
from tests.e2e.groups.cluster import GroupCluster


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.groups", description=__doc__)
    parser.add_argument("--clients", type=int, default=64)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=5.0, help="of one measurement")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, GroupCluster(Path(directory)) as cluster:
        cluster.bootstrap()
        leader = cluster.leader()
        other = next(server.name for server in cluster.servers if server is not leader)
        coordctl(cluster, "group", "add", "metrics", "--prefix", "metrics/", "--leader", other).check_returncode()
        print(f"{'':24}{'first cluster':>22}{'group':>22}")
        with cluster.client(timeout=30) as client:
            for _ in range(options.rounds):
                _print("nobody else writes", client, options.seconds)
                load = start(leader, "none", options.clients, FEW_KEYS, 2 * options.seconds + 2)
                time.sleep(2)
                _print(f"{options.clients} clients write", client, options.seconds)
                print(f"{'':24}and they make {outcome(load)['rate']:,.0f} writes a second", flush=True)


def _print(when: str, client: Client, seconds: float) -> None:
    found = [_measured(client, prefix, seconds) for prefix in ("app/", "metrics/")]
    shown = [f"{p50:.1f} ms, p99 {p99:.1f}" for p50, p99 in found]
    print(f"{when:24}" + "".join(f"{one:>22}" for one in shown), flush=True)


def _measured(client: Client, prefix: str, seconds: float) -> tuple[float, float]:
    taken, end = list[float](), time.monotonic() + seconds
    while time.monotonic() < end:
        began = time.perf_counter()
        client.kv_put(f"{prefix}{len(taken) % FEW_KEYS}", b"1")
        taken.append(1000 * (time.perf_counter() - began))
        time.sleep(PAUSE)
    taken.sort()
    return taken[len(taken) // 2], taken[len(taken) * 99 // 100]


if __name__ == "__main__":
    main()
