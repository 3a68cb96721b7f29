"""One fixed scenario for each way in which a single server, link or neighbour can cost others their
locks. Times are virtual."""

import asyncio
import time
from typing import Any

import pytest

from coordd.access.authorizer import ALLOW_ALL
from coordd.messages.query import ListChecks
from tests.correctness.sim.agents.cluster import SimulatedCluster
from tests.correctness.sim.agents.faults import CONGESTING_S, ServerFaults, wait_for_heartbeat
from tests.correctness.sim.agents.partial_failures.contract import OBSERVE_S, RESUME_S, Contract, lasting_problems
from tests.correctness.sim.agents.partial_failures.neighbours import Burst, exceed_mtu, write_steadily
from tests.correctness.sim.agents.server import SocketServer
from tests.correctness.sim.agents.switch import CLIENT_PORT, Undo
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

FORWARDING_S = 3.0


@pytest.fixture
async def cluster(cluster_of_three: SimulatedCluster) -> SimulatedCluster:
    """Return three servers with the agents `h1` and `h2`."""
    for name in ("h1", "h2"):
        await cluster_of_three.start_agent(name)
    return cluster_of_three


def inject(cluster: SimulatedCluster, fault: str, server: SocketServer) -> Undo:
    return ServerFaults(cluster, cluster.rng).all[fault](server)


@pytest.mark.parametrize("blocked", [["h1"], ["h1", "h2"]], ids=["one agent", "all agents"])
async def test_agent_that_reaches_only_followers_is_served(cluster: SimulatedCluster, blocked: list[str]) -> None:
    async with Contract(cluster) as contract:
        await asyncio.sleep(1)
        undo = cluster.switch.block(cluster.leader.name, CLIENT_PORT, blocked)
        await asyncio.sleep(OBSERVE_S)
    assert contract.violations == {}
    assert max(contract.longest_wait_s.values()) <= FORWARDING_S
    assert await lasting_problems(cluster, undo) == {}


@pytest.mark.parametrize("is_upload", [True, False], ids=["writes", "reads"])
async def test_burst_of_large_values_is_sent_once_and_costs_no_lock(cluster: SimulatedCluster, is_upload: bool) -> None:
    async with Contract(cluster) as contract:
        await asyncio.gather(Burst(is_upload).run(cluster, cluster.hosts["h1"], contract), asyncio.sleep(OBSERVE_S))
    assert contract.violations == {}
    assert await lasting_problems(cluster) == {}


async def test_leader_with_a_congested_uplink_is_replaced(cluster: SimulatedCluster) -> None:
    async with Contract(cluster) as contract:
        contract.spawn(write_steadily(cluster, 20))
        congested = cluster.leader
        undo = inject(cluster, "gradually congested uplink", congested)
        await asyncio.sleep(CONGESTING_S + RESUME_S)
        if not cluster.has_leader or cluster.leader is congested:
            contract.fail("the leader", f"was not replaced within {RESUME_S} s")
        await asyncio.sleep(OBSERVE_S - RESUME_S)
    assert contract.violations == {}
    assert cluster.leader is not congested
    assert await lasting_problems(cluster, undo) == {}


async def test_follower_that_cannot_send_to_the_leader_fails_no_node(cluster: SimulatedCluster) -> None:
    await asyncio.sleep(1)  # an agent leaves a follower that does not know the leader yet
    for name in ("h3", "h4"):
        await cluster.start_agent(name)
    async with Contract(cluster) as contract:
        await asyncio.sleep(2)
        follower = await wait_for_heartbeat(cluster, cluster.followers)
        assert follower is not None, "all agents send their heartbeats to the leader"
        undo = inject(cluster, "outgoing peer connections dropped", follower)
        await asyncio.sleep(2 * RESUME_S)
    assert contract.violations == {}
    assert await lasting_problems(cluster, undo) == {}


@pytest.mark.parametrize("method", ["GET", "PUT"])
async def test_small_requests_pass_an_mtu_black_hole_at_the_leader(cluster: SimulatedCluster, method: str) -> None:
    async with Contract(cluster) as contract:
        contract.spawn(exceed_mtu(cluster, cluster.hosts["h1"], method))
        await asyncio.sleep(1)
        undo = inject(cluster, "MTU black hole", cluster.leader)
        await asyncio.sleep(OBSERVE_S)
    assert contract.violations == {}
    assert await lasting_problems(cluster, undo) == {}


@pytest.mark.parametrize("writer", ["h1", "h2"], ids=["registered agent", "agent without sequence numbers"])
async def test_check_result_is_as_fast_as_a_key_after_the_leader_freezes(
    cluster: SimulatedCluster, writer: str
) -> None:
    host = cluster.hosts["h1"]
    await cluster.hosts[writer].http("PUT", "/v1/kv/a", b"0")
    await host.http("PUT", "/v1/agent/check/register", {"Name": "disk", "TTL": "1h", "Status": "passing"})
    await asyncio.sleep(1)
    await host.http("PUT", "/v1/agent/check/pass/disk")  # so the agent has cached the token's permissions
    follower = cluster.followers[0]

    def is_critical() -> bool:
        result: Any = follower.machine.query(ListChecks(status="critical"), ALLOW_ALL).value
        return [info.check.id for info in result.checks] == ["disk"]

    undo = inject(cluster, "freeze", cluster.leader)
    began = time.monotonic()
    assert (await host.http("PUT", "/v1/agent/check/fail/disk")).status == 200
    assert (await cluster.hosts[writer].http("PUT", "/v1/kv/a", b"1")).status == 200
    key_s = time.monotonic() - began
    await eventually(is_critical)
    check_s = time.monotonic() - began
    assert check_s <= min(key_s + 1, RESUME_S)
    assert await lasting_problems(cluster, undo) == {}
