"""Fixtures for all tests of the agent."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from tests.support.certificates import self_sign
from tests.unit.agent.consul.served import AclApi, ConsulApi
from tests.unit.agent.etcd.served import EtcdApi
from tests.unit.agent.services.discovery_harness import DiscoveryHarness, started
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.fixtures import *  # noqa: F403
from tests.unit.agent.support.processes import ServerProcess


@pytest.fixture(scope="session")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the path of a self-signed certificate for web.example. Its key is `key.pem` beside it."""
    directory = tmp_path_factory.mktemp("tls")
    self_sign(directory / "cert.pem", directory / "key.pem", "web.example", "web.example")
    return directory / "cert.pem"


@pytest.fixture(scope="session")
def health_server() -> Iterator[str]:
    """Start grpcio's health service, and return its address."""
    server = grpc.server(ThreadPoolExecutor(1))
    servicer = health.HealthServicer()
    health_pb2_grpc.add_HealthServicer_to_server(servicer, server)
    servicer.set("well", health_pb2.HealthCheckResponse.SERVING)
    servicer.set("ill", health_pb2.HealthCheckResponse.NOT_SERVING)
    servicer.set("n" * 300, health_pb2.HealthCheckResponse.SERVING)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    yield f"127.0.0.1:{port}"
    server.stop(None).wait()


@pytest.fixture
async def consul(cluster: UnitCluster) -> ConsulApi:
    return ConsulApi(cluster)


@pytest.fixture
async def acl_api(cluster: UnitCluster) -> AclApi:
    return await AclApi(cluster).begin()


@pytest.fixture
async def etcd(cluster: UnitCluster) -> EtcdApi:
    return EtcdApi(cluster)


@pytest.fixture
def server(tmp_path: Path) -> ServerProcess:
    return ServerProcess(tmp_path / "server")


@pytest.fixture
def host() -> Iterator[DiscoveryHarness]:
    with started() as host:
        yield host
