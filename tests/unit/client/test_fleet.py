"""A client in a large fleet: periodic requests, reconnects and rebalancing."""

import random
from collections import Counter

from msgspec import Raw

from coordd.client.fleet import Fleet
from coordd.messages.client import AgentBeat, HeartbeatAck, Keepalive, Ok, Subscribe, Unsubscribe, Write, Written
from coordd.messages.command import Done, KvPut, encode
from coordd.messages.query import KvGet
from tests.unit.client.core_harness import World


def heartbeat(world: World, agents: int, local_agents: int = 0) -> str:
    """Exchange one heartbeat, and return the server that got it."""
    world.submit(AgentBeat("n1"))
    [(server, request)] = [sent for sent in world.fetch() if isinstance(sent[1].body, AgentBeat)]
    world.reply(server, request, HeartbeatAck(5_000, agents=agents, local_agents=local_agents))
    return server


def subscribe(world: World) -> str:
    world.core.follow(world.core.new_subscription(KvGet("k")), world.now)
    return world.one()[0]


def count_sent(world: World, kind: type) -> int:
    return sum(isinstance(request.body, kind) for _, request in world.sent)


def test_agents_on_one_server_spread_over_all_and_then_stay() -> None:
    worlds = [World("a", "b", "c", seed=seed, connect=False) for seed in range(300)]
    for world in worlds:
        world.core.connected("a", world.now)
        heartbeat(world, len(worlds))
        world.core.connected("b", world.now)
        world.core.connected("c", world.now)
    history = []
    for _ in range(30):
        load = Counter(world.core.servers.preferred for world in worlds)
        history.append(load)
        for world in worlds:
            world.now += 5.0
            heartbeat(world, len(worlds), load[world.core.servers.preferred])
    assert history[0] == {"a": 300}
    assert max(history[-1].values()) <= 140
    assert history[-1] == history[-10]


def test_subscriptions_move_with_the_heartbeats() -> None:
    world = World("a", "b")
    first = subscribe(world)
    while heartbeat(world, 1_000, 1_000) == first:
        world.now += 5.0
    moves = [(server, type(sent.body)) for server, sent in world.sent if isinstance(sent.body, Subscribe | Unsubscribe)]
    assert moves == [(first, Subscribe), (first, Unsubscribe), (world.core.servers.preferred, Subscribe)]


def test_large_fleet_sends_fewer_keepalives() -> None:
    counts = []
    for agents in (100, 10_000):
        world = World("a")
        world.submit(Write(Raw(encode(KvPut("k", b"v")))), numbered=True)
        world.registered()
        world.reply(*world.one(), Written(Done(2)))
        heartbeat(world, agents)
        world.wait(95.0)
        counts.append(
            len({sent.id for _, sent in world.sent if sent.body == Keepalive(77) and sent.budget_ms >= 9_999})
        )
    assert counts == [9, 5]


def test_late_keepalive_of_the_only_server_causes_no_resubscription() -> None:
    world = World("a")
    subscribe(world)
    world.wait(14.0)
    assert world.probes
    assert count_sent(world, Subscribe) == 1


def test_late_keepalive_of_a_responding_server_causes_no_resubscription() -> None:
    world = World("a", "b")
    server = subscribe(world)
    request = world.sent[0][1]
    for _ in range(14):
        world.reply(server, request, Ok())
        world.wait(1.0)
    assert world.probes
    assert count_sent(world, Subscribe) == 1


def test_reconnects_are_spread_by_fleet_size() -> None:
    fleet = Fleet(random.Random(1))
    assert fleet.reconnect_delay() == 0.0
    fleet.observe(HeartbeatAck(5_000, agents=10_000))
    per_second = Counter(int(fleet.reconnect_delay()) for _ in range(10_000))
    assert sorted(per_second) == [0, 1, 2, 3, 4]
    assert max(per_second.values()) < 2_200
