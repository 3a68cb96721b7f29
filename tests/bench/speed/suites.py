"""The comparisons, grouped by the deployments that they need. Each suite yields its cases while those run."""

import asyncio
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

from coordd.messages.client import Consistency
from tests.bench.load import Load
from tests.bench.speed import consul_loads, deployments, loads
from tests.bench.speed.deployments import Deployment
from tests.bench.speed.measure import Case, Target
from tests.bench.writes import tokens
from tests.compat.clients import api_server
from tests.support.packages import LeftOutError

CONSUL_PORT = 20100
"""The first of the five ports that Consul takes."""


def _target(deployment: Deployment, load: Callable[[str, float], float]) -> Target:
    return Target(partial(load, deployment.address), deployment.roles)


def _require_programs(*names: str) -> None:
    for name in names:
        if shutil.which(name) is None:
            raise LeftOutError(f"{name} is not installed")


def etcd_api() -> Iterator[Case]:
    with deployments.coordd_agent(3, etcd_api=True) as ours, deployments.etcd() as peer:
        for deployment in (ours, peer):
            loads.fill_etcd(deployment.address)
        for name, load in {
            "etcd range of one key, 64 clients": partial(loads.etcd_ranges, keys=1),
            "etcd range of 100 keys, 64 clients": partial(loads.etcd_ranges, keys=100),
            "etcd put, 64 clients": partial(loads.etcd_puts, clients=64),
            "etcd put, 1 client": partial(loads.etcd_puts, clients=1),
        }.items():
            yield Case(name, _target(ours, load), _target(peer, load))


def consul_api() -> Iterator[Case]:
    """Compare with one server on each side."""
    _require_programs("wrk")
    with deployments.coordd_agent(1, etcd_api=False) as ours, deployments.consul_server(CONSUL_PORT) as peer:
        for name, connections in (("64 connections", 64), ("1 connection", 1)):
            load = partial(consul_loads.puts, connections=connections)
            yield Case(f"Consul PUT, {name}", _target(ours, load), _target(peer, load))


def consul_agent_reads() -> Iterator[Case]:
    """Compare two agents with three servers each. Reads have the default consistency, unless they are cached."""
    _require_programs("wrk", "dnsperf")
    with deployments.coordd_agent(3, etcd_api=False) as ours, deployments.consul_agent() as peer:
        for deployment in (ours, peer):
            consul_loads.fill_keys(deployment.address)
            consul_loads.fill_catalog(deployment.address)
        for name, load in {
            "GET of a key, 64 connections": partial(consul_loads.gets, connections=64),
            "GET of a key, 1 connection": partial(consul_loads.gets, connections=1),
            "health/service, 64 connections": partial(consul_loads.health, connections=64, cached=False),
            "health/service?cached, 64 connections": partial(consul_loads.health, connections=64, cached=True),
        }.items():
            yield Case(f"Consul agent: {name}", _target(ours, load), _target(peer, load))
        dns = (Target(partial(consul_loads.dns_queries, side.dns_port), side.roles) for side in (ours, peer))
        yield Case("Consul agent: DNS, 64 queries in flight", *dns)


def consul_agent_writes() -> Iterator[Case]:
    """Compare two agents with three servers each. The deployments are new, because Consul's agent uses the leader
    only for two minutes."""
    _require_programs("wrk")
    with deployments.coordd_agent(3, etcd_api=False) as ours, deployments.consul_agent() as peer:
        for deployment in (ours, peer):
            consul_loads.fill_keys(deployment.address)
        for name, load in {
            "PUT, 64 connections": partial(consul_loads.puts, connections=64),
            "PUT, 1 connection": partial(consul_loads.puts, connections=1),
            "registration, 16 connections": partial(consul_loads.registrations, connections=16),
            "registration, 1 connection": partial(consul_loads.registrations, connections=1),
        }.items():
            yield Case(f"Consul agent: {name}", _target(ours, load), _target(peer, load))


def native() -> Iterator[Case]:
    """Compare coordd's own protocol, encrypted and with access control, with etcd's gRPC without either."""
    with deployments.coordd_servers() as cluster, deployments.etcd() as peer:
        management, token = tokens(cluster)
        loads.fill_native(cluster, management)
        loads.fill_etcd(peer.address)
        roles = partial(deployments.server_roles, cluster, management)

        def connect(clients: int, reads: Consistency | None = None) -> closing[Load]:
            leader = cluster.leader(management)
            return closing(Load(leader.client_address, leader.keys.public, token, clients, seed=1, reads=reads))

        for clients in (1, 64, 256):
            with connect(clients) as load:
                theirs = _target(peer, partial(loads.etcd_puts, clients=clients))
                yield Case(
                    f"native write, {clients} client{'s' * (clients > 1)}", Target(load.run_briefly, roles), theirs
                )
        for consistency in ("default", "stale"):
            with connect(64, consistency) as load:
                theirs = _target(peer, partial(loads.etcd_ranges, keys=1, serializable=consistency == "stale"))
                yield Case(f"native {consistency} read, 64 clients", Target(load.run_briefly, roles), theirs)
        yield Case(
            "native lock and unlock, 64 clients",
            Target(lambda seconds: asyncio.run(loads.native_locks(cluster, management, seconds)), roles),
            _target(peer, lambda address, seconds: asyncio.run(loads.etcd_locks(address, seconds))),
        )


def kubernetes() -> Iterator[Case]:
    """Compare two real API servers, one on each store. The CPU times are those of the stores."""
    with ExitStack() as stack:
        sides = []
        for start in (partial(deployments.coordd_agent, 3, etcd_api=True), deployments.etcd):
            store = stack.enter_context(start())
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            port = stack.enter_context(api_server.api_server([f"--etcd-servers=http://{store.address}"], directory))
            sides.append((api_server.Workload(port), store.roles))
        for name, clients, request in api_server.LOADS:
            ours, peer = (Target(partial(workload.run, request, clients), roles) for workload, roles in sides)
            yield Case(f"Kubernetes {name}", ours, peer)


SUITES: dict[str, Callable[[], Iterator[Case]]] = {
    "etcd": etcd_api,
    "consul": consul_api,
    "consul-agent-reads": consul_agent_reads,
    "consul-agent-writes": consul_agent_writes,
    "native": native,
    "kubernetes": kubernetes,
}
