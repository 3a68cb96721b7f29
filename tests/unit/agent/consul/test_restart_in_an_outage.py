"""An agent that restarts while no server is reachable does not answer as if the cluster had no servers."""

import asyncio
import re

import pytest

from coordd_agent.consul.routes import ENDPOINTS
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.host import SimulatedHost
from tests.unit.agent.consul.random_bodies import ENDLESS

pytestmark = pytest.mark.slow


@pytest.fixture
async def host(cluster_of_three: SimulatedCluster) -> SimulatedHost:
    host = await cluster_of_three.start_agent()
    await asyncio.sleep(1)
    cluster_of_three.partition([host.name])
    await host.kill()
    await host.start()
    return host


async def test_no_endpoint_skips_authorization_for_lack_of_servers(host: SimulatedHost) -> None:
    left_out = (*ENDLESS, "/v1/snapshot")  # a snapshot needs real sockets
    paths = [endpoint.path for endpoint in ENDPOINTS if endpoint.method == "GET" and endpoint.path not in left_out]
    responses = await asyncio.gather(*(host.http("GET", re.sub(r"\{.*?\}", "consul", path)) for path in paths))
    assert [path for path, response in zip(paths, responses, strict=True) if "not authorized" in response.text] == []


@pytest.mark.parametrize(
    ("method", "target"), [("GET", "/v1/agent/members?wan=1"), ("PUT", "/v1/agent/join/192.0.2.1")]
)
async def test_endpoint_that_needs_the_server_list_fails(host: SimulatedHost, method: str, target: str) -> None:
    response = await host.http(method, target)
    assert response.status == 500
    assert "no server could be reached" in response.text


async def test_agent_that_was_killed_soon_after_its_first_start_is_ready(host: SimulatedHost) -> None:
    await asyncio.sleep(10)
    response = await host.http("GET", "/v1/coordd/ready")
    assert response.status == 200, response.text
