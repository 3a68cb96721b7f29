"""`python -m tests.bench.peers`: coordd beside etcd, on the same machine and disk, in turns.

Three servers each; clients with a connection of their own that write one value of 256 bytes after the other, each synced by a
majority. One thing differs: coordd's messages are encrypted, and its writes are numbered and subject to access control. Prints
medians and their ratio.
"""

import argparse
import json
import shutil
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from tests.bench.etcd import etcd_servers, measure
from tests.bench.writes import measure_once, tokens
from tests.e2e.cluster import ServerCluster


def main() -> None:
    options = _parse()
    if options.etcd:
        count, latencies = measure(options.etcd, options.clients[0], options.warm_up, options.seconds)
        json.dump({"rate": count / options.seconds, **_quantiles(latencies)}, sys.stdout)
        return
    if shutil.which("etcd") is None:
        raise SystemExit("etcd is not installed: apt-get install etcd-server")
    found: dict[tuple[int, str], list[dict[str, Any]]] = {}
    for number in range(options.rounds):
        for name in ("coordd", "etcd") if number % 2 == 0 else ("etcd", "coordd"):
            for clients, result in (_coordd if name == "coordd" else _etcd)(options):
                found.setdefault((clients, name), []).append(result)
    print(f"{'clients':>8}  {'':8}{'writes/s':>10}{'p50 ms':>9}{'p99 ms':>9}")
    for clients in options.clients:
        for name in ("coordd", "etcd"):
            runs = found[clients, name]
            rate, p50, p99 = (statistics.median(run[key] for run in runs) for key in ("rate", "p50_ms", "p99_ms"))
            print(f"{clients:8}  {name:8}{rate:10,.0f}{p50:9.2f}{p99:9.2f}")
        pairs = zip(found[clients, "coordd"], found[clients, "etcd"], strict=True)
        print(
            f"{clients:8}  ratio   {statistics.median(ours['rate'] / theirs['rate'] for ours, theirs in pairs):10.2f}"
        )


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.peers", description=__doc__)
    parser.add_argument("--clients", type=int, nargs="+", default=[1, 64, 256])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=5.0, help="of one measurement")
    parser.add_argument("--warm-up", type=float, default=2.0)
    parser.add_argument("--etcd", metavar="ADDRESS", default="", help=argparse.SUPPRESS)
    return parser.parse_args()


def _coordd(options: argparse.Namespace) -> list[tuple[int, dict[str, Any]]]:
    with tempfile.TemporaryDirectory() as directory, ServerCluster(Path(directory)) as cluster:
        cluster.bootstrap()
        management, token = tokens(cluster)
        return [(count, measure_once(cluster, management, token, count, options)) for count in options.clients]


def _etcd(options: argparse.Namespace) -> list[tuple[int, dict[str, Any]]]:
    with etcd_servers() as servers:
        return [(count, _in_a_child(servers[0].address, count, options)) for count in options.clients]


def _in_a_child(address: str, clients: int, options: argparse.Namespace) -> dict[str, Any]:
    command = [sys.executable, "-m", "tests.bench.peers", "--etcd", address, "--clients", str(clients)]
    command += ["--seconds", str(options.seconds), "--warm-up", str(options.warm_up)]
    return dict(json.loads(subprocess.run(command, check=True, capture_output=True, text=True).stdout))


def _quantiles(latencies: list[float]) -> dict[str, float]:
    latencies.sort()
    return {f"p{share}_ms": 1000 * latencies[len(latencies) * share // 100] for share in (50, 99)}


if __name__ == "__main__":
    main()
