"""Subscriptions that belong at the leader."""

from coordd.messages.client import Subscribe, Unsubscribe
from coordd.messages.query import KvGet
from tests.unit.client.core_harness import World


def test_only_a_leader_subscription_moves_with_the_leader() -> None:
    world = World("a", "b")
    old, new = sorted(world.core.servers.up)
    world.core.servers.leader = old
    for at_leader in (True, False):
        subscription = world.core.new_subscription(KvGet("k"))
        subscription.at_leader = at_leader
        world.core.follow(subscription, world.now)
    assert world.fetch()[0][0] == old
    world.core.servers.leader = new
    world.core.tick(world.now)
    assert [(server, type(request.body)) for server, request in world.fetch()] == [(old, Unsubscribe), (new, Subscribe)]
