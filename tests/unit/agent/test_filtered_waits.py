"""Blocking queries through an agent, with a token that may see only some nodes."""

import asyncio

import pytest
from msgspec.structs import replace

from coordd.messages import command as c
from coordd.messages.client import Consistency, Read, ReadResult
from coordd.messages.query import Health, KvList, ServiceHealth
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.requests.dispatch import Requests
from coordd_agent.views.replicas import Replicas
from coordd_agent.views.table import Subscriptions
from tests.unit.agent.support.cluster import UnitCluster, secret_hash

WEB = ServiceHealth("web")
WAIT_MS = 60_000


def instance(node: str) -> c.Register:
    return c.Register(node, "10.0.0.1", services=(c.ServiceDefinition("web", "web"),))


def policy(node_prefix: str) -> c.AclPutPolicy:
    return c.AclPutPolicy("p", f'{{"service": {{"web": "read"}}, "node_prefix": {{"{node_prefix}": "read"}}}}')


@pytest.fixture
async def requests(cluster: UnitCluster) -> Requests:
    token = c.AclPutToken("id", secret_hash("reader"), ("p",))
    for command in (c.AclBootstrap("root", secret_hash("root")), policy("web-"), token, *map(instance, ("web-1", "x"))):
        cluster.state.done(command)
    client = cluster.agent_client
    authorizers = Authorizers(client)
    return Requests(client, Subscriptions(client, cluster.spawn, authorizers), authorizers, None, cluster.spawn)


async def read(requests: Requests, index: int = 0, consistency: Consistency = "default") -> ReadResult:
    result = await requests.ask(Read(WEB, consistency, index=index, wait_ms=WAIT_MS), "reader", 100)
    assert isinstance(result, ReadResult)
    return result


async def woken(task: asyncio.Task[ReadResult]) -> ReadResult:
    """Return the result of a blocking query that must not run into its `wait`."""
    return await asyncio.wait_for(task, WAIT_MS / 2000)


def nodes(result: ReadResult) -> list[str]:
    assert isinstance(result.value, Health)
    return [entry.node.node for entry in result.value.entries]


async def test_query_wakes_if_the_result_returns_to_the_last_snapshot(cluster: UnitCluster, requests: Requests) -> None:
    blocked = asyncio.create_task(read(requests, (await read(requests)).index))
    await asyncio.sleep(1)
    await cluster.apply(instance("web-2"))
    both = await woken(blocked)
    await asyncio.sleep(11)  # the agent drops the subscription
    await cluster.apply(c.Deregister("web-2"))
    result = await woken(asyncio.create_task(read(requests, both.index)))
    assert (nodes(both), nodes(result), result.index > both.index) == (["web-1", "web-2"], ["web-1"], True)


async def test_query_wakes_if_its_token_gains_all_nodes(cluster: UnitCluster, requests: Requests) -> None:
    first = await read(requests)
    blocked = asyncio.create_task(read(requests, first.index))
    await asyncio.sleep(1)
    await cluster.apply(policy(""))
    result = await woken(blocked)
    assert (nodes(result), result.index > first.index) == (["web-1", "x"], True)


async def test_stale_query_wakes_once_a_lagging_server_has_caught_up(cluster: UnitCluster, requests: Requests) -> None:
    first = await read(requests)
    blocked = asyncio.create_task(read(requests, first.index, "stale"))
    await asyncio.sleep(1)
    cluster.proxy.on_reply = lambda request, reply: first if isinstance(reply, ReadResult) else reply
    await cluster.apply(instance("web-2"))
    await asyncio.sleep(3)
    cluster.proxy.on_reply = lambda request, reply: reply
    assert nodes(await woken(blocked)) == ["web-1", "web-2"]


async def test_index_does_not_regress_at_another_server(cluster: UnitCluster, requests: Requests) -> None:
    first = await read(requests)
    of_another_server = (await cluster.apply(c.KvPut("unrelated", b""))).index
    assert await read(requests, of_another_server) == replace(first, index=of_another_server)


async def test_server_index_wins_over_a_lower_replica_index(cluster: UnitCluster, requests: Requests) -> None:
    """The servers raise a list's index when its token's policy changes, and a replica does not."""
    rules, query, replicas = '{"key_prefix": {"app/": "read"}}', KvList("app/"), Replicas(cluster.agent_client)
    requests._reads._replicas = replicas
    await cluster.apply(c.AclPutPolicy("p", rules))
    await cluster.apply(c.KvPut("app/a", b""))
    for _ in range(200):
        first = await requests.ask(Read(query), "reader", 100)
    assert isinstance(first, ReadResult)
    assert replicas.hits
    edited = (await cluster.apply(c.AclPutPolicy("p", rules, "edited"))).index
    async with asyncio.timeout(WAIT_MS / 2000):
        result = await requests.ask(Read(query, index=first.index, wait_ms=WAIT_MS), "reader", 100)
    assert result == replace(first, index=edited)
