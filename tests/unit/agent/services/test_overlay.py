"""Cached results are corrected with the agent's own state, and only as far as the token may see."""

from functools import partial

import msgspec
import pytest

from coordd.access.authorizer import ALLOW_ALL, Authorizer, authorizer_of
from coordd.messages.command import Register, ServiceDefinition, SetDrain
from coordd.messages.query import Checks, Health, ListChecks, Query, QueryResult, ServiceHealth, TokenRules
from coordd_agent.catalog.anti_entropy import STALL_S
from coordd_agent.catalog.overlay import LINGER_S, LocalOverlay
from coordd_agent.services.registrations import remove_service, set_maintenance
from tests.unit.agent.services.discovery_harness import SHOP, TTL, DiscoveryHarness, dead, put
from tests.unit.agent.support.registry import NODE

NO_PERMISSIONS = authorizer_of(TokenRules("", True, False, ()))
QUERIES = [
    ServiceHealth("SHOP"),
    ServiceHealth("other"),
    ServiceHealth("", address="10.1.0.1"),
    ListChecks(),
    ListChecks(node="H1"),
    ListChecks(node="h2"),
    ListChecks(service="shop"),
    ListChecks(status="critical"),
    ListChecks(status="passing"),
]


def overlay_of(host: DiscoveryHarness) -> LocalOverlay:
    overlay = LocalOverlay(host.registry, host.anti_entropy, host.cluster.agent_client, lambda: None)
    host.anti_entropy.on_stall_change = overlay.stall_changed
    return overlay


def rows(result: QueryResult) -> object:
    """Return a result without its indexes."""
    if isinstance(result, Checks):
        return [(info.node, info.check, info.service_name) for info in result.checks]
    assert isinstance(result, Health)
    return [(entry.node.node, entry.service.service, [info.check for info in entry.checks]) for entry in result.entries]


@pytest.mark.parametrize("change", ["fail", "maintenance", "host-maintenance", "deregister", "move", "rename", "add"])
@pytest.mark.parametrize("drained", [None, "", "shop"])
def test_overlay_equals_the_catalog_after_the_outage(host: DiscoveryHarness, change: str, drained: str | None) -> None:
    overlay, state = overlay_of(host), host.cluster.state
    state.done(Register("h2", "10.0.0.2", services=(SHOP,)))
    put(host, msgspec.structs.replace(TTL, ttl_ms=600_000))
    if drained is not None:
        state.done(SetDrain(NODE.name, drained, "new disk"))
        if change in ("move", "rename"):  # the instance enters a view that does not show the drain
            host.anti_entropy.request_full_sync()
            host.wait(1)
    cached = {query: state.value(query) for query in QUERIES}
    host.run(host.cluster.disconnect())
    {
        "fail": lambda: host.report("ttl", "critical"),
        "maintenance": lambda: host.change(partial(set_maintenance, service_id="shop", reason="repair")),
        "host-maintenance": lambda: host.change(partial(set_maintenance, service_id="", reason="repair")),
        "deregister": lambda: host.change(partial(remove_service, service_id="shop")),
        "move": lambda: put(host, dead("new"), service=msgspec.structs.replace(SHOP, address="10.1.0.1")),
        "rename": lambda: put(host, dead("new"), service=msgspec.structs.replace(SHOP, name="other")),
        "add": lambda: put(host, dead("new"), service=ServiceDefinition("shop2", "shop")),
    }[change]()
    host.wait(1)
    shown = {query: rows(overlay.apply(query, value, ALLOW_ALL)) for query, value in cached.items()}
    host.run(host.cluster.reconnect())
    host.wait(16)
    assert shown == {query: rows(state.value(query)) for query in QUERIES}
    assert shown != {query: rows(value) for query, value in cached.items()}


@pytest.mark.parametrize("authorizer", [None, NO_PERMISSIONS])
@pytest.mark.parametrize(("query", "empty"), [(ServiceHealth("shop"), Health(())), (ListChecks(), Checks(()))])
def test_overlay_adds_nothing_that_the_token_may_not_read(
    host: DiscoveryHarness, authorizer: Authorizer | None, query: Query, empty: QueryResult
) -> None:
    host.run(host.cluster.disconnect())
    put(host, TTL)
    overlay = overlay_of(host)
    assert overlay.apply(query, empty, ALLOW_ALL) != empty
    assert overlay.apply(query, empty, authorizer) == empty
    assert overlay.answer_locally(query, authorizer) is None


def test_overlay_adds_nothing_to_the_selection_of_a_prepared_query(host: DiscoveryHarness) -> None:
    host.run(host.cluster.disconnect())
    put(host, TTL)
    assert overlay_of(host).apply(ServiceHealth("shop", prepared="q"), Health(()), ALLOW_ALL) == Health(())


def test_overlay_does_not_add_a_service_that_the_catalog_refuses(host: DiscoveryHarness) -> None:
    host.deny({"shop"})
    put(host, TTL)
    host.run(host.cluster.disconnect())
    assert overlay_of(host).apply(ServiceHealth("shop"), Health(()), ALLOW_ALL) == Health(())


def test_overlay_leaves_a_node_of_another_agent_alone(host: DiscoveryHarness) -> None:
    put(host, TTL)
    (entry,) = host.cluster.state.get(Health, ServiceHealth("shop")).entries
    foreign = msgspec.structs.replace(entry.node, node_id=f"not-{NODE.node_id}")
    cached = Health((msgspec.structs.replace(entry, node=foreign),))
    host.run(host.cluster.disconnect())
    host.change(partial(remove_service, service_id="shop"))
    assert overlay_of(host).apply(ServiceHealth("shop"), cached, ALLOW_ALL) == cached


def test_overlay_outlasts_the_outage_until_subscriptions_have_resumed(host: DiscoveryHarness) -> None:
    overlay, query = overlay_of(host), ServiceHealth("shop")
    put(host, TTL)
    cached = host.cluster.state.value(query)
    host.run(host.cluster.disconnect())
    host.change(partial(remove_service, service_id="shop"))
    host.wait(2 * STALL_S)
    host.run(host.cluster.reconnect())
    host.wait(5)
    assert not host.anti_entropy.is_stalled
    assert overlay.apply(query, cached, ALLOW_ALL) == Health(())
    host.wait(LINGER_S)
    assert overlay.apply(query, cached, ALLOW_ALL) is cached
