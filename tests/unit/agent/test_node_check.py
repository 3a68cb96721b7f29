"""A node has `serfHealth` from the agent's first write. The leader times only nodes with that check, so without it the node
of an agent that dies before its first heartbeat would never fail."""

from collections.abc import Callable

import pytest

from coordd.errors import NoLeaderError
from coordd.messages.command import Deregister, NodeStatus, Register, SetNodeStatus
from coordd.messages.query import CheckInfo
from coordd.server.leader.expiry import HeartbeatTimers
from coordd.server.settings import ClientSettings
from coordd.services.check_kinds import NODE_CHECK
from coordd_agent.catalog.anti_entropy import AntiEntropy
from tests.support.waiting import eventually
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.fixtures import StartCluster
from tests.unit.agent.support.registry import NODE, WEB, registered, syncing


def node_check(cluster: UnitCluster) -> CheckInfo:
    (info,) = (info for info in cluster.entry(NODE.name).checks if info.check.id == NODE_CHECK)
    return info


async def sync(cluster: UnitCluster) -> None:
    async with syncing(cluster, registered(WEB)) as anti_entropy:
        await anti_entropy.push(60)


@pytest.mark.slow
@pytest.mark.parametrize("was_external", [False, True])
@pytest.mark.parametrize("writes", [1, 2])
async def test_node_fails_if_its_agent_dies_before_any_heartbeat(
    start_cluster: StartCluster, was_external: bool, writes: int
) -> None:
    cluster = await start_cluster(clients=ClientSettings())
    if was_external:
        cluster.state.done(Register(NODE.name, NODE.address, NODE.node_id))
    cluster.proxy.on_request = lambda request: NoLeaderError() if len(cluster.proxy.commands) > writes else None
    await sync(cluster)
    assert bool(cluster.entry(NODE.name).services) == (writes == 2)
    await eventually(lambda: node_check(cluster).check.status == "critical")


async def test_agent_writes_the_same_check_as_the_leader(cluster: UnitCluster) -> None:
    await sync(cluster)
    from_agent = node_check(cluster)
    timers = HeartbeatTimers(cluster.state.term, {NODE.name: None}, 5.0, 100.0, 0.0)
    timers.heard(NODE.name, 0.0)
    cluster.state.done(timers.due(0.0))
    assert node_check(cluster) == from_agent


async def test_claim_does_not_revive_a_failed_node(cluster: UnitCluster) -> None:
    """Only a heartbeat revives the node, and the agent sends it after the catalog has the current check results."""
    cluster.state.done(Register(NODE.name, NODE.address, NODE.node_id))
    cluster.state.done(SetNodeStatus(cluster.state.term, (NodeStatus(NODE.name, "critical"),)))
    await sync(cluster)
    assert cluster.entry(NODE.name).services
    assert node_check(cluster).check.status == "critical"


@pytest.mark.parametrize("noticed_by", [AntiEntropy.node_unknown, AntiEntropy.request_full_sync])
async def test_deregistered_node_returns_with_its_check(
    cluster: UnitCluster, noticed_by: Callable[[AntiEntropy], None]
) -> None:
    async with syncing(cluster, registered(WEB)) as anti_entropy:
        await anti_entropy.push(60)
        cluster.state.done(Deregister(NODE.name))
        noticed_by(anti_entropy)
        await anti_entropy.push(60)
    assert node_check(cluster).check.status == "passing"


async def test_shutdown_does_not_recreate_a_deregistered_node(cluster: UnitCluster) -> None:
    async with syncing(cluster, registered(WEB)) as anti_entropy:
        await anti_entropy.push(60)
        cluster.state.done(Deregister(NODE.name))
        await anti_entropy.shut_down()
    assert len(cluster.proxy.commands) == 3
    assert cluster.entry(NODE.name) is None
