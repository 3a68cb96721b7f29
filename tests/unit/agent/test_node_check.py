"""A node has `serfHealth` from the agent's first write. The leader times only nodes with that check, so without it the node
of an agent that dies before its first heartbeat would never fail."""

from collections.abc import Callable

import pytest

from coordd.messages import levels
from coordd.messages.command import Deregister, NodeStatus, Register, SetNodeStatus
from coordd.messages.query import CheckInfo
from coordd.server.leader.expiry import HeartbeatTimers
from coordd.services.check_kinds import NODE_CHECK
from coordd_agent.catalog.anti_entropy import AntiEntropy
from tests.unit.agent.services.simulated_host import NODE, Cluster
from tests.unit.agent.test_sync import WEB, registered, syncing


def node_check(cluster: Cluster) -> CheckInfo:
    (info,) = (info for info in cluster.entry().checks if info.check.id == NODE_CHECK)
    return info


async def sync(cluster: Cluster) -> None:
    async with syncing(cluster, registered(WEB)) as anti_entropy:
        await anti_entropy.push(60)


@pytest.mark.parametrize("level", [2, levels.SUPPORTED])
@pytest.mark.parametrize("was_external", [False, True])
@pytest.mark.parametrize("writes", [1, 2])
async def test_node_fails_if_its_agent_dies_before_any_heartbeat(level: int, was_external: bool, writes: int) -> None:
    cluster = Cluster(level)
    if was_external:
        cluster.world.done(Register(NODE.name, NODE.address, NODE.node_id))
    cluster.writes_left = writes
    await sync(cluster)
    assert len(cluster.commands) == writes
    timers = HeartbeatTimers(cluster.world.term, cluster.world.machine.nodes_alive(), 5.0, 100.0, 0.0)
    assert timers.due(5.0) is not None


async def test_agent_writes_the_same_check_as_the_leader() -> None:
    cluster = Cluster(levels.SUPPORTED)
    await sync(cluster)
    from_agent = node_check(cluster)
    timers = HeartbeatTimers(cluster.world.term, {NODE.name: None}, 5.0, 100.0, 0.0)
    timers.heard(NODE.name, 0.0)
    cluster.world.done(timers.due(0.0))
    assert node_check(cluster) == from_agent


async def test_claim_does_not_revive_a_failed_node() -> None:
    """The first heartbeat does, after the catalog has the current check results."""
    cluster = Cluster(levels.SUPPORTED)
    cluster.world.done(Register(NODE.name, NODE.address, NODE.node_id))
    cluster.world.done(SetNodeStatus(cluster.world.term, (NodeStatus(NODE.name, "critical"),)))
    await sync(cluster)
    assert cluster.entry().services
    assert node_check(cluster).check.status == "critical"


@pytest.mark.parametrize("noticed_by", [AntiEntropy.node_unknown, AntiEntropy.request_full_sync])
async def test_deregistered_node_returns_with_its_check(noticed_by: Callable[[AntiEntropy], None]) -> None:
    cluster = Cluster(levels.SUPPORTED)
    async with syncing(cluster, registered(WEB)) as anti_entropy:
        await anti_entropy.push(60)
        cluster.world.done(Deregister(NODE.name))
        noticed_by(anti_entropy)
        await anti_entropy.push(60)
    assert node_check(cluster).check.status == "passing"


async def test_shutdown_does_not_recreate_a_deregistered_node(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(levels.SUPPORTED)
    async with syncing(cluster, registered(WEB)) as anti_entropy:
        await anti_entropy.push(60)
        cluster.world.done(Deregister(NODE.name))
        monkeypatch.setattr(cluster.world, "done", cluster.world.failed)
        await anti_entropy.shut_down()
    assert len(cluster.commands) == 3
    assert cluster.entry() is None
