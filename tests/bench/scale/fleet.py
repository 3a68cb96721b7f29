"""A fleet of simulated agents, in worker processes. One process has too few file descriptors."""

import contextlib
import multiprocessing
import random
import resource
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from coordd.messages.query import ServiceHealth
from coordd.processes.children import wait_for
from tests.bench.scale import hosts
from tests.bench.scale.agents import Loop, SimulatedAgent, skip_entries_of_deltas
from tests.bench.scale.clock import SharedClock
from tests.bench.scale.cluster import MeasuredCluster

_DESCRIPTORS_PER_CONNECTION = 5
_MAX_AGENTS_PER_WORKER = 2_500
_CONNECTS_PER_SECOND = 1_000
_STARTS_PER_SECOND = 2_000


class Worker:
    """The agents of one process. `Fleet` calls the public methods through a pipe."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._agents: list[SimulatedAgent] = []

    def serve(self, pipe: Connection) -> None:
        def handle() -> None:
            method, arguments = pipe.recv()
            pipe.send(method(self, *arguments))

        self._loop.watch(pipe.fileno(), handle)
        with contextlib.suppress(EOFError):
            while True:
                self._loop.run_once()

    def connect(self, numbers: range, seeds: Mapping[str, str], has_tokens: bool, fleet_size: int) -> None:
        def connect_agent(number: int) -> None:
            self._agents.append(SimulatedAgent(self._loop, number, seeds, has_tokens, fleet_size))

        for number in numbers:
            self._loop.call_at(self._loop.now() + number / _CONNECTS_PER_SECOND, partial(connect_agent, number))

    def start(self, heartbeats: bool, seconds: float) -> None:
        def start_agent(agent: SimulatedAgent) -> None:
            agent.follow_acl_changes()
            if heartbeats:
                agent.send_heartbeats()

        self._spread(seconds, start_agent)

    def start_periodic_requests(self, seconds: float) -> None:
        self._spread(seconds, SimulatedAgent.start_periodic_requests)

    def subscribe(self, services: Mapping[int, list[str]], seconds: float) -> None:
        """Subscribe each agent to the services listed for its number."""
        self._spread(seconds, lambda agent: [agent.subscribe(name) for name in services.get(agent.number, ())])

    def deploy(self, seconds: float) -> None:
        """Restart the shared service on every host: its check is critical for a second."""

        def restart(agent: SimulatedAgent) -> None:
            agent.write(hosts.registration(agent.number, [hosts.SHARED_SERVICE], "critical"))
            recovery = hosts.registration(agent.number, [hosts.SHARED_SERVICE])
            self._loop.call_at(self._loop.now() + 1.0, partial(agent.write, recovery))

        self._spread(seconds, restart)

    def postpone_keepalives(self) -> None:
        self._spread(0.0, SimulatedAgent.postpone_keepalives)

    def reconnect(self) -> None:
        self._spread(0.0, SimulatedAgent.reconnect)

    def lose_third(self) -> None:
        for agent in self._agents:
            if hosts.is_doomed(agent.number):
                agent.vanish()
        self._agents = [agent for agent in self._agents if agent.alive]

    def count_ready(self, connections: int, heartbeats: bool) -> int:
        """Count the agents that are connected and have nothing outstanding."""
        return sum(
            agent.connections >= connections
            and (agent.has_heartbeat or not heartbeats)
            and not agent.pending_writes
            and all(index and subscription.server for subscription, index in agent.indexes.items())
            for agent in self._agents
        )

    def count_watchers(self, index: int) -> int:
        """Count the subscriptions to the shared service that have reached an index."""
        query = ServiceHealth(hosts.SHARED_SERVICE)
        return sum(
            subscription.query == query and reached >= index
            for agent in self._agents
            for subscription, reached in agent.indexes.items()
        )

    def count_by_server(self) -> Counter[str]:
        return Counter(agent.server for agent in self._agents)

    def _spread(self, seconds: float, action: Callable[[SimulatedAgent], object]) -> None:
        for agent in self._agents:
            self._loop.call_at(self._loop.now() + random.uniform(0, seconds), partial(action, agent))


def _run_worker(pipe: Connection, clock: Path, worker: int | None, descriptors: int) -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors, descriptors))
    skip_entries_of_deltas()
    Worker(Loop(SharedClock(clock), worker)).serve(pipe)


class Fleet:
    """Agents for the hosts 0 to `size` - 1. Without `heartbeats`, they only subscribe."""

    def __init__(self, cluster: MeasuredCluster, size: int, *, heartbeats: bool = True) -> None:
        self.size = size
        self._cluster = cluster
        self._heartbeats = False
        self._pipes: list[Connection] = []
        _, descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)
        capacity = descriptors // (_DESCRIPTORS_PER_CONNECTION * len(cluster.servers))
        workers = -(-size // min(capacity, _MAX_AGENTS_PER_WORKER))
        context = multiprocessing.get_context("spawn")
        for _ in range(workers):
            pipe, other_end = context.Pipe()
            arguments = (
                other_end,
                cluster.clock.path,
                next(cluster.workers) if cluster.is_simulated else None,
                descriptors,
            )
            process = context.Process(target=_run_worker, args=arguments, daemon=True)
            process.start()
            other_end.close()
            cluster.callback(process.join)
            cluster.callback(process.kill)
            self._pipes.append(cluster.enter_context(pipe))
        seeds = {server.client_address: server.public_key for server in cluster.servers}
        for first, pipe in enumerate(self._pipes):
            pipe.send((Worker.connect, (range(first, size, workers), seeds, bool(cluster.token), size * heartbeats)))
        for pipe in self._pipes:
            pipe.recv()
        self.wait_ready()
        self._heartbeats = heartbeats
        self.call(Worker.start, heartbeats, size / _STARTS_PER_SECOND)
        cluster.sleep(size / _STARTS_PER_SECOND + 0.05)
        self.wait_ready()

    def call(self, method: Callable[..., Any], *arguments: Any) -> list[Any]:
        """Call a method of every `Worker`, and return the results."""
        for pipe in self._pipes:
            pipe.send((method, arguments))
        return [pipe.recv() for pipe in self._pipes]

    def wait_ready(self) -> None:
        """Wait until each agent is connected to all running servers, and has nothing outstanding."""

        def is_ready() -> bool:
            return sum(self.call(Worker.count_ready, len(self._cluster.running), self._heartbeats)) == self.size

        wait_for("the readiness of all agents", is_ready, self._cluster.timeout, 0.2)

    def subscribe(self, services: Mapping[int, list[str]], seconds: float = 0.0) -> None:
        """Subscribe agents to services over this many seconds, and wait for the first views."""
        self.call(Worker.subscribe, services, seconds)
        self._cluster.sleep(seconds + 0.1)
        self.wait_ready()

    def wait_for_watchers(self, index: int) -> None:
        """Wait until every agent has the shared service as of this index."""

        def have_index() -> bool:
            return sum(self.call(Worker.count_watchers, index)) >= self.size

        wait_for(f"the delivery of index {index}", have_index, self._cluster.timeout, 0.01)

    def lose_third(self) -> int:
        """Let a third of the hosts vanish, and return their number."""
        self.call(Worker.lose_third)
        lost = sum(map(hosts.is_doomed, range(self.size)))
        self.size -= lost
        return lost
