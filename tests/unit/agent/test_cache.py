"""Views: kept up to date, kept when the servers are away, and given up in the right order."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest

from coordd.errors import BusyError, NoLeaderError
from coordd.messages.command import ServiceDefinition
from coordd.messages.query import Coordinates, Health, ListCoordinates, Query, ServiceHealth
from coordd.quotas import OverShareError
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.cluster import cache as cache_module
from coordd_agent.cluster import subscriptions as module
from coordd_agent.cluster.cache import Cache
from coordd_agent.cluster.subscriptions import Subscriptions
from coordd_agent.settings import CacheSettings
from tests.unit.agent.dns.catalog import HandmadeCatalog, node
from tests.unit.agent.fakes import FakeCluster, eventually, running

WEB, DB = ServiceHealth("web"), ServiceHealth("db")


def health(name: str, address: str = "10.0.0.1") -> Health:
    catalog = HandmadeCatalog()
    catalog.add(node("h1", address), ServiceDefinition(name, name), "passing")
    value = catalog.peek(ServiceHealth(name))
    assert isinstance(value, Health)
    return value


class Clock:
    """The clock of the cache and of its views' ages, which the test advances."""

    def __init__(self) -> None:
        self.now = 1000.0


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    held = Clock()
    monkeypatch.setattr("coordd.client.settings.clock", lambda: held.now)
    return held


@contextlib.asynccontextmanager
async def caching(
    *known: ServiceHealth, trusted: bool = True, **settings: int
) -> AsyncIterator[tuple[FakeCluster, Cache, list[Query]]]:
    """A cache with the views of these services, its cluster, and what it says to have changed."""
    cluster, changed = FakeCluster(), list[Query]()
    cluster.values |= {query: health(query.service) for query in known}
    async with running() as group:
        limits = CacheSettings(**settings)
        cache = Cache(
            Subscriptions(cluster, group.create_task), limits, on_change=changed.append, trusted=lambda: trusted
        )
        await cache.wait_for(known)
        yield cluster, cache, changed


async def test_a_view_comes_and_follows() -> None:
    async with caching() as (cluster, cache, changed):
        assert cache.peek(WEB) is None
        cluster.values[WEB] = health("web")
        await cache.wait_for([WEB])
        assert cache.peek(WEB) == health("web")
        cluster.push(WEB, health("web", "10.0.0.2"))
        await eventually(lambda: cache.peek(WEB) == health("web", "10.0.0.2"))
        assert changed == [WEB, WEB]
        cluster.push(WEB, health("web", "10.0.0.2"))
        await eventually(lambda: cluster.watchers[WEB][0].empty())
        assert changed == [WEB, WEB], "an equal view changes nothing"


async def test_views_stay_while_the_servers_are_away_and_follow_again(clock: Clock) -> None:
    async with caching(WEB, idle_s=1) as (cluster, cache, _):
        cluster.down()
        cluster.reset(NoLeaderError("gone"))
        await eventually(lambda: not cluster.watched())
        clock.now += 1.1
        cache.sweep(())
        assert cache.peek(WEB) == health("web")
        assert cache.ages()[WEB] >= 1
        cluster.up()
        cluster.values[WEB] = health("web", "10.0.0.3")
        await eventually(lambda: cache.peek(WEB) == health("web", "10.0.0.3"))
        assert cache.ages()[WEB] < 1


async def test_names_that_do_not_exist_cannot_push_out_those_that_do() -> None:
    async with caching(WEB, max_absent=10, max_entries=5) as (cluster, cache, _):
        for number in range(200):
            query = ServiceHealth(f"x{number}")
            cluster.values[query] = Health(())
            await cache.wait_for([query])
        assert cache.peek(WEB) is not None
        assert len(cache) <= 11
        await eventually(lambda: len(cluster.watched()) <= 11)


async def test_the_least_recently_used_goes_first() -> None:
    queries = [ServiceHealth(f"s{number}") for number in range(4)]
    async with caching(*queries[:3], max_entries=3) as (cluster, cache, changed):
        cache.peek(queries[0])
        cluster.values[queries[3]] = health("s3")
        await cache.wait_for([queries[3]])
        assert [cache.peek(query) is not None for query in queries] == [True, False, True, True]
        assert changed[-1] == queries[1]
        await eventually(lambda: queries[1] not in cluster.watched())


