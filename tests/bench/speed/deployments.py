"""Starts coordd, etcd and Consul on loopback with their default settings."""

import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import psutil

from tests.bench.etcd import etcd_servers, leader_first
from tests.bench.speed.measure import Roles
from tests.compat.clients.packages import debian_program
from tests.compat.differential.programs import consul
from tests.e2e.agents import AgentProcess
from tests.e2e.cluster import ServerCluster
from tests.support.ports import own_ports


class Deployment(NamedTuple):
    address: str
    """For clients of the API under test."""
    roles: Callable[[], Roles]


def server_roles(cluster: ServerCluster, token: str = "") -> Roles:
    leader = cluster.leader(token)
    followers = [server.process.pid for server in cluster.servers if server is not leader]
    return {"leader": [leader.process.pid], "follower": followers}


@contextmanager
def coordd_servers(count: int = 3) -> Iterator[ServerCluster]:
    with tempfile.TemporaryDirectory() as directory, ServerCluster(Path(directory), count) as cluster:
        cluster.bootstrap()
        yield cluster


@contextmanager
def coordd_agent(servers: int, *, etcd_api: bool) -> Iterator[Deployment]:
    with coordd_servers(servers) as cluster:
        agent = AgentProcess(cluster, "a")
        address = f"127.0.0.1:{own_ports(1)[0]}"
        if etcd_api:
            with (agent.directory / "agent.toml").open("a") as config:
                config.write(f'[etcd]\naddress = "{address}"\nprogress_s = 5\n')
        agent.start()
        try:
            yield Deployment(
                address if etcd_api else agent.http, lambda: {"agent": [agent.process.pid], **server_roles(cluster)}
            )
        finally:
            agent.stop()


@contextmanager
def etcd(*, follower: bool = False) -> Iterator[Deployment]:
    """Run three servers of etcd 3.5. Clients connect to the leader, or to a follower."""
    with etcd_servers(debian_program("etcd", "trixie", "etcd-server")) as servers:

        def roles() -> Roles:
            leader, *followers = leader_first(servers)
            return {"leader": [leader.pid], "follower": [follower.pid for follower in followers]}

        yield Deployment(servers[1 if follower else 0].address, roles)


@contextmanager
def consul_server(first_port: int) -> Iterator[Deployment]:
    """Run one server of Consul 1.8, which takes five ports."""
    with consul(first_port, access=False, on_disk=True) as (port, _):
        pids = [child.pid for child in psutil.Process().children() if child.name() == "consul"]
        yield Deployment(f"http://127.0.0.1:{port}", lambda: {"leader": pids})
