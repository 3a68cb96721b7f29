"""Cases with a whole fleet: its idle cost, the cost of cached names and of a new token, and failures."""

import random
import time
from collections import Counter
from collections.abc import Callable, Iterator

import dns.message
import dns.query
import psutil

from coordd.client import Client
from coordd.client.protocol.fleet import slowdown
from coordd.messages.levels import SUPPORTED
from coordd.processes.children import wait_for
from coordd.server.leader.detection import heartbeat_interval
from coordd.server.settings import ClientSettings
from tests.bench.scale import hosts, server
from tests.bench.scale.cluster import Cost, MeasuredCluster
from tests.bench.scale.fleet import Fleet, Worker
from tests.bench.scale.report import TARGET_FLEET, Row, Sizes, ms, size

_INSTANCES_PER_SERVICE = 20
_WRITES_PER_SECOND = 600
"""The pace of a deployment, and of first subscriptions."""
_TOKENS = 20
_RECENT_NAMES, _DAILY_NAMES = 10, 50
"""How many names a host is assumed to resolve in ten minutes, and in a day."""


def _start_fleet(cluster: MeasuredCluster, agents: int, services: int, *, shared: bool = False) -> Fleet:
    """Start agents that have a token, register `services` services each and watch as many. With
    `shared`, every host also runs the shared service."""
    names = [f"service-{number}" for number in range(max(services, agents * services // _INSTANCES_PER_SERVICE))]
    extra = [hosts.SHARED_SERVICE] if shared else []
    cluster.enable_acls()
    cluster.write(map(hosts.agent_token, range(agents)))
    cluster.write(
        hosts.registration(host, [names[(host * services + slot) % len(names)] for slot in range(services)] + extra)
        for host in range(agents)
    )
    fleet, rng = Fleet(cluster, agents), random.Random(1)
    seconds = agents / (2 * _WRITES_PER_SECOND) * services**0.5
    fleet.call(Worker.start_periodic_requests, seconds)
    fleet.subscribe({host: rng.sample(names, services) for host in range(agents)}, seconds)
    return fleet


def _shares(fleet: Fleet) -> str:
    counts: Counter[str] = sum(fleet.call(Worker.count_by_server), Counter())
    return " + ".join(f"{count:,}" for _, count in counts.most_common())


def _speed(cost: Cost) -> str:
    return f"clocks slowed {cost.real_seconds / cost.seconds:.1f} times"


def idle(sizes: Sizes) -> Iterator[Row]:
    """An idle fleet with a token for each agent, on three servers of which one is lost."""
    agents = sizes.idle_agents
    with MeasuredCluster(3, sizes.slowdown) as cluster:
        leader = cluster.leader()
        next(other for other in cluster.servers if other is not leader).kill()
        with cluster.measure() as empty:
            cluster.sleep(1.0)
        fleet = _start_fleet(cluster, agents, services=1)
        cluster.sleep(sizes.seconds / 4)
        with cluster.measure() as cost:
            cluster.sleep(sizes.seconds)
        failed = int(cluster.total(server.Counter.FAILED_DOOMED) + cluster.total(server.Counter.FAILED_OTHERS))
        cores = cost.busiest_cores
        yield Row(
            f"{agents:,} idle agents ({_shares(fleet)}), one of three servers lost",
            f"busiest server {cores:.2f} cores, {size(cluster.memory())}; {size(cost.sent_bytes / cost.seconds)}/s "
            f"to agents; {failed} nodes marked failed since the start; {_speed(cost)}",
            "0.5 cores",
            cores <= 0.5 and not failed,
        )
        if agents < TARGET_FLEET:
            cores = empty.busiest_cores + (cores - empty.busiest_cores) * _request_rate(TARGET_FLEET) / _request_rate(
                agents
            )
            yield Row(f"{TARGET_FLEET:,} idle agents, EXTRAPOLATED by request rate", f"{cores:.2f} cores", "0.5 cores")


def names(sizes: Sizes) -> Iterator[Row]:
    """The memory and the subscriptions for the names that agents keep in their DNS caches."""
    agents = sizes.scenario_agents // 3
    with MeasuredCluster(3, sizes.slowdown) as cluster:
        services = [f"service-{number}" for number in range(max(_DAILY_NAMES, agents * 5 // _INSTANCES_PER_SERVICE))]
        cluster.write(
            hosts.registration(host, [services[(host * 5 + slot) % len(services)] for slot in range(5)])
            for host in range(agents)
        )
        fleet, rng = Fleet(cluster, agents), random.Random(1)
        agent = cluster.start_agent()
        used = {host: rng.sample(services, _DAILY_NAMES) for host in range(agents)}
        for before, count in ((0, 0), (0, _RECENT_NAMES), (_RECENT_NAMES, _DAILY_NAMES)):
            seconds = agents * (count - before) / (4 * _WRITES_PER_SECOND)
            fleet.subscribe({host: own[before:count] for host, own in used.items()}, seconds)
            for name in used[0][before:count]:
                question = dns.message.make_query(f"{name}.service.coord", "A")
                dns.query.udp(question, agent.host, cluster.timeout, agent.dns_port)
            with cluster.measure() as cost:
                cluster.sleep(sizes.seconds)
            watches = " + ".join(f"{cluster.info(each)['watches']:,}" for each in cluster.servers)
            with Client(agent=str(agent.socket)) as client:
                subscriptions = client.info().figures["subscriptions"]
            yield Row(
                f"{agents:,} agents with {count} names each",
                f"watches {watches}; largest server {size(cluster.memory())}, busiest {cost.busiest_cores:.2f} cores; "
                f"a real agent {size(psutil.Process(agent.pid).memory_info().rss)}, {subscriptions} subscriptions",
            )


def _heartbeat_rate(agents: int) -> float:
    return agents / heartbeat_interval(ClientSettings(), agents, SUPPORTED)


def _request_rate(agents: int) -> float:
    """Return the requests per second of an idle fleet: heartbeats, keepalives, and per minute two
    server lists each from the client and the agent, an anti-entropy read and three token reads."""
    factor = slowdown(agents)
    return _heartbeat_rate(agents) + agents / min(10 * factor, 20) + agents * 8 / (60 * factor)


def token(sizes: Sizes) -> Iterator[Row]:
    """The cost of creating a token, by the number of connected agents."""
    fleets = sizes.scenario_agents // 15, sizes.scenario_agents * 2 // 3
    small, large = (_token_cost(agents) for agents in fleets)
    yield Row(
        f"creating a token, with {fleets[0]:,} and {fleets[1]:,} agents",
        f"{ms(small)} and {ms(large)}",
        "independent of the fleet",
        large <= 2 * small,
    )


def _token_cost(agents: int) -> float:
    with MeasuredCluster() as cluster:
        cluster.enable_acls()
        cluster.write(map(hosts.agent_token, range(agents)))
        fleet = Fleet(cluster, agents, heartbeats=False)
        fleet.call(Worker.postpone_keepalives)
        time.sleep(0.5)
        with cluster.measure() as cost:
            for host in range(agents, agents + _TOKENS):
                cluster.write([hosts.agent_token(host)])
                time.sleep(0.02)
        return cost.total_cpu / _TOKENS


class _Scenarios:
    """One fleet that goes through several failures."""

    def __init__(self, cluster: MeasuredCluster, sizes: Sizes) -> None:
        self._cluster, self._seconds = cluster, sizes.seconds
        self._fleet = _start_fleet(cluster, sizes.scenario_agents, services=4, shared=True)
        self._lost = 0
        # The watchers get a process of their own, so that decoding deltas delays no heartbeat.
        self._watchers = Fleet(cluster, sizes.watchers // 5, heartbeats=False)
        self._watchers.subscribe({host: [hosts.SHARED_SERVICE] for host in range(self._watchers.size)})

    def rows(self) -> Iterator[Row]:
        cluster, fleet = self._cluster, self._fleet
        failed = int(cluster.total(server.Counter.FAILED_DOOMED) + cluster.total(server.Counter.FAILED_OTHERS))
        yield Row(
            f"{fleet.size:,} agents start, each with 5 services and 4 watches",
            f"{failed} nodes marked failed",
            "none",
            not failed,
        )
        yield self._run("idle", lambda: None)
        idle_memory = cluster.memory()
        yield self._run("the servers can handle only a fifth of the heartbeats", self._overload)
        yield self._run("the leader is killed, and restarted", self._kill_leader, elections=1)
        yield self._run("all agents reconnect", self._reconnect)
        yield self._run(f"a service on all hosts with {self._watchers.size} watchers is deployed", self._deploy)
        yield self._run("a third of the hosts is lost", self._lose_third)
        cluster.sleep(self._seconds)
        memory = cluster.memory()
        measured = f"{size(idle_memory)} idle, {size(memory)} after all scenarios"
        yield Row("memory of the largest server", measured, "at most 1.25 times", memory <= 1.25 * idle_memory)

    def _run(self, name: str, scenario: Callable[[], None], elections: int = 0) -> Row:
        cluster, memory = self._cluster, self._cluster.memory()
        with cluster.measure() as cost:
            end = cluster.clock.now() + self._seconds
            scenario()
            self._fleet.wait_ready()
            self._watchers.wait_ready()
            cluster.sleep(end - cluster.clock.now())
        healthy = cost.failed_others + cost.failed_doomed - self._lost
        return Row(
            name,
            f"{healthy} healthy nodes marked failed, {cost.elections} elections; {_describe(cost)}; "
            f"{size(memory)} before, {size(cluster.memory())} after; spread {_shares(self._fleet)}; {_speed(cost)}",
            f"0 failed, {elections} elections",
            not healthy and cost.elections == elections,
        )

    def _overload(self) -> None:
        self._cluster.delay_requests(min(5 * len(self._cluster.servers) / _heartbeat_rate(self._fleet.size), 0.02))
        self._cluster.sleep(self._seconds * 5 / 4)
        self._cluster.delay_requests(0.0)
        self._cluster.sleep(self._seconds / 2)

    def _kill_leader(self) -> None:
        leader = self._cluster.leader()
        leader.kill()
        self._cluster.sleep(self._seconds * 3 / 4)
        self._cluster.leader()
        self._cluster.start(leader)

    def _reconnect(self) -> None:
        self._fleet.call(Worker.reconnect)
        self._watchers.call(Worker.reconnect)
        self._cluster.sleep(0.5)

    def _deploy(self) -> None:
        seconds = 2 * self._fleet.size / _WRITES_PER_SECOND
        self._fleet.call(Worker.deploy, seconds)
        self._cluster.sleep(seconds + 1.1)
        self._fleet.wait_ready()
        index = self._cluster.write([hosts.registration(0, [hosts.SHARED_SERVICE], "warning")])
        self._watchers.wait_for_watchers(index)

    def _lose_third(self) -> None:
        before = self._cluster.total(server.Counter.FAILED_DOOMED)
        self._lost = self._fleet.lose_third()

        def all_detected() -> bool:
            return self._cluster.total(server.Counter.FAILED_DOOMED) - before >= self._lost

        wait_for("the detection of all lost hosts", all_detected, self._cluster.timeout)
        self._cluster.sleep(self._seconds / 4)


def _describe(cost: Cost) -> str:
    return (
        f"over {cost.seconds:.0f} s the busiest server used {cost.busiest_cores:.2f} cores, all "
        f"{cost.total_cpu:.1f} s of CPU; {size(cost.sent_bytes)} sent; longest turn {ms(cost.longest_turn)}"
    )


def scenarios(sizes: Sizes) -> Iterator[Row]:
    """Overload the servers, kill the leader, reconnect all agents, deploy everywhere, lose hosts."""
    with MeasuredCluster(3, sizes.slowdown) as cluster:
        yield from _Scenarios(cluster, sizes).rows()
