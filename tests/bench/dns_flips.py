"""`python -m tests.bench.dns_flips`: how soon another host's DNS knows that a check has changed, and what that costs the leader.

100 agents, some in each process, have all asked for the service `web`, whose one instance is the first agent's. Its TTL check is
reported critical and passing in turn; each time the DNS of another agent, drawn at random, is asked until it agrees. Then 500 bare
subscriptions to one service are told of changes to it, and the leader's processor time is measured.
"""

import argparse
import asyncio
import contextlib
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import dns.message
import dns.query
import psutil

from coordd.client.blocking import Client
from coordd.messages.check import CheckSpec
from coordd.messages.client import PROTOCOL_VERSION, Credit, Ok, Request, Subscribe, View
from coordd.messages.codec import decode_reply, encode_request
from coordd.messages.command import CheckStatus, ServiceDefinition
from coordd.messages.local import RegisterService, UpdateTtlCheck
from coordd.messages.query import ServiceHealth
from coordd.processes.children import write_toml
from coordd.settings.config import load
from coordd.transport.clients import Connection, Poller, open_context
from coordd.transport.security import generate
from coordd_agent.agent import Agent
from coordd_agent.main import loop_factory
from coordd_agent.settings import AgentSettings
from tests.bench.agents import HOST, register
from tests.e2e.cluster import ServerCluster, ServerProcess, wait_for
from tests.support.ports import own_ports

SECONDS_BETWEEN = 0.05


async def serve(directory: Path, numbers: range) -> None:
    """Several agents in this process, until it is killed."""
    async with asyncio.TaskGroup() as group:
        for number in numbers:
            group.create_task(Agent(load(AgentSettings, directory / f"{number}.toml")).run(asyncio.Event()))


@contextlib.contextmanager
def agents(cluster: ServerCluster, directory: Path, count: int, processes: int) -> Iterator[list[int]]:
    """Their DNS ports."""
    ports, first = own_ports(count), cluster.servers[0]
    for number, port in enumerate(ports):
        config = {
            "node": f"h{number}",
            "address": HOST,
            "data_dir": directory / f"{number}.data",
            "local_socket": directory / f"{number}.sock",
            "servers": [{"address": first.client_address, "public_key": first.keys.public}],
            "dns": {"address": f"{HOST}:{port}"},
            "http": {"address": ""},
        }
        write_toml(directory / f"{number}.toml", config)
    share = -(-count // processes)
    command = [sys.executable, "-m", "tests.bench.dns_flips", "--serve", str(directory)]
    running = [
        subprocess.Popen([*command, str(begin), str(min(count, begin + share))]) for begin in range(0, count, share)
    ]
    try:
        yield ports
    finally:
        for process in running:
            process.kill()
            process.wait()


def is_there(port: int, patience: float = 1.0) -> bool:
    """Whether an agent's DNS answers with an instance of `web`."""
    with contextlib.suppress(dns.exception.Timeout, OSError):
        reply = dns.query.udp(dns.message.make_query("web.service.coord", "A"), HOST, port=port, timeout=patience)
        return bool(reply.answer)
    return False


def flips(directory: Path, ports: list[int], count: int) -> list[float]:
    """For each change the seconds from the report at one agent to the answer of another."""
    seen = []
    with Client(agent=f"ipc://{directory / '0.sock'}", timeout=60) as client:
        web = RegisterService(ServiceDefinition("web", "web", port=80), (CheckSpec(id="up", ttl_ms=600_000),))
        assert isinstance(client.request(web), Ok)  # type: ignore[arg-type]
        client.request(UpdateTtlCheck("up", "passing"))  # type: ignore[arg-type]
        for port in ports:
            wait_for(lambda port=port: is_there(port), "every agent to know the service", 120)  # type: ignore[misc]
        for number in range(count):
            status: CheckStatus = "passing" if number % 2 else "critical"
            asked = random.choice(ports[1:])
            time.sleep(SECONDS_BETWEEN)
            began = time.perf_counter()
            client.request(UpdateTtlCheck("up", status))  # type: ignore[arg-type]
            while is_there(asked) != (status == "passing"):
                time.sleep(0.001)
            seen.append(time.perf_counter() - began)
    return seen


def leaders_cost(cluster: ServerCluster, watchers: int, changes: int) -> float:
    """Milliseconds of the leader's processor for each change that all watchers are told of."""
    leader = cluster.leader()
    connections = subscribed(leader, watchers)
    process = psutil.Process(leader.process.pid)
    with cluster.client(only=leader) as client:
        before = process.cpu_times()
        for number in range(changes):
            register(client, 1, ["watched"], "passing" if number % 2 else "critical")
            take_views(connections, credit=4 if number % 4 == 3 else 0)  # as the client library does
        after = process.cpu_times()
    return 1000 * (after.user + after.system - before.user - before.system) / changes


def subscribed(server: ServerProcess, count: int) -> list[Connection]:
    context = open_context()
    connections = [
        Connection.to_server(context, server.client_address, server.keys.public, generate()) for _ in range(count)
    ]
    for connection in connections:
        wait_for(lambda connection=connection: connection.up, "a connection", 60)  # type: ignore[misc]
        connection.send(
            encode_request(Request(PROTOCOL_VERSION, 1, "", 10_000, Subscribe(1, ServiceHealth("watched"))))
        )
    take_views(connections)
    return connections


def take_views(connections: list[Connection], credit: int = 0) -> None:
    """One for each, and give this much credit for more."""
    poller, left = Poller(), set(connections)
    for connection in connections:
        poller.register(connection)
    while left:
        for connection in poller.poll(1.0):
            assert isinstance(connection, Connection)
            for frame in connection.receive(4):
                assert isinstance(decode_reply(frame).body, View)
                if credit:
                    connection.send(encode_request(Request(PROTOCOL_VERSION, 2, "", 10_000, Credit(1, credit))))
                left.discard(connection)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--agents", type=int, default=100)
    parser.add_argument("--processes", type=int, default=4, help="in which the agents run")
    parser.add_argument("--flips", type=int, default=300)
    parser.add_argument("--watchers", type=int, default=500)
    parser.add_argument("--serve", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        directory, begin, end = options.serve
        with asyncio.Runner(loop_factory=loop_factory()) as runner:
            runner.run(serve(Path(directory), range(int(begin), int(end))))
        return 0
    with tempfile.TemporaryDirectory(prefix="coordd-bench-", dir="/tmp") as name, ServerCluster(Path(name)) as cluster:
        cluster.bootstrap()
        cost = leaders_cost(cluster, options.watchers, 20)
        sys.stdout.write(f"a change for {options.watchers} watchers: {cost:.1f} ms of the leader's processor\n")
        with agents(cluster, Path(name), options.agents, options.processes) as ports:
            wait_for(lambda: (Path(name) / "0.sock").exists(), "the first agent", 60)
            seen = [1000 * one for one in flips(Path(name), ports, options.flips)]
    cuts = statistics.quantiles(seen, n=100)
    sys.stdout.write(
        f"{options.agents} agents, {len(seen)} changes of a check, seen in another's DNS: "
        f"p50 {cuts[49]:.0f} ms, p99 {cuts[98]:.0f} ms, at most {max(seen):.0f} ms\n"
    )
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
