"""An agent in a large fleet sends fewer periodic requests."""

import pytest

from coordd.messages.client import AgentBeat, HeartbeatAck
from coordd.messages.coordinate import Coordinate
from coordd_agent.catalog.heartbeats import Heartbeats, Position
from tests.unit.agent.support.cluster import UnitCluster


async def test_heartbeat_reply_sets_the_interval_and_the_slowdown(cluster: UnitCluster) -> None:
    def ignore() -> None:
        pass

    cluster.proxy.on_request = lambda request: (
        HeartbeatAck(5_000, agents=10_000) if type(request.body) is AgentBeat else None
    )
    callbacks = {"on_unknown": ignore, "on_denied": ignore, "on_conflict": ignore}
    heartbeats = Heartbeats(AgentBeat("h1"), cluster.agent_client, on_accepted=lambda at: stop(), **callbacks)

    def stop() -> None:
        heartbeats.stop()
        heartbeats.heartbeat_now()

    await heartbeats.run()
    assert (heartbeats.interval, heartbeats.slowdown) == (5.0, 4.0)


@pytest.mark.parametrize(("agents", "writes"), [(0, 8), (9_000, 2)])
async def test_coordinate_writes_of_a_fleet_are_rate_limited(cluster: UnitCluster, agents: int, writes: int) -> None:
    now = [0.0]
    position = Position("h1", cluster.agent_client, lambda: now[0])
    for second in range(600):
        now[0] = second
        position.coordinate = Coordinate((2.0 ** (second / 50),) * 8)
        await position.report(5.0, agents)
    assert len(cluster.proxy.commands) == writes
