"""Measure the write rate with many keys and under sustained load: `python -m tests.bench.endurance`.

First, two clusters of three servers alternate, one with 1,000 keys and one with `--keys`. The output shows their
write rates, and the memory and start time of a server of the larger one. Then one client measures the latency of
small writes in each cluster: alone, and for `--minutes` while `--clients` write at full speed.

Meanwhile watches and agents come and go (`churn.py`). The output shows the median memory of the servers and of one
agent for each sixth of that time, and whether it levels off. With `--keys 0` only this part runs.

Beforehand, many nodes join and leave. That fills the servers' bounded records of them: row caches, the timeline and
the changelog. Real agents would need hours for that, during which it would look like a leak.
"""

import argparse
import asyncio
import contextlib
import json
import random
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from coordd.client.aio import AsyncClient
from coordd.messages.command import Deregister, KvPut, Step, Transaction
from coordd.state.stream.changelog import MAX_ENTRIES, MAX_FLOORS
from tests.bench import memory
from tests.bench.churn import Churn
from tests.bench.load import VALUE_BYTES, Load, key_name
from tests.bench.scale.hosts import name_of, registration
from tests.bench.shared import in_parallel
from tests.bench.writes import tokens
from tests.support.cluster import ServerCluster, ServerProcess
from tests.support.waiting import wait_for

FEW_KEYS = 1_000
KEYS_AT_ONCE = 60
PAUSE = 0.02
"""The seconds between two writes of the client that measures latency."""
DEPARTED_NODES = MAX_ENTRIES + MAX_FLOORS
"""Enough to fill the changelog, which is the largest record of departed nodes."""


def main() -> None:
    options = _parse()
    if options.child:
        print(json.dumps(_child(options)))
        return
    if options.keys:
        _many_keys(options)
    elif options.minutes:
        with tempfile.TemporaryDirectory() as directory, ServerCluster(Path(directory)) as cluster:
            cluster.bootstrap()
            _full_load(options, FEW_KEYS, cluster, *tokens(cluster))


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.endurance", description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000, help="0: leave this part out")
    parser.add_argument("--minutes", type=float, default=10.0, help="0: leave this part out")
    parser.add_argument("--clients", type=int, default=64)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=4.0, help="of one measurement with many keys")
    parser.add_argument("--child", default="", help=argparse.SUPPRESS)
    return parser.parse_args()


def _child(options: argparse.Namespace) -> dict[str, float]:
    """Run the load in this child process. A single client pauses between its writes."""
    address, key, token = options.child.split()
    load = Load(address, key, token, options.clients, seed=1, keys=options.keys, pause=PAUSE * (options.clients == 1))
    count, latencies = load.run(1.0, options.seconds)
    latencies.sort()
    return {"rate": count / options.seconds, "p50": latencies[count // 2], "p99": latencies[count * 99 // 100]}


def start(leader: ServerProcess, token: str, clients: int, keys: int, seconds: float) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "tests.bench.endurance", "--clients", str(clients), "--keys", str(keys)]
    command += ["--seconds", str(seconds), f"--child={leader.client_address} {leader.keys.public} {token}"]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)


def outcome(child: subprocess.Popen[str]) -> dict[str, float]:
    output, _ = child.communicate()
    if child.returncode:
        raise SystemExit("a load has failed")
    return dict(json.loads(output))


# --- many keys --------------------------------------------------------------------------------------------------------


