"""A client in a large fleet: periodic requests, reconnects and rebalancing."""

import random
from collections import Counter

from msgspec import Raw

from coordd.client.protocol.fleet import Fleet
from coordd.messages.client import AgentBeat, HeartbeatAck, Keepalive, Ok, Subscribe, Unsubscribe, Write, Written
from coordd.messages.command import Done, KvPut, encode
from coordd.messages.query import KvGet
from tests.unit.client.core_harness import CoreHarness


def heartbeat(harness: CoreHarness, agents: int, local_agents: int = 0) -> str:
    """Exchange one heartbeat, and return the server that got it."""
    harness.submit(AgentBeat("n1"))
    [(server, request)] = [sent for sent in harness.fetch() if isinstance(sent[1].body, AgentBeat)]
    harness.reply(server, request, HeartbeatAck(5_000, agents=agents, local_agents=local_agents))
    return server


def subscribe(harness: CoreHarness) -> str:
    harness.core.follow(harness.core.new_subscription(KvGet("k")), harness.now)
    return harness.fetch_one()[0]


def count_sent(harness: CoreHarness, kind: type) -> int:
    return sum(isinstance(request.body, kind) for _, request in harness.sent)


def test_agents_on_one_server_spread_over_all_and_then_stay() -> None:
    agents = [CoreHarness("a", "b", "c", seed=seed, connect=False) for seed in range(300)]
    for harness in agents:
        harness.core.connected("a", harness.now)
        heartbeat(harness, len(agents))
        harness.core.connected("b", harness.now)
        harness.core.connected("c", harness.now)
    history = []
    for _ in range(30):
        load = Counter(harness.core.servers.preferred for harness in agents)
        history.append(load)
        for harness in agents:
            harness.now += 5.0
            heartbeat(harness, len(agents), load[harness.core.servers.preferred])
    assert history[0] == {"a": 300}
    assert max(history[-1].values()) <= 140
    assert history[-1] == history[-10]


def test_subscriptions_move_with_the_heartbeats() -> None:
    harness = CoreHarness("a", "b")
    first = subscribe(harness)
    while heartbeat(harness, 1_000, 1_000) == first:
        harness.now += 5.0
    moves = [
        (server, type(sent.body)) for server, sent in harness.sent if isinstance(sent.body, Subscribe | Unsubscribe)
    ]
    assert moves == [(first, Subscribe), (first, Unsubscribe), (harness.core.servers.preferred, Subscribe)]


def test_large_fleet_sends_fewer_keepalives() -> None:
    counts = []
    for agents in (100, 10_000):
        harness = CoreHarness("a")
        harness.submit(Write(Raw(encode(KvPut("k", b"v")))), numbered=True)
        harness.registered()
        harness.reply(*harness.fetch_one(), Written(Done(2)))
        heartbeat(harness, agents)
        harness.advance(95.0)
        counts.append(
            len({sent.id for _, sent in harness.sent if sent.body == Keepalive(77) and sent.budget_ms >= 9_999})
        )
    assert counts == [9, 5]


def test_late_keepalive_of_the_only_server_causes_no_resubscription() -> None:
    harness = CoreHarness("a")
    subscribe(harness)
    harness.advance(14.0)
    assert harness.probes
    assert count_sent(harness, Subscribe) == 1


def test_late_keepalive_of_a_responding_server_causes_no_resubscription() -> None:
    harness = CoreHarness("a", "b")
    server = subscribe(harness)
    request = harness.sent[0][1]
    for _ in range(14):
        harness.reply(server, request, Ok())
        harness.advance(1.0)
    assert harness.probes
    assert count_sent(harness, Subscribe) == 1


def test_reconnects_are_spread_by_fleet_size() -> None:
    fleet = Fleet(random.Random(1))
    assert fleet.reconnect_delay() == 0.0
    fleet.observe(HeartbeatAck(5_000, agents=10_000))
    per_second = Counter(int(fleet.reconnect_delay()) for _ in range(10_000))
    assert sorted(per_second) == [0, 1, 2, 3, 4]
    assert max(per_second.values()) < 2_200
