"""Cases for subscriptions, and for the iterators that follow keys and elections."""

import asyncio
from contextlib import aclosing
from typing import Any

from coordd.client import KvGet, Leader, ServiceHealth, View, settings
from coordd.errors import ConfigError, CoorddError, DeniedError
from coordd.messages.command import AclDeleteToken, Register, ServiceDefinition
from coordd.messages.query import Query
from tests.e2e.clients.differences import Situation
from tests.e2e.clients.trial import LONG_TTL_S, Trial

_OUTAGE = "subscriptions may be outdated|watching for changes failed"
_CONFIRMATION_DELAY_S = 3.0
"""A confirmation that was sent before an outage may arrive this much later."""


class _Feed:
    """A subscription of any client, with all that it has delivered."""

    def __init__(self, t: Trial, query: Query, token: str | None = None) -> None:
        self.views: list[Any] = []
        self.errors: list[CoorddError] = []
        self.subscribed: Any = None
        """The subscription of a client for threads."""
        self._t = t
        if t.variant.is_async:
            self.freshness = t.library.Freshness()
            t.start(self._iterate(t.client.subscribe(query, token=token, freshness=self.freshness)))
        else:
            self.subscribed = t.client.subscribe(query, self._receive, token=token)
            t.stack.callback(self.subscribed.close)
            self.freshness = self.subscribed.freshness

    def _receive(self, view: View | CoorddError) -> None:
        (self.errors if isinstance(view, CoorddError) else self.views).append(view)

    async def _iterate(self, views: Any) -> None:
        try:
            async with aclosing(views):
                async for view in views:
                    self._receive(view)
        except CoorddError as error:
            self._receive(error)

    async def until_shows(self, field: str, expected: list[Any]) -> None:
        """Wait until the latest view has these values of keys, or these ports of instances."""

        def shows() -> bool:
            assert not self.errors
            if not self.views:
                return False
            value = self.views[-1].value
            return [getattr(row, field) for row in (value.pairs if field == "value" else value.entries)] == expected

        await self._t.until(shows, f"a view with {expected}")

    async def until_current(self) -> None:
        await self._t.until(lambda: self.freshness.is_current() and not self.freshness.age(), "a current view")
        assert self.freshness.current_at <= self.freshness.exceeds_at(0.0)
        if self.subscribed is not None:
            await self._t.until(lambda: self.subscribed.error is None, "`error` to be cleared")
            assert not self.subscribed.ended

    async def go_through_fault(self) -> None:
        """Check that the view is current before the fault, and that it reports an outage with its true age."""
        t = self._t
        await self.until_current()
        await t.fault_begins()
        if t.fault.is_outage:
            await t.until(self.freshness.age, "the view to age")
            await (t.until_logged(_OUTAGE) if self.subscribed is None else t.until_reported(self.subscribed, _OUTAGE))
            now = settings.clock()
            assert self.freshness.age(now) >= now - t.round.began_at - _CONFIRMATION_DELAY_S
            assert self.freshness.exceeds_at(0.0) < now
        await t.fault_ends()


async def key_subscription_follows_or_reports_its_age(t: Trial) -> None:
    await t.admin.kv_put(t.name, "1")
    feed = _Feed(t, KvGet(t.name))
    await feed.until_shows("value", [b"1"])
    await feed.go_through_fault()
    await t.admin.kv_put(t.name, "2")
    await feed.until_shows("value", [b"2"])
    await t.admin.kv_delete(t.name)
    await feed.until_shows("value", [])
    await feed.until_current()
    indexes = [view.index for view in feed.views]
    assert indexes == sorted(indexes)
    if feed.subscribed is not None:
        feed.subscribed.close()
        assert feed.subscribed.ended


async def service_subscription_follows_or_reports_its_age(t: Trial) -> None:
    feed = _Feed(t, ServiceHealth(t.name))
    await feed.until_shows("port", [])
    await feed.go_through_fault()
    await t.admin.write(Register(t.name, "192.0.2.1", services=(ServiceDefinition("a", t.name, port=80),)))
    await feed.until_shows("port", [80])
    await feed.until_current()


async def subscription_ends_when_its_token_is_deleted(t: Trial) -> None:
    token = await asyncio.to_thread(t.round.deployment.create_token)
    feed = _Feed(t, KvGet(t.name), token)
    await feed.until_shows("value", [])
    await t.fault_ends()
    await t.admin.write(AclDeleteToken(token))
    await t.admin.kv_put(t.name, "hidden")
    (error,) = await t.until(lambda: feed.errors, "the final error")
    assert isinstance(error, DeniedError)
    assert not any(view.value.pairs for view in feed.views)
    await t.until(feed.freshness.age, "the view to age")
    if feed.subscribed is not None:
        await t.until_reported(feed.subscribed, "subscription has ended")
        assert feed.subscribed.ended