def _many_keys(options: argparse.Namespace) -> None:
    with contextlib.ExitStack() as stack:
        clusters = []
        for keys in (FEW_KEYS, options.keys):
            directory = stack.enter_context(tempfile.TemporaryDirectory())
            cluster = stack.enter_context(ServerCluster(Path(directory)))
            cluster.bootstrap()
            management, token = tokens(cluster)
            asyncio.run(_fill(cluster, management, keys))
            clusters.append((keys, cluster, management, token))
        rates: dict[int, list[float]] = {keys: [] for keys, *_ in clusters}
        for number in range(options.rounds):
            for keys, cluster, management, token in clusters if number % 2 else reversed(clusters):
                child = start(cluster.leader(management), token, options.clients, keys, options.seconds)
                rates[keys].append(outcome(child)["rate"])
        for keys, samples in rates.items():
            print(f"{keys:9,} keys: {statistics.median(samples):7,.0f} writes/s")
        ratio = statistics.median(many / few for few, many in zip(*rates.values(), strict=True))
        print(f"ratio {ratio:.2f}", flush=True)
        _, cluster, management, _ = clusters[1]
        server = next(each for each in cluster.servers if each is not cluster.leader(management))
        print(f"memory of a server: {memory.resident_mib(server.pid):.0f} MiB")
        server.stop()
        began = time.monotonic()
        server.start()
        wait_for(lambda: (cluster.info(server, management) or {}).get("applied_index"), "the restarted server")
        print(
            f"its start: {time.monotonic() - began:.1f} s, then {memory.resident_mib(server.pid):.0f} MiB", flush=True
        )
        if options.minutes:
            for arguments in clusters:
                _full_load(options, *arguments)


async def _fill(cluster: ServerCluster, token: str, keys: int) -> None:
    rng = random.Random(1)
    servers = cluster.seeds
    async with AsyncClient(servers, timeout=60.0, token=token) as client:

        async def put(chunk: int) -> None:
            numbers = range(chunk * KEYS_AT_ONCE, min(keys, (chunk + 1) * KEYS_AT_ONCE))
            await client.write(
                Transaction(
                    tuple(Step(change=KvPut(key_name(number), rng.randbytes(VALUE_BYTES))) for number in numbers)
                )
            )

        await in_parallel(-(-keys // KEYS_AT_ONCE), put)


# --- minutes of full load ---------------------------------------------------------------------------------------------


def _full_load(options: argparse.Namespace, keys: int, cluster: ServerCluster, management: str, token: str) -> None:
    asyncio.run(_join_and_leave(cluster, management))
    leader = cluster.leader(management)
    term = cluster.metrics(leader, management)["term"]
    _report(f"{keys:,} keys, one client alone", outcome(start(leader, token, 1, keys, 20.0)))
    seconds = 60 * options.minutes
    with Churn(cluster, management) as churn, contextlib.ExitStack() as stack:
        load = start(leader, token, options.clients, keys, seconds)
        stack.callback(load.kill)
        probe = start(leader, token, 1, keys, seconds - 2)
        stack.callback(probe.kill)
        pids = {f"server {server.name}": server.pid for server in cluster.servers} | {"the agent": churn.agent.pid}
        samples = memory.sample(pids, seconds, churn.check)
        _report("the same under full load", outcome(probe))
        _report(f"{options.clients} clients", outcome(load))
    print("came and went:", ", ".join(f"{count:,} {kind}" for kind, count in sorted(churn.counts.items())))
    for name, mebibytes in samples.items():
        print(f"memory of {name}: {memory.describe(mebibytes)}")
    elections = cluster.metrics(leader, management)["term"] - term
    print(f"elections in {options.minutes:g} minutes: {elections}", flush=True)


async def _join_and_leave(cluster: ServerCluster, token: str) -> None:
    async with AsyncClient(cluster.seeds, timeout=60.0, token=token) as client:

        async def visit(host: int) -> None:
            await client.write(registration(host, [f"departed-{host}"]))
            await client.write(Deregister(name_of(host)))

        await in_parallel(DEPARTED_NODES, visit)


def _report(label: str, result: dict[str, float]) -> None:
    times = f"p50 {1000 * result['p50']:.2f} ms, p99 {1000 * result['p99']:.2f} ms"
    print(f"{label}: {result['rate']:,.0f} writes/s, {times}", flush=True)


if __name__ == "__main__":
    main()
