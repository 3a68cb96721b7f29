"""Tests subscriptions that must stay at the leader."""

from coordd.messages.client import Subscribe, Unsubscribe
from coordd.messages.query import KvGet
from tests.unit.client.core_harness import CoreHarness


def test_only_a_leader_subscription_moves_with_the_leader() -> None:
    harness = CoreHarness("a", "b")
    old, new = sorted(harness.core.servers.up)
    harness.core.servers.leader = old
    for at_leader in (True, False):
        subscription = harness.core.new_subscription(KvGet("k"))
        subscription.at_leader = at_leader
        harness.core.follow(subscription, harness.now)
    assert harness.fetch()[0][0] == old
    harness.core.servers.leader = new
    harness.core.tick(harness.now)
    assert [(server, type(request.body)) for server, request in harness.fetch()] == [
        (old, Unsubscribe),
        (new, Subscribe),
    ]
