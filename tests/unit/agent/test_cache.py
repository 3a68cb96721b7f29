"""DNS's views are updated, survive outages, and are evicted in the right order."""

import asyncio
import contextlib

import pytest

from coordd.errors import BusyError
from coordd.messages.client import Request, Subscribe
from coordd.messages.command import AclDeleteToken, Deregister
from coordd.messages.query import Coordinates, Health, ListCoordinates, Query, ServiceHealth
from coordd.quotas import OverShareError
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.settings import CacheSettings
from coordd_agent.views import dns_pins, table
from coordd_agent.views.dns_pins import DnsPins
from coordd_agent.views.table import Subscriptions
from tests.correctness.sim.agents.cluster import accessor_of
from tests.support.waiting import eventually
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.tasks import running

WEB, DB = ServiceHealth("web"), ServiceHealth("db")


async def caching(
    cluster: UnitCluster, *known: ServiceHealth, trusted: bool = True, **settings: int
) -> tuple[DnsPins, list[Query]]:
    """Register these services. Return a cache with their views, and the queries that it reports as changed."""
    changed = list[Query]()
    for query in known:
        cluster.register(query.service)
    subscriptions = Subscriptions(cluster.agent_client, cluster.spawn)
    cache = DnsPins(subscriptions, CacheSettings(**settings), on_change=changed.append, trusted=lambda: trusted)
    await cache.wait_for(known)
    return cache, changed


def subscribed(cluster: UnitCluster) -> list[Query]:
    return [query for query, _ in cluster.proxy.subscriptions]


async def use_token(cluster: UnitCluster) -> None:
    await cluster.enable_acls()
    await cluster.put_token("dns", {"service_prefix": {"": "read"}, "node_prefix": {"": "read"}})
    cluster.agent_client.token = "dns"


async def test_view_is_loaded_and_updated(cluster: UnitCluster) -> None:
    cache, changed = await caching(cluster)
    assert cache.peek(WEB) is None
    first = cluster.register("web")
    await cache.wait_for([WEB])
    assert cache.peek(WEB) == first
    second = cluster.register("web", "10.0.0.2")
    await eventually(lambda: cache.peek(WEB) == second)
    assert changed == [WEB, WEB]
    await cluster.disconnect()
    await cluster.reconnect()
    await asyncio.sleep(1)
    assert (subscribed(cluster), changed) == ([WEB], [WEB, WEB]), "an equal view changes nothing"


async def test_views_stay_during_an_outage_and_are_updated_after_it(cluster: UnitCluster) -> None:
    cache, _ = await caching(cluster, WEB, idle_s=1)
    before = cluster.state.value(WEB)
    await cluster.disconnect()
    await asyncio.sleep(5)
    cache.sweep(())
    assert cache.peek(WEB) == before
    assert cache.ages()[WEB] >= 1
    after = cluster.register("web", "10.0.0.3")
    await cluster.reconnect()
    await eventually(lambda: cache.peek(WEB) == after)
    assert cache.ages()[WEB] < 1


async def test_absent_names_do_not_evict_existing_ones(cluster: UnitCluster) -> None:
    cache, _ = await caching(cluster, WEB, max_absent=10, max_entries=5)
    for number in range(200):
        query = ServiceHealth(f"x{number}")
        await cache.wait_for([query])
    assert cache.peek(WEB) is not None
    assert len(cache) <= 11
    await eventually(lambda: len(subscribed(cluster)) <= 11)


async def test_least_recently_used_view_is_evicted(cluster: UnitCluster) -> None:
    queries = [ServiceHealth(f"s{number}") for number in range(4)]
    cache, changed = await caching(cluster, *queries[:3], max_entries=3)
    cache.peek(queries[0])
    cluster.register("s3")
    await cache.wait_for([queries[3]])
    assert [cache.peek(query) is not None for query in queries] == [True, False, True, True]
    assert changed[-1] == queries[1]
    await eventually(lambda: queries[1] not in subscribed(cluster))


@pytest.mark.slow
async def test_bytes_are_bounded(cluster: UnitCluster) -> None:
    cache, _ = await caching(cluster, max_bytes=64 * 1024)
    for number in range(1_000):
        query = ServiceHealth(f"s{number}")
        cluster.register(query.service)
        await cache.wait_for([query])
    assert 0 < cache.bytes <= 64 * 1024
    assert 10 < len(cache) < 1_000


async def test_unused_views_expire_unless_the_packet_cache_answered_from_them(cluster: UnitCluster) -> None:
    cache, changed = await caching(cluster, WEB, DB, idle_s=1)
    await asyncio.sleep(1.1)
    cache.sweep({WEB})
    assert cache.peek(DB) is None
    assert cache.peek(WEB) is not None
    assert changed[-1] == DB
    await eventually(lambda: subscribed(cluster) == [WEB])


