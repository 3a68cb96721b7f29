"""The library raises DeniedError, and returns no empty result, if the token may read nothing that a call names."""

import asyncio
from collections.abc import Awaitable, Callable, Sized
from typing import Any

import pytest

from coordd.client import AsyncClient, AsyncKvCache, AsyncServiceCache, AsyncWorkQueue, run_once_async
from coordd.errors import DeniedError, NoJobError, NoLeaderError
from coordd.messages.client import Read, Request
from coordd.messages.command import KvPut
from coordd.messages.key_versions import EnableVersions
from coordd.messages.query import ResolveToken
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.proxy import query_of

Reader = Callable[[AsyncClient], Awaitable[Sized]]
OTHER_TEAM = {"key_prefix": {"pay/": "write"}, "service": {"pay": "read"}, "node_prefix": {"": "read"}}
EMPTY_PART = {"key_prefix": {"shop/public/": "read"}, "service": {"shop": "read"}, "node": {"h2": "read"}}
FILLED_PART = {"key": {"shop/limit": "read"}, "service": {"shop": "read"}, "node": {"h1": "read"}}
LOCK = {"lock": {"job": "write"}, "session_prefix": {"": "write"}}


async def kv_cache(client: AsyncClient) -> Sized:
    async with AsyncKvCache(client, "shop/") as cache:
        return cache.values


async def service_cache(client: AsyncClient) -> Sized:
    async with AsyncServiceCache(client, "shop") as cache:
        return cache.instances


READERS: dict[str, Reader] = {
    "kv_list": lambda client: client.kv_list("shop/"),
    "kv_keys": lambda client: client.kv_keys("shop/", "/"),
    "kv_history": lambda client: client.kv_history("shop/", recurse=True),
    "instances": lambda client: client.instances("shop"),
    "KvCache": kv_cache,
    "ServiceCache": service_cache,
}
each_reader = pytest.mark.parametrize("read", READERS.values(), ids=READERS)


@pytest.fixture
async def client(cluster: UnitCluster) -> AsyncClient:
    """A client with the token `app`, which belongs to another team."""
    for command in EnableVersions("shop/"), KvPut("shop/limit", b"1"), KvPut("shop/secret", b"2"):
        cluster.state.done(command)
    cluster.register("shop")
    await cluster.enable_acls()
    await cluster.put_token("app", OTHER_TEAM)
    cluster.agent_client.token = "app"
    return cluster.agent_client


@each_reader
async def test_reader_raises_only_while_the_token_may_read_nothing(
    cluster: UnitCluster, client: AsyncClient, read: Reader
) -> None:
    for rules, count in (EMPTY_PART, 0), (FILLED_PART, 1):
        await cluster.put_token("app", OTHER_TEAM)
        with pytest.raises(DeniedError, match=r"may not read .*'shop/?'"):
            await read(client)
        await cluster.put_token("app", rules)
        assert len(await read(client)) == count


async def test_list_is_not_empty_if_the_rules_cannot_be_read(cluster: UnitCluster, client: AsyncClient) -> None:
    cluster.proxy.on_request = lambda request: NoLeaderError("no") if query_of(request) == ResolveToken() else None
    with pytest.raises(NoLeaderError):
        await client.kv_list("shop/")


def lose_quorum(cluster: UnitCluster) -> None:
    def on_request(request: Request) -> NoLeaderError | None:
        needs_leader = isinstance(request.body, Read) and request.body.consistency != "stale"
        return NoLeaderError("no quorum") if needs_leader else None

    cluster.proxy.on_request = on_request


@pytest.mark.parametrize("read", [kv_cache, service_cache, lambda client: client.kv_list("shop/", consistency="stale")])
async def test_reader_needs_no_quorum_to_tell_empty_from_hidden(
    cluster: UnitCluster, client: AsyncClient, read: Reader
) -> None:
    lose_quorum(cluster)
    with pytest.raises(DeniedError):
        await read(client)
    await cluster.put_token("app", EMPTY_PART)
    assert not await read(client)


async def test_worker_is_denied_instead_of_finding_no_job(cluster: UnitCluster, client: AsyncClient) -> None:
    queue = AsyncWorkQueue(client, "mails")
    for wait in 0, None:
        with pytest.raises(DeniedError, match="mails/"):
            await queue.take(wait)
    await cluster.put_token("app", {"key_prefix": {"mails/": "write", "mails/private/": "deny"}})
    with pytest.raises(NoJobError):
        await queue.take(0)


@pytest.mark.parametrize(
    "record", [{"key_prefix": {"job/.done": "read"}}, {"key": {"job/.done": "write"}}], ids=["read", "one key"]
)
async def test_job_does_not_start_if_its_run_cannot_be_recorded(
    cluster: UnitCluster, client: AsyncClient, record: dict[str, Any]
) -> None:
    await cluster.put_token("app", LOCK | record)
    with pytest.raises(DeniedError, match=r'key_prefix "job/\.done"'):
        await run_once_async(client, "job", "1", lambda _: pytest.fail("started"))
    await cluster.put_token("app", LOCK | {"key_prefix": {"job/.done": "write"}})
    assert await run_once_async(client, "job", "1", lambda _: asyncio.sleep(0), wait=0)
