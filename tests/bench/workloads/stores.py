"""One interface to clusters of coordd and of etcd, whose clients all use etcd's API."""

import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import grpc

from tests.bench import etcd
from tests.bench.speed import deployments
from tests.bench.speed.deployments import Deployment
from tests.support.cluster import ServerCluster
from tests.support.etcd_client import EtcdClient
from tests.support.waiting import wait_for

PRODUCTS = ("coordd", "etcd", "consul")
LONG_S = 900.0
"""The deadline for work whose duration grows with the state."""
_ETCD_SETTINGS = {"quota-backend-bytes": 8 << 30}

Results = Iterator[tuple[str, str]]
"""The name and the value of each row."""


class Run(NamedTuple):
    store: str
    """One of `PRODUCTS`, or the directory of another checkout of coordd."""
    scale: float
    seconds: float
    scrub_interval_s: int | None = None

    def scaled(self, size: int) -> int:
        return max(1, round(size * self.scale))

    @property
    def source(self) -> str:
        """The PYTHONPATH of the other checkout, or ""."""
        if self.store in PRODUCTS:
            return ""
        return os.pathsep.join(str(Path(self.store).resolve() / package) for package in ("coordd", "agent", "cli"))


Case = Callable[[Run], Results]


class Store(Protocol):
    """A running cluster. "The server" is its first one, for the cases that have only one."""

    deployment: Deployment

    @property
    def pid(self) -> int: ...

    @property
    def data(self) -> Path:
        """The server's data directory."""

    def metrics(self) -> dict[str, Any]:
        """Return the server's metrics and its number of `aborted_scrubs`, or nothing for etcd."""

    def restart(self) -> None:
        """Kill the server, start it, and wait until it has answered a linearizable read."""


class _Coordd:
    def __init__(self, cluster: ServerCluster, agent: Deployment) -> None:
        self.deployment = agent
        self._cluster, self._server = cluster, cluster.servers[0]

    @property
    def pid(self) -> int:
        return self._server.pid

    @property
    def data(self) -> Path:
        return self._server.data

    def metrics(self) -> dict[str, Any]:
        return self._cluster.metrics(self._server) | {"aborted_scrubs": self._server.log.count("scrub aborted")}

    def restart(self) -> None:
        self._server.kill()
        self._server.start()
        with self._cluster.client(timeout=LONG_S) as client:
            client.kv_get("none", consistency="consistent")


class Etcd:
    def __init__(self, servers: list[etcd.EtcdServer], stack: ExitStack) -> None:
        self.deployment = Deployment(servers[0].address, lambda: deployments.etcd_roles(servers))
        self._servers, self._server, self._stack = servers, servers[0], stack

    @property
    def pid(self) -> int:
        return self._server.pid

    @property
    def data(self) -> Path:
        return self._server.data

    def metrics(self) -> dict[str, Any]:
        return {}

    def term(self) -> int:
        return int(_header(self._server).raft_term)

    def restart(self) -> None:
        self._server.kill()
        self._server.start()
        _wait_long(lambda: _header(self._server), "etcd to answer")

    def add_server(self) -> None:
        """Start a new server as a learner, and wait until it votes and has applied the state."""
        revision = _header(self._server).revision
        server = etcd.EtcdServer(deployments.etcd_program(), self.data.parent, "new")
        promotion = wait_for(lambda: etcd.add_learner(self._server, server), "etcd to accept a learner")
        server.configure([*self._servers, server], {**_ETCD_SETTINGS, "initial-cluster-state": "existing"})
        server.start()
        self._stack.callback(server.kill)
        _wait_long(lambda: etcd.promote(self._server, promotion), "the new server to vote")
        _wait_long(lambda: (header := _header(server)) and header.revision >= revision, "it to apply the state")


def _header(server: etcd.EtcdServer) -> Any:
    """Return the header of a linearizable read, or None if the read fails."""
    with suppress(grpc.RpcError), closing(EtcdClient(server.address)) as client:
        return client.start("Range", key=b"none").result().header
    return None


def _wait_long(condition: Callable[[], object], what: str) -> None:
    wait_for(condition, what, timeout_s=LONG_S)


@contextmanager
def start_etcd(count: int) -> Iterator[Etcd]:
    with ExitStack() as stack:
        yield Etcd(stack.enter_context(etcd.etcd_servers(deployments.etcd_program(), count, _ETCD_SETTINGS)), stack)


@contextmanager
def _start_coordd(run: Run, count: int) -> Iterator[Store]:
    settings = f"storage.scrub_interval_s = {run.scrub_interval_s}" if run.scrub_interval_s else ""
    with (
        deployments.coordd_servers(count, source=run.source, settings=settings) as cluster,
        deployments.agent_of(cluster, etcd_api=True, source=run.source) as agent,
    ):
        yield _Coordd(cluster, agent)


def start(run: Run, servers: int) -> AbstractContextManager[Store]:
    """Run a new cluster. coordd's clients use an agent, and etcd's the leader."""
    return start_etcd(servers) if run.store == "etcd" else _start_coordd(run, servers)