async def test_denied_subscription_keeps_the_view_and_does_not_block_waiters(cluster: UnitCluster) -> None:
    await use_token(cluster)
    cache, _ = await caching(cluster, WEB)
    await cluster.apply(AclDeleteToken(accessor_of("dns")))
    async with asyncio.timeout(30):
        await cache.wait_for([DB])
    assert cache.denied
    assert cache.peek(DB) is None
    assert cache.peek(WEB) is not None


async def test_denied_view_expires_after_a_day(cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dns_pins, "HELD_S", 0.0)
    await use_token(cluster)
    cache, changed = await caching(cluster, WEB)
    await cluster.apply(AclDeleteToken(accessor_of("dns")))
    await eventually(lambda: cache.peek(WEB) is None)
    assert changed[-1] == WEB, "otherwise DNS would keep serving its cached response"
    assert len(cache) == cache.bytes == 0


@pytest.mark.parametrize("trusted", [False, True])
async def test_view_that_is_hidden_by_a_missing_token_stays(cluster: UnitCluster, trusted: bool) -> None:
    cache, _ = await caching(cluster, WEB, trusted=trusted)
    await cluster.enable_acls()
    await asyncio.sleep(1)
    assert cache.denied != trusted
    assert cache.peek(WEB) == (Health(()) if trusted else cluster.state.value(WEB))


async def test_partly_hidden_view_keeps_updating(cluster: UnitCluster) -> None:
    await use_token(cluster)
    cache, _ = await caching(cluster, WEB, trusted=False)
    cluster.register("web", node="h2")
    await cluster.put_token("dns", {"service_prefix": {"": "read"}, "node": {"h1": "read"}})
    visible, _ = cluster.register("web", "10.0.0.2").entries
    await eventually(lambda: cache.peek(WEB) == Health((visible,)))


async def test_new_token_resubscribes_and_keeps_the_views(cluster: UnitCluster) -> None:
    cache, _ = await caching(cluster, WEB)
    requests: list[Request] = []
    cluster.proxy.on_request = requests.append
    cache.renew()
    assert cache.peek(WEB) is not None
    await eventually(lambda: any(isinstance(request.body, Subscribe) for request in requests))


async def test_view_ages_if_the_new_token_is_denied_and_the_old_one_has_other_readers(cluster: UnitCluster) -> None:
    await use_token(cluster)
    cache, _ = await caching(cluster, WEB)
    await cache._subscriptions.latest(WEB, "dns")
    cache.token = "mistyped"
    cache.renew()
    await eventually(lambda: cache.denied)
    await asyncio.sleep(5)
    assert cache.ages()[WEB] > 0


async def test_stopping_agent_keeps_its_last_views(cluster: UnitCluster) -> None:
    cache, _ = await caching(cluster, WEB)
    cache._subscriptions.hold()
    before = cluster.state.value(WEB)
    await cluster.apply(Deregister("h1"))
    assert cache.peek(WEB) == before


async def test_coordinates_are_refreshed_periodically(cluster: UnitCluster) -> None:
    cache, _ = await caching(cluster)
    await cache.wait_for([ListCoordinates()])
    assert cache.peek(ListCoordinates()) == Coordinates(())
    await eventually(lambda: not subscribed(cluster))


# --- subscription quotas ---


async def test_subscription_quota_is_shared_fairly(cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table, "MAX_FOR_CALLERS", 4)
    async with running() as group, contextlib.AsyncExitStack() as stack:
        authorizers = Authorizers(cluster.agent_client)
        authorizers.accept("greedy")
        authorizers.accept("modest")
        subscriptions = Subscriptions(cluster.agent_client, group.create_task, authorizers)

        async def follow(name: str, token: str) -> None:
            query = ServiceHealth(name)
            views = subscriptions.subscribe(query, token=token)
            await anext(await stack.enter_async_context(contextlib.aclosing(views)))

        for name in ("a", "b", "c", "a"):
            await follow(name, "greedy")
        with pytest.raises(OverShareError):
            await follow("d", "greedy")
        await follow("a", "modest")
        with pytest.raises(BusyError):
            await follow("b", "modest")
        subscriptions.pin(ServiceHealth("d"), "greedy", lambda shared: None)
        await eventually(lambda: ServiceHealth("d") in subscribed(cluster))
        assert len(subscriptions.quota) == 4
        await stack.aclose()
        assert len(subscriptions.quota) == 0


async def test_programs_share_the_views_of_dns_during_an_outage(cluster: UnitCluster) -> None:
    instances = cluster.register("web")
    async with running() as group:
        subscriptions = Subscriptions(cluster.agent_client, group.create_task)
        cache = DnsPins(subscriptions, CacheSettings())
        await cache.wait_for([WEB])
        await cluster.disconnect()
        view, hit, _ = await subscriptions.latest(WEB, cluster.token)
        assert view.value == instances
        assert hit
        assert len(subscriptions) == 1