async def test_bytes_are_bounded() -> None:
    async with caching(max_bytes=64 * 1024) as (cluster, cache, _):
        for number in range(1_000):
            query = ServiceHealth(f"s{number}")
            cluster.values[query] = health(query.service)
            await cache.wait_for([query])
        assert 0 < cache.bytes <= 64 * 1024
        assert 10 < len(cache) < 1_000


async def test_unused_views_expire_unless_the_packet_cache_answered_from_them(clock: Clock) -> None:
    async with caching(WEB, DB, idle_s=1) as (cluster, cache, changed):
        clock.now += 1.1
        cache.sweep({WEB})
        assert cache.peek(DB) is None
        assert cache.peek(WEB) is not None
        assert changed[-1] == DB
        await eventually(lambda: cluster.watched() == {WEB})


async def test_denied_subscription_keeps_the_view_and_does_not_block_waiters() -> None:
    async with caching(WEB) as (cluster, cache, _):
        cluster.deny()
        async with asyncio.timeout(30):
            await cache.wait_for([DB])
        assert cache.denied
        assert cache.peek(DB) is None
        assert cache.peek(WEB) is not None


async def test_a_denied_subscription_keeps_the_view_for_a_day(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache_module, "HELD_S", 0.0)
    async with caching(WEB) as (cluster, cache, changed):
        cluster.deny()
        await eventually(lambda: cache.peek(WEB) is None)
        assert changed[-1] == WEB, "or DNS would go on with the answer that it has packed"
        assert len(cache) == cache.bytes == 0


@pytest.mark.parametrize("trusted", [False, True])
async def test_what_is_hidden_for_want_of_a_token_stays(trusted: bool) -> None:
    async with caching(WEB, trusted=trusted) as (cluster, cache, _):
        cluster.filtered = True
        cluster.push(WEB, Health(()))
        await eventually(lambda: cache.denied != trusted and cluster.watchers[WEB][0].empty())
        assert cache.peek(WEB) == (Health(()) if trusted else health("web"))


async def test_partly_hidden_view_keeps_updating() -> None:
    async with caching(WEB, trusted=False) as (cluster, cache, _):
        cluster.filtered = True
        cluster.push(WEB, health("web", "10.0.0.2"))
        await eventually(lambda: cache.peek(WEB) == health("web", "10.0.0.2"))


async def test_new_token_resubscribes_and_keeps_the_views() -> None:
    async with caching(WEB) as (cluster, cache, _):
        before = cluster.watchers[WEB][0]
        cache.renew()
        assert cache.peek(WEB) is not None
        await eventually(lambda: cluster.watchers[WEB] != [] and cluster.watchers[WEB][0] is not before)


async def test_an_agent_that_ends_keeps_its_last_views() -> None:
    async with caching(WEB) as (cluster, cache, _):
        cache._subscriptions.hold()
        cluster.push(WEB, Health(()))
        await eventually(lambda: cluster.watchers[WEB][0].empty())
        assert cache.peek(WEB) == health("web")


async def test_coordinates_are_refreshed_periodically() -> None:
    async with caching() as (cluster, cache, _):
        cluster.values[ListCoordinates()] = Coordinates(())
        await cache.wait_for([ListCoordinates()])
        assert cache.peek(ListCoordinates()) == Coordinates(())
        await eventually(lambda: not cluster.watchers.get(ListCoordinates()))


# --- who may have how many subscriptions ---


async def test_callers_leave_quota_for_the_agent_and_no_token_takes_all(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_FOR_CALLERS", 4)
    cluster = FakeCluster()
    async with running() as group, contextlib.AsyncExitStack() as stack:
        authorizers = Authorizers(cluster)
        authorizers.accept("greedy")
        authorizers.accept("modest")
        subscriptions = Subscriptions(cluster, group.create_task, authorizers)

        async def follow(name: str, token: str) -> None:
            query = ServiceHealth(name)
            cluster.values[query] = Health(())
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
        await eventually(lambda: ServiceHealth("d") in cluster.watched())
        assert len(subscriptions.quota) == 4
        await stack.aclose()
        assert len(subscriptions.quota) == 0


async def test_programs_get_what_dns_was_asked_for_while_no_server_answers() -> None:
    cluster = FakeCluster()
    cluster.values[WEB] = health("web")
    async with running() as group:
        subscriptions = Subscriptions(cluster, group.create_task)
        cache = Cache(subscriptions, CacheSettings())
        await cache.wait_for([WEB])
        cluster.connected = frozenset()
        cluster.values.clear()
        view, hit, _ = await subscriptions.latest(WEB, cluster.token)
        assert view.value == health("web")
        assert hit
        assert len(cluster.watchers[WEB]) == 1
