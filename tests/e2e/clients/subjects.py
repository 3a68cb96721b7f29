"""Every view and recipe, in the form that `test_conditions.py` needs.

Each function starts to use its subject with the trial's client, after `write_data`.
"""

from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from typing import Any, NamedTuple

from coordd.client import AsyncRateLimit, AsyncWorkQueue, KvGet
from coordd.errors import CoorddError
from coordd.messages.command import Register, ServiceDefinition
from tests.e2e.clients.trial import LONG_TTL_S, Trial

_SHORT_TTL_S = 6.0
"""For subjects that notice a denial only when they renew, and that outlast an expiry."""


class Subject(NamedTuple):
    holder: Any = None
    """The object that works in the background, and has an `error`."""
    step: Callable[[], Awaitable[object]] | None = None
    """The application's next call."""
    content: Callable[[], object] = lambda: None
    """Returns the state that must survive a lost permission."""


async def write_data(t: Trial, number: int) -> None:
    await t.admin.kv_put(f"{t.name}-settings/limit", str(number))
    await t.admin.write(Register(t.name, "192.0.2.1", services=(ServiceDefinition("a", t.name, port=number),)))


async def _enter(t: Trial, manager: Any) -> Any:
    async def leave() -> None:
        with suppress(CoorddError):
            await manager.__aexit__(None, None, None)

    await manager.__aenter__()
    t.stack.push_async_callback(leave)
    return manager


async def _drain(items: Any) -> None:
    async with aclosing(items):
        async for _ in items:
            pass


async def kv_cache(t: Trial) -> Subject:
    cache = await _enter(t, t.library.KvCache(t.client, f"{t.name}-settings/"))
    return Subject(cache, content=lambda: [*map(int, cache.values.values())])


async def service_cache(t: Trial) -> Subject:
    cache = await _enter(t, t.library.ServiceCache(t.client, t.name))
    return Subject(cache, content=lambda: [entry.port for entry in cache.instances])


async def subscribe(t: Trial) -> Subject:
    if t.variant.is_async:
        await anext(views := t.client.subscribe(KvGet(t.name)))
        return Subject(step=lambda: _drain(views))
    received: list[object] = []
    subscribed = t.client.subscribe(KvGet(t.name), received.append)
    await t.until(lambda: received, "the first view")
    return Subject(subscribed)


async def changes(t: Trial) -> Subject:
    since = (await t.admin.kv_put(t.name, "0")).index
    await t.admin.kv_put(t.name, "1")
    return Subject(step=lambda: anext(t.client.changes(t.name, since=since)))


async def observe(t: Trial) -> Subject:
    await anext(t.client.observe(t.name))
    return Subject(step=lambda: anext(t.client.observe(t.name)))


async def lock(t: Trial) -> Subject:
    held = await _enter(t, t.client.lock(t.name, ttl=LONG_TTL_S))
    return Subject(held, lambda: t.client.kv_put(t.name, "1", fence=held.fence))


async def semaphore(t: Trial) -> Subject:
    return Subject(await _enter(t, t.client.lock(t.name, limit=2, ttl=LONG_TTL_S)))


async def election(t: Trial) -> Subject:
    return Subject(await _enter(t, t.client.election(t.name, "host 1", ttl=LONG_TTL_S)))


async def ephemeral_key(t: Trial) -> Subject:
    return Subject(await _enter(t, t.library.EphemeralKey(t.client, t.name, ttl=_SHORT_TTL_S)))


async def service(t: Trial) -> Subject:
    return Subject(await _enter(t, t.library.Service(t.client, t.name, ttl=_SHORT_TTL_S)))


async def barrier(t: Trial) -> Subject:
    single = t.library.Barrier(t.client, t.name, 1)
    await single.arrive()
    return Subject(step=single.arrive)


async def rate_limit(t: Trial) -> Subject:
    await _enter(t, AsyncRateLimit(t.admin, t.name, 1000, ttl=LONG_TTL_S))
    limit = await _enter(t, t.library.RateLimit(t.client, t.name, 1000, ttl=LONG_TTL_S))
    return Subject(limit, content=lambda: limit.members)


async def shards(t: Trial) -> Subject:
    group = await _enter(t, t.library.Shards(t.client, t.name, 1, ttl=LONG_TTL_S))
    await anext(moves := group.changes())
    return Subject(group, lambda: _drain(moves))


async def work_queue(t: Trial) -> Subject:
    await AsyncWorkQueue(t.admin, t.name).put("mail")
    return Subject(step=t.library.WorkQueue(t.client, t.name, ttl=LONG_TTL_S).take)


async def run_once(t: Trial) -> Subject:
    async def work(_: object) -> None:
        pass

    job = work if t.variant.is_async else lambda _: None
    return Subject(step=lambda: t.library.run_once(t.client, t.name, "monday", job, ttl=LONG_TTL_S))


Open = Callable[[Trial], Awaitable[Subject]]
CACHES: tuple[Open, ...] = (kv_cache, service_cache)
LOCKS: tuple[Open, ...] = (lock, semaphore, election, rate_limit, shards)
SUBJECTS = (*CACHES, *LOCKS, subscribe, changes, observe, ephemeral_key, service, barrier, work_queue, run_once)
