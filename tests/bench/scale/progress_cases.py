"""A case in which a large service never stops changing, while real agents answer DNS for it."""

import asyncio
import contextlib
import itertools
import os
import signal
import statistics
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import dns.exception
import dns.message
import dns.query
import dns.rcode
from msgspec.structs import replace

from coordd.client.aio import AsyncClient
from coordd.messages.command import CheckDefinition, Register
from coordd.messages.node_check import NODE_CHECK
from coordd.processes.children import wait_for
from coordd.testing.programs import LocalAgent
from tests.bench.scale import hosts
from tests.bench.scale.cluster import TIMEOUT, MeasuredCluster
from tests.bench.scale.report import Row, Sizes, ms
from tests.bench.scale.server import Counter

_CHANGES_PER_SECOND = 100
_PAUSE_S = 3.0
_POLL_S = 0.01
_WRITERS = 32
_PROBE_HOST = 0


def _instance(host: int, tag: str, first_check: str = "memory") -> Register:
    """Return an instance with one tag, two checks of its own and three of its node."""
    command = hosts.registration(host, [hosts.SHARED_SERVICE])
    (service,), (check,) = command.services, command.checks
    of_node = (CheckDefinition(name, name, "passing", output="ok") for name in (first_check, "disk", "load"))
    checks = check, replace(check, id=f"{check.id}:2"), *of_node
    return replace(command, services=(replace(service, tags=(tag,)),), checks=checks)


@contextlib.contextmanager
def _deploying(cluster: MeasuredCluster, numbers: range) -> Iterator[Callable[[], float]]:
    """Give these hosts new tags in turn during the block. Yield a function for the achieved rate."""
    stop, sequence, started, done = Event(), itertools.count(), time.monotonic(), [0]

    async def write_some(client: AsyncClient) -> None:
        while not stop.is_set():
            number = next(sequence)
            await asyncio.sleep(started + number / _CHANGES_PER_SECOND - time.monotonic())
            await client.write(_instance(numbers[number % len(numbers)], f"v{number}"), numbered=False)
            done[0] += 1

    async def write() -> None:
        with contextlib.closing(AsyncClient([each.address for each in cluster.servers], timeout=TIMEOUT)) as client:
            await asyncio.gather(*(write_some(client) for _ in range(_WRITERS)))

    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(asyncio.run, write())
        try:
            yield lambda: done[0] / (time.monotonic() - started)
        finally:
            stop.set()
        writing.result()


def _seconds_until(agent: LocalAgent, tag: str, *, resolves: bool = True) -> float:
    """Return how long it takes until the agent's DNS has an instance with the tag, or has none."""
    question = dns.message.make_query(f"{tag}.{hosts.SHARED_SERVICE}.service.coord", "A")

    def is_reached() -> bool:
        try:
            response = dns.query.udp(question, "127.0.0.1", 1.0, agent.dns_port)
        except dns.exception.Timeout:
            return False
        return response.rcode() != dns.rcode.SERVFAIL and bool(response.answer) == resolves

    started = time.monotonic()
    wait_for(f"DNS to {'gain' if resolves else 'lose'} the tag {tag}", is_reached, TIMEOUT, _POLL_S)
    return time.monotonic() - started


def _commit_to_dns(cluster: MeasuredCluster, agent: LocalAgent, probes: int) -> list[float]:
    delays = []
    for number in range(probes):
        cluster.write([_instance(_PROBE_HOST, f"probe{number}")])
        delays.append(_seconds_until(agent, f"probe{number}"))
        time.sleep(_POLL_S * (number % 7))
    return delays


def _after_pause(cluster: MeasuredCluster, agent: LocalAgent) -> float:
    os.kill(agent.pid, signal.SIGSTOP)
    try:
        time.sleep(_PAUSE_S)
        cluster.write([_instance(_PROBE_HOST, "latest")])
    finally:
        os.kill(agent.pid, signal.SIGCONT)
    return _seconds_until(agent, "latest")


def _snapshots_for_rack(cluster: MeasuredCluster, agent: LocalAgent, rack: range) -> int:
    """Give the rack's nodes a passing `serfHealth`. They send no heartbeats, so the leader fails them."""
    before = cluster.total(Counter.SNAPSHOTS)
    cluster.write(_instance(host, "rack", NODE_CHECK) for host in rack)
    _seconds_until(agent, "rack")
    _seconds_until(agent, "rack", resolves=False)
    return int(cluster.total(Counter.SNAPSHOTS) - before)


def churn(sizes: Sizes) -> Iterator[Row]:
    """DNS follows a large service that keeps changing, after a pause and a failed rack too."""
    rack = range(1, 1 + sizes.instances // 10)
    with MeasuredCluster(3) as cluster:
        cluster.write(_instance(host, "first") for host in range(sizes.instances))
        agent = cluster.start_agent()
        _seconds_until(agent, "first")
        with _deploying(cluster, range(rack.stop, sizes.instances)) as rate:
            delays = _commit_to_dns(cluster, agent, sizes.probes)
            slow = statistics.quantiles(delays, n=100, method="inclusive")[-1]
            yield Row(
                f"commit to DNS, {sizes.instances:,} instances with 5 checks, {rate():.0f} changes/s",
                f"median {ms(statistics.median(delays))}, 99th percentile {ms(slow)}",
                "1 s",
                slow <= 1.0,
            )
            seconds = _after_pause(cluster, agent)
            yield Row(f"an agent catches up after a pause of {_PAUSE_S:g} s", ms(seconds), "5 s", seconds <= 5)
            seconds = _seconds_until(cluster.start_agent("new"), "latest")
            yield Row("a new agent resolves the service", ms(seconds), "5 s", seconds <= 5)
            snapshots = _snapshots_for_rack(cluster, agent, rack)
            yield Row(f"snapshots when a rack of {len(rack)} nodes fails", str(snapshots), "0", not snapshots)
