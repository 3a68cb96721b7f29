"""`python -m tests.bench.http_writes`: writes of a key over an agent's HTTP API, beside those of the client library.

Both write values of 256 bytes to 10,000 random keys of the same three servers, with as many writes under way at a time, in turns.
Prints each round's rates and the median of their ratios, and the processor time that the agent spends on a write.

With `--consul PORT` a real Consul 1.8.7 is compared instead, one server each: it takes five ports from that one on.
"""

import argparse
import asyncio
import random
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil

from coordd.client import AsyncClient
from tests.bench.load import KEYS, VALUE_BYTES
from tests.compat.differential.programs import consul
from tests.e2e.agents import AgentProcess
from tests.e2e.cluster import ServerCluster

SCRIPT = f"""
local value = string.rep("v", {VALUE_BYTES} - 12)
request = function()
  return wrk.format("PUT", "/v1/kv/bench/" .. math.random({KEYS}), nil, value .. math.random(100000000000, 999999999999))
end
"""


def over_http(address: str, script: Path, options: argparse.Namespace) -> float:
    command = ["wrk", "-t1", f"-c{options.clients}", f"-d{options.seconds}s", "-s", str(script), address]
    told = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    found = re.search(r"(\d+) requests in", told)
    if "Non-2xx" in told or found is None:
        raise SystemExit(told)
    return int(found[1]) / float(options.seconds)


async def by_library(servers: list[tuple[str, str]], clients: int, seconds: float) -> float:
    """One client with as many writes under way."""
    count = 0

    async def write(client: AsyncClient, until: float) -> None:
        nonlocal count
        while time.monotonic() < until:
            await client.kv_put(f"bench/{random.randrange(KEYS)}", random.randbytes(VALUE_BYTES))
            count += 1

    async with AsyncClient(servers) as client:
        await client.kv_put("bench/0", b"")
        until = time.monotonic() + seconds
        await asyncio.gather(*(write(client, until) for _ in range(clients)))
    return count / seconds


def main() -> None:
    options = _parse()
    if options.child:
        servers = [(address, key) for address, _, key in (one.partition("@") for one in options.child.split())]
        print(asyncio.run(by_library(servers, options.clients, options.seconds)))
        return
    if shutil.which("wrk") is None:
        raise SystemExit("this needs wrk")
    count = 1 if options.consul else 3
    with tempfile.TemporaryDirectory() as directory, ServerCluster(Path(directory), count) as cluster:
        cluster.bootstrap()
        script = Path(directory) / "put.lua"
        script.write_text(SCRIPT)
        agent = AgentProcess(cluster, "a")
        agent.start()
        try:
            (_beside_consul if options.consul else _beside_library)(cluster, agent, script, options)
        finally:
            agent.stop()


def _beside_library(cluster: ServerCluster, agent: AgentProcess, script: Path, options: argparse.Namespace) -> None:
    process, ratios = psutil.Process(agent.process.pid), []
    servers = " ".join(f"{one.client_address}@{one.keys.public}" for one in cluster.servers)
    command = [sys.executable, "-m", "tests.bench.http_writes", f"--child={servers}"]
    command += ["--clients", str(options.clients), "--seconds", str(options.seconds)]
    for _ in range(options.rounds):
        before = process.cpu_times()
        http = over_http(agent.http, script, options)
        after = process.cpu_times()
        spent = (after.user + after.system - before.user - before.system) / (http * options.seconds)
        library = float(subprocess.run(command, check=True, capture_output=True, text=True).stdout)
        ratios.append(http / library)
        print(
            f"HTTP {http:6,.0f} a second, {spent * 1e6:3.0f} us of the agent for each; the library {library:6,.0f}; "
            f"ratio {ratios[-1]:.2f}",
            flush=True,
        )
    print(f"median ratio {statistics.median(ratios):.2f}")


def _beside_consul(_: ServerCluster, agent: AgentProcess, script: Path, options: argparse.Namespace) -> None:
    ratios = []
    with consul(options.consul, access=False, on_disk=True) as (port, _dns):
        for _round in range(options.rounds):
            ours, theirs = (over_http(one, script, options) for one in (agent.http, f"http://127.0.0.1:{port}"))
            ratios.append(ours / theirs)
            print(f"coordd {ours:6,.0f} a second, Consul {theirs:6,.0f}, ratio {ratios[-1]:.2f}", flush=True)
    print(f"median ratio {statistics.median(ratios):.2f}")


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.http_writes", description=__doc__)
    parser.add_argument("--clients", type=int, default=64)
    parser.add_argument("--seconds", type=int, default=4, help="of one measurement")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--consul", type=int, metavar="PORT", help="compare with a real Consul")
    parser.add_argument("--child", default="", help=argparse.SUPPRESS)  # addresses and keys
    return parser.parse_args()


if __name__ == "__main__":
    main()