async def close_ends_subscriptions_as_listed(t: Trial) -> None:
    feed = _Feed(t, KvGet(t.name))
    await feed.until_shows("value", [])
    await t.fault_ends()
    t.client.close()
    await t.until(lambda: feed.errors if t.variant.is_async else feed.subscribed.ended, "the subscription to end")
    assert {type(error).__name__ for error in feed.errors} == t.listed_errors(Situation.CLOSED)
    await t.until(feed.freshness.age, "the view to age")


async def caches_follow_or_report_their_age(t: Trial) -> None:
    await t.admin.kv_put(f"{t.name}/limit", "1")
    async with t.library.KvCache(t.client, f"{t.name}/") as keys, t.library.ServiceCache(t.client, t.name) as service:
        await t.until(lambda: keys.values, "the key")  # the first result may come from a follower that lags
        await t.fault_begins()
        if t.fault.is_outage:
            await t.until(lambda: keys.freshness.age() and service.freshness.age(), "the caches to age")
            await t.until_logged(_OUTAGE)
        assert (keys.values, service.instances) == ({"limit": "1"}, ())
        await t.fault_ends()
        await t.admin.kv_put(f"{t.name}/limit", "2")
        await t.admin.write(Register(t.name, "192.0.2.1", services=(ServiceDefinition("a", t.name, port=80),)))
        await t.until(lambda: keys.values == {"limit": "2"} and service.instances, "the changes")
        await t.until(lambda: not (keys.freshness.age() or service.freshness.age()), "current caches")
        await t.until(lambda: keys.error is service.error is None, "`error` to be cleared")


async def cache_keeps_its_last_valid_value(t: Trial) -> None:
    await t.admin.kv_put(f"{t.name}/limit", "1")
    parse = t.library.nested(lambda keys: int(keys.get("limit", 0)))
    async with t.library.KvCache(t.client, f"{t.name}/", parse=parse) as settings:
        await t.until(lambda: settings.value, "the key")  # the first result may come from a follower that lags
        await t.admin.kv_put(f"{t.name}/limit", "two")
        await t.until(lambda: isinstance(settings.error, ConfigError), "the invalid value to be reported")
        await t.fault_begins()
        if t.fault.is_outage:
            await t.until(lambda: not isinstance(settings.error, ConfigError | None), "the outage to be reported")
        assert (settings.value, settings.values, settings.freshness.is_current()) == (1, {"limit": "1"}, False)
        await t.fault_ends()
        await t.admin.kv_put(f"{t.name}/limit", "2")
        await t.until(lambda: (settings.value, settings.error, settings.freshness.age()) == (2, None, 0), "the change")


async def service_cache_selects_by_tag(t: Trial) -> None:
    async with t.library.ServiceCache(t.client, t.name, tag="V2") as service:
        await t.fault_begins()
        await t.fault_ends()
        services = tuple(ServiceDefinition(tag, t.name, tags=(tag,), port=80) for tag in ("v1", "v2"))
        await t.admin.write(Register(t.name, "192.0.2.1", services=services))
        await t.until(lambda: service.instances, "the instance")
        assert [entry.service.service.id for entry in service.instances] == ["v2"]


async def changes_arrive_once_and_in_order(t: Trial) -> None:
    since = (await t.admin.kv_put(t.name, "0")).index
    received: list[bytes] = []

    async def follow() -> None:
        async for change in t.client.changes(t.name, since=since):
            received.extend(event.pair.value for event in change.events)
            if received[-1] == b"4":
                return

    following = t.start(follow())
    await t.admin.kv_put(t.name, "1")
    await t.until(lambda: received or following.done(), "the first change")
    await t.fault_begins()
    if not t.fault.stops_quorum:
        await t.admin.kv_put(t.name, "2")
    await t.fault_ends()
    for value in "234" if t.fault.stops_quorum else "34":
        await t.admin.kv_put(t.name, value)
    await following
    assert received == [b"1", b"2", b"3", b"4"]


async def observer_follows_the_leader(t: Trial) -> None:
    leaders = t.client.observe(t.name)
    assert await anext(leaders) is None
    following = t.start(anext(leaders))
    await t.fault_ends()
    async with t.admin.election(t.name, ttl=LONG_TTL_S) as election:
        assert await following == Leader(b"", election.session)
        await election.proclaim("host 1")
        assert await anext(leaders) == await t.client.leader(t.name) == Leader(b"host 1", election.session)


async def observer_logs_an_outage(t: Trial) -> None:
    await t.fault_begins()
    first = t.start(anext(t.client.observe(t.name)))
    if t.fault.is_outage:
        await t.until_logged(_OUTAGE)
    await t.fault_ends()
    assert await first is None
