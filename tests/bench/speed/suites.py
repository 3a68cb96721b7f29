"""The comparisons, grouped by the deployments that they need. Each suite yields its cases while those run."""

import asyncio
import shutil
import tempfile
from collections.abc import Callable, Generator, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from coordd.messages.client import Consistency
from tests.bench.installation import Installation
from tests.bench.load import Load
from tests.bench.speed import consul_loads, deployments, loads
from tests.bench.speed.deployments import Deployment
from tests.bench.speed.measure import Case, Target
from tests.bench.writes import tokens
from tests.compat.clients import api_server
from tests.support.packages import LeftOutError

CONSUL_PORT = 20100
"""The first of the five ports that Consul takes."""


class Sides(NamedTuple):
    ours: Installation
    against: Installation | None
    """Another installation of coordd, which takes the place of etcd and Consul."""

    @contextmanager
    def deploy(
        self, peer: Callable[[], AbstractContextManager[Deployment]], *, servers: int, etcd_api: bool
    ) -> Iterator[tuple[Deployment, Deployment]]:
        """Run our servers with an agent, and either the same of the other installation or the peer."""
        coordd = partial(deployments.coordd_agent, servers, etcd_api=etcd_api)
        with (
            coordd(python=self.ours.python) as ours,
            coordd(python=self.against.python) if self.against else peer() as theirs,
        ):
            yield ours, theirs


def _target(deployment: Deployment, load: Callable[[str, float], float]) -> Target:
    return Target(partial(load, deployment.address), deployment.roles)


def _require_programs(*names: str) -> None:
    for name in names:
        if shutil.which(name) is None:
            raise LeftOutError(f"{name} is not installed")


def etcd_api(sides: Sides) -> Iterator[Case]:
    with sides.deploy(deployments.etcd, servers=3, etcd_api=True) as (ours, peer):
        for deployment in (ours, peer):
            loads.fill_etcd(deployment.address)
        for name, load in {
            "etcd range of one key, 64 clients": partial(loads.etcd_ranges, keys=1),
            "etcd range of 100 keys, 64 clients": partial(loads.etcd_ranges, keys=100),
            "etcd put, 64 clients": partial(loads.etcd_puts, clients=64),
            "etcd put, 1 client": partial(loads.etcd_puts, clients=1),
        }.items():
            yield Case(name, _target(ours, load), _target(peer, load))


def consul_api(sides: Sides) -> Iterator[Case]:
    """Compare with one server on each side."""
    _require_programs("wrk")
    with sides.deploy(partial(deployments.consul_server, CONSUL_PORT), servers=1, etcd_api=False) as (ours, peer):
        for name, connections in (("64 connections", 64), ("1 connection", 1)):
            load = partial(consul_loads.puts, connections=connections)
            yield Case(f"Consul PUT, {name}", _target(ours, load), _target(peer, load))


def consul_agent_reads(sides: Sides) -> Iterator[Case]:
    """Compare two agents with three servers each. Reads have the default consistency, unless they are cached."""
    _require_programs("wrk", "dnsperf")
    with sides.deploy(deployments.consul_agent, servers=3, etcd_api=False) as (ours, peer):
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


def consul_agent_writes(sides: Sides) -> Iterator[Case]:
    """Compare two agents with three servers each. The deployments are new, because Consul's agent uses the leader
    only for two minutes."""
    _require_programs("wrk")
    with sides.deploy(deployments.consul_agent, servers=3, etcd_api=False) as (ours, peer):
        for deployment in (ours, peer):
            consul_loads.fill_keys(deployment.address)
        for name, load in {
            "PUT, 64 connections": partial(consul_loads.puts, connections=64),
            "PUT, 1 connection": partial(consul_loads.puts, connections=1),
            "registration, 16 connections": partial(consul_loads.registrations, connections=16),
            "registration, 1 connection": partial(consul_loads.registrations, connections=1),
        }.items():
            yield Case(f"Consul agent: {name}", _target(ours, load), _target(peer, load))


_WRITERS = (1, 64, 256)
_CONSISTENCIES: tuple[Consistency, ...] = ("default", "stale")
_NATIVE_LOADS = (
    *(f"write, {clients} client{'s' * (clients > 1)}" for clients in _WRITERS),
    *(f"{consistency} read, 64 clients" for consistency in _CONSISTENCIES),
    "lock and unlock, 64 clients",
)


def _native_targets(installation: Installation) -> Generator[Target, None, None]:
    """Yield a target for each of `_NATIVE_LOADS`. Its clients stay connected until the next one is requested."""
    with deployments.coordd_servers(python=installation.python) as cluster:
        management, token = tokens(cluster)
        loads.fill_native(cluster, management)
        roles = partial(deployments.server_roles, cluster, management)
        for clients, reads in (*((count, None) for count in _WRITERS), *((64, each) for each in _CONSISTENCIES)):
            leader = cluster.leader(management)
            with closing(Load(leader.client_address, leader.keys.public, token, clients, seed=1, reads=reads)) as load:
                yield Target(load.run_briefly, roles)
        yield Target(lambda seconds: asyncio.run(loads.native_locks(cluster, management, seconds)), roles)


def _etcd_targets() -> Generator[Target, None, None]:
    """Yield etcd's counterpart of each of `_NATIVE_LOADS`."""
    with deployments.etcd() as peer:
        loads.fill_etcd(peer.address)
        for clients in _WRITERS:
            yield _target(peer, partial(loads.etcd_puts, clients=clients))
        for consistency in _CONSISTENCIES:
            yield _target(peer, partial(loads.etcd_ranges, keys=1, serializable=consistency == "stale"))
        yield _target(peer, lambda address, seconds: asyncio.run(loads.etcd_locks(address, seconds)))


def native(sides: Sides) -> Iterator[Case]:
    """Compare coordd's own protocol, encrypted and with access control, with etcd's gRPC without either."""
    with (
        closing(_native_targets(sides.ours)) as ours,
        closing(_native_targets(sides.against) if sides.against else _etcd_targets()) as peer,
    ):
        for name, *targets in zip(_NATIVE_LOADS, ours, peer, strict=True):
            yield Case(f"native {name}", *targets)


def kubernetes(sides: Sides) -> Iterator[Case]:
    """Compare two real API servers, one on each store. The CPU times are those of the stores."""
    with ExitStack() as stack:
        workloads = []
        for store in stack.enter_context(sides.deploy(deployments.etcd, servers=3, etcd_api=True)):
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            port = stack.enter_context(api_server.api_server([f"--etcd-servers=http://{store.address}"], directory))
            workloads.append((api_server.Workload(port), store.roles))
        for name, clients, request in api_server.LOADS:
            ours, peer = (Target(partial(workload.run, request, clients), roles) for workload, roles in workloads)
            yield Case(f"Kubernetes {name}", ours, peer)


SUITES: dict[str, Callable[[Sides], Iterator[Case]]] = {
    "etcd": etcd_api,
    "consul": consul_api,
    "consul-agent-reads": consul_agent_reads,
    "consul-agent-writes": consul_agent_writes,
    "native": native,
    "kubernetes": kubernetes,
}
