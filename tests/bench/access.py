"""`python -m tests.bench.access`: what access control costs a write, and what thousands of silent connections cost it.

Two clusters of three servers, one with access control and one without, are written to in turns of half a second, with and without
and without and with; printed are the medians of the ratios of each such round. Then one client writes to the first while 2,000
clients are connected to its leader and 1,000 connections have stopped in their handshake, and while there are none.
"""

import argparse
import contextlib
import statistics
import tempfile
import time
from pathlib import Path

from coordd.client import Client
from tests.bench.load import Load
from tests.bench.shared import cpu_seconds
from tests.bench.writes import tokens
from tests.e2e.cluster import ServerCluster, ServerProcess
from tests.e2e.processes.test_connections import HALF_DONE, IDLE, WRITES, half_done, idle

STRETCH_S = 0.5


def main() -> None:
    options = _parse()
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=options.folder)))
        guarded, free = (stack.enter_context(ServerCluster(directory / name)) for name in ("guarded", "free"))
        for cluster in (guarded, free):
            cluster.bootstrap()
            with cluster.client(timeout=30) as client:  # from the first deletion on a new key costs more
                client.kv_put("gone", b"")
                client.kv_delete("gone")
        secrets = management, _ = tokens(guarded)
        if "writes" in options.what:
            _writes(guarded, free, secrets, options)
        for server in free.servers:
            server.kill()
        if "connections" in options.what:
            leader = guarded.leader(management)
            before = (guarded.info(leader, management) or {})["term"]
            with guarded.client(token=management) as client:
                _connections(leader, client, 3)
            print(f"elections: {(guarded.info(leader, management, 10.0) or {})['term'] - before}")


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.access", description=__doc__)
    parser.add_argument("what", nargs="*", default=["writes", "connections"], help="writes, connections")
    parser.add_argument("--clients", type=int, default=64)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--folder", default=None, help="where the servers' data lie")
    return parser.parse_args()


def _writes(guarded: ServerCluster, free: ServerCluster, tokens: tuple[str, str], options: argparse.Namespace) -> None:
    loads = [
        Load(leader.client_address, leader.keys.public, token, options.clients, seed=1)
        for leader, token in ((guarded.leader(tokens[0]), tokens[1]), (free.leader(), ""))
    ]
    for load in loads:
        load.stretch(1.0)
    rounds = [_round(guarded, free, loads) for _ in range(options.rounds)]
    for what, at in (("writes a second", 0), ("µs of the servers' processors for a write", 1)):
        with_it, without = (statistics.median(one[at][which] for one in rounds) for which in (0, 1))
        ratios = sorted(one[at][0] / one[at][1] for one in rounds)
        middle = f"{ratios[len(ratios) // 4]:.3f} to {ratios[3 * len(ratios) // 4]:.3f}"
        print(f"{what}: {with_it:.0f} with, {without:.0f} without; ratio {statistics.median(ratios):.3f} ({middle})")


def _round(guarded: ServerCluster, free: ServerCluster, loads: list[Load]) -> tuple[list[float], list[float]]:
    """Rates and costs, with access control and without."""
    rates, costs = [0.0, 0.0], [0.0, 0.0]
    for which in (0, 1, 1, 0):
        cluster = (guarded, free)[which]
        before = _spent(cluster)
        rate = loads[which].stretch(STRETCH_S)
        rates[which] += rate / 2
        costs[which] += 1e6 * (_spent(cluster) - before) / (rate * STRETCH_S) / 2
    return rates, costs


def _spent(cluster: ServerCluster) -> float:
    return sum(cpu_seconds(server.process.pid) for server in cluster.servers if server.process is not None)


def _write_p99(client: Client) -> float:
    seconds = []
    for number in range(WRITES):
        started = time.monotonic()
        client.kv_put(f"k{number % 10}", b"v")
        seconds.append(time.monotonic() - started)
    return statistics.quantiles(seconds, n=100)[98]


def _connections(leader: ServerProcess, client: Client, rounds: int) -> None:
    ratios = []
    for _ in range(rounds):
        quiet = _write_p99(client)
        with idle(leader), half_done([leader.raft_address, leader.client_address]):
            busy = _write_p99(client)
        ratios.append(busy / quiet)
        print(f"p99 {1000 * quiet:.1f} ms, {1000 * busy:.1f} ms with {IDLE} idle and {HALF_DONE} half-done connections")
    print(f"median ratio {statistics.median(ratios):.2f}", flush=True)


if __name__ == "__main__":
    main()
