"""Cases with one large service: a check that flips, a deployment, and a view beyond the frame limit."""

from collections.abc import Iterator, Sequence

import dns.message
import dns.query
import dns.rcode

from coordd.messages.command import CheckStatus
from tests.bench.scale import hosts
from tests.bench.scale.cluster import TIMEOUT, Cost, MeasuredCluster
from tests.bench.scale.fleet import Fleet, Worker
from tests.bench.scale.report import Row, Sizes, ms, size

_FLIPS = 10
_DEPLOYMENT_WATCHERS = 10
_OUTPUT_BYTES = 4_000


class _WatchedService:
    def __init__(self, cluster: MeasuredCluster, instances: int, watchers: int) -> None:
        self._cluster = cluster
        cluster.write(hosts.registration(host, [hosts.SHARED_SERVICE]) for host in range(instances))
        self._fleet = Fleet(cluster, watchers, heartbeats=False)
        self._fleet.subscribe({host: [hosts.SHARED_SERVICE] for host in range(watchers)})
        self._fleet.call(Worker.postpone_keepalives)
        cluster.sleep(0.3)

    def change(self, numbers: Sequence[int], status: CheckStatus) -> None:
        """Set the checks of some instances, and wait until every watcher has the change."""
        index = self._cluster.write(hosts.registration(host, [hosts.SHARED_SERVICE], status) for host in numbers)
        self._fleet.wait_for_watchers(index)


def _flip_cost(instances: int, watchers: int) -> Cost:
    with MeasuredCluster() as cluster:
        service = _WatchedService(cluster, instances, watchers)
        with cluster.measure() as cost:
            for host in range(_FLIPS):
                service.change([host], "critical")
        return cost


def flip(sizes: Sizes) -> Iterator[Row]:
    """One check of a large, widely watched service changes."""
    cost = _flip_cost(sizes.instances, sizes.watchers)
    cpu, sent = cost.total_cpu / _FLIPS, cost.sent_bytes / _FLIPS
    yield Row(
        f"one flip, {sizes.instances:,} instances, {sizes.watchers} watchers",
        f"{ms(cpu)}, {size(sent)}; longest turn {ms(cost.longest_turn)}",
        "50 ms, 1 MB",
        cpu <= 0.05 and sent <= 1e6,
    )
    counts = max(_FLIPS, sizes.instances // 50), sizes.instances * 2 // 5
    small, large = (_flip_cost(instances, sizes.watchers // 5).total_cpu / _FLIPS for instances in counts)
    yield Row(
        f"cost of a flip with {counts[1]:,} instances, over that with {counts[0]}",
        f"{large / small:.2f} ({ms(large)}, {ms(small)})",
        "1.5",
        large <= 1.5 * small,
    )


def _deployment_cost(instances: int) -> Cost:
    with MeasuredCluster() as cluster:
        service, step = _WatchedService(cluster, instances, _DEPLOYMENT_WATCHERS), instances // 10
        with cluster.measure() as cost:
            for first in range(0, instances, step):
                service.change(range(first, first + step), "critical")
                service.change(range(first, first + step), "passing")
        return cost


def deployment(sizes: Sizes) -> Iterator[Row]:
    """A rolling deployment restarts a tenth of the instances at a time."""
    instances = max(10, sizes.instances // 50)
    small, large = _deployment_cost(instances), _deployment_cost(10 * instances)
    ratio = large.total_cpu / small.total_cpu
    yield Row(
        f"rolling deployment of {10 * instances:,} instances, over that of {instances}",
        f"{ratio:.1f} times the CPU ({ms(large.total_cpu)}, {ms(small.total_cpu)}); "
        f"{size(large.sent_bytes)}, {size(small.sent_bytes)}",
        "12",
        ratio <= 12,
    )


def large_view(sizes: Sizes) -> Iterator[Row]:
    """A new agent resolves a service whose checks have long outputs."""
    instances = sizes.large_view_instances
    with MeasuredCluster() as cluster:
        services = [hosts.SHARED_SERVICE]
        cluster.write(hosts.registration(host, services, output_bytes=_OUTPUT_BYTES) for host in range(instances))
        port = cluster.start_agent().dns_port
        question = dns.message.make_query(f"{hosts.SHARED_SERVICE}.service.coord", "A")
        with cluster.measure() as cost:
            response = dns.query.tcp(question, "127.0.0.1", TIMEOUT, port)
        addresses = sum(map(len, response.answer))
        yield Row(
            f"DNS for a service with {size(instances * _OUTPUT_BYTES)} of check output",
            f"{dns.rcode.to_text(response.rcode())} with {addresses:,} addresses; server {ms(cost.cpu['s0'])}, "
            f"{size(cost.sent_bytes)}; longest turn {ms(cost.longest_turn)}",
            "works",
            addresses > 0,
        )
