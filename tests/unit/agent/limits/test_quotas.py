"""No token, and no crowd of unauthenticated callers, uses up the agent's quotas or its cache."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from typing import Any, NamedTuple

import pytest

from coordd.client import request_types
from coordd.errors import BusyError, CoorddError, NoPathError, TimedOutError
from coordd.messages.acl import AclConfigure
from coordd.messages.client import Read, ReadResult, Written
from coordd.messages.command import AclBootstrap, KvPut, Register, ServiceDefinition
from coordd.messages.query import KvGet, KvPairs, ListNodes, ServiceHealth
from coordd.quotas import OF_CONNECTION, OverShareError
from coordd.server import gateway
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.requests import datacenters, dispatch
from coordd_agent.requests.dispatch import Requests
from coordd_agent.runtime.limits import REFUSALS
from coordd_agent.views import table
from coordd_agent.views.table import Subscriptions
from tests.support.waiting import eventually
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.support.cluster import SETTLE_S, UnitCluster, secret_hash
from tests.unit.agent.support.fixtures import StartCluster
from tests.unit.agent.support.gateway import Gateway
from tests.unit.agent.support.tasks import running

pytestmark = pytest.mark.usefixtures("virtual_time")

PUT = request_types.write_body(KvPut("k", b"1"))


class Dispatcher(NamedTuple):
    """An agent's request dispatch, with a task group for calls in the background."""

    cluster: UnitCluster
    subscriptions: Subscriptions
    requests: Requests
    group: asyncio.TaskGroup

    def tokens_sent(self) -> list[str]:
        return [request.token for request in self.cluster.proxy.requests]

    async def start(self, calls: Iterable[Awaitable[Any]]) -> list[asyncio.Task[Any]]:
        """Start the calls, and let them run until they wait. Each task returns its reply or error."""

        async def outcome(call: Awaitable[Any]) -> Any:
            try:
                return await call
            except CoorddError as error:
                return error

        tasks = [self.group.create_task(outcome(call)) for call in calls]
        await asyncio.sleep(SETTLE_S)
        return tasks


@contextlib.asynccontextmanager
async def started(*, acl: bool = True) -> AsyncIterator[Dispatcher]:
    async with UnitCluster() as cluster, running() as group:
        if acl:
            cluster.state.done(AclBootstrap("management", secret_hash("root")))
        client = cluster.agent_client
        authorizers = Authorizers(client)
        await authorizers.of("")
        subscriptions = Subscriptions(client, group.create_task, authorizers)
        yield Dispatcher(
            cluster, subscriptions, Requests(client, subscriptions, authorizers, None, group.create_task), group
        )


def blocking(key: str, index: int) -> Read:
    return Read(KvGet(key), index=index, wait_ms=600_000)


def pending(tasks: Iterable[asyncio.Task[Any]]) -> int:
    return sum(not task.done() for task in tasks)


@pytest.mark.parametrize("tokens", [("", "anonymous"), ("invented", "other")])
async def test_unauthenticated_callers_share_a_quota(monkeypatch: pytest.MonkeyPatch, tokens: tuple[str, str]) -> None:
    monkeypatch.setattr(dispatch, "MAX_REQUESTS", 32)
    async with started() as agent:
        await asyncio.gather(*await agent.start(agent.requests.ask(Read(ListNodes()), token, 9) for token in tokens))
        await agent.requests.ask(Read(ListNodes()), "root", 9)
        agent.cluster.proxy.pause()
        refusals = REFUSALS.counts["requests"]
        writes = await agent.start(agent.requests.write(PUT, token, 9) for token in tokens * 24)
        (valid,) = await agent.start([agent.requests.write(PUT, "root", 9)])
        assert len(agent.requests._open) == 24 + 1
        assert REFUSALS.counts["requests"] - refusals == len(writes) - pending(writes) >= 20
        agent.cluster.proxy.resume()
        assert isinstance(await valid, Written)


def posted(requests: Requests) -> Awaitable[Any]:
    reply = asyncio.get_running_loop().create_future()
    requests.post(PUT, "root", 9, reply.set_result)
    return reply


FIRST_REQUESTS: dict[str, Callable[[Requests], Awaitable[Any]]] = {
    "ask": lambda requests: requests.ask(Read(KvGet("k")), "root", 9),
    "join": lambda requests: requests.join(Read(KvGet("k")), "root", 9).future(),
    "write": lambda requests: requests.write(PUT, "root", 9),
    "post": posted,
}


@pytest.mark.parametrize("way", FIRST_REQUESTS)
async def test_first_request_of_a_valid_token_passes_a_flood(way: str) -> None:
    async with started() as agent:
        with pytest.raises(OverShareError):  # noqa: PT012
            while True:
                agent.requests._open.acquire("", 0)
        assert isinstance(await FIRST_REQUESTS[way](agent.requests), ReadResult | Written)


async def test_first_blocking_read_of_a_valid_token_passes_a_flood(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table, "MAX_FOR_CALLERS", 16)
    async with started() as agent:
        agent.cluster.state.done(AclConfigure(default="allow"))
        index = agent.cluster.state.index
        flood = await agent.start(agent.requests.ask(blocking(f"{n}", index), "", 999) for n in range(16))
        assert pending(flood) == 12
        (valid,) = await agent.start([agent.requests.ask(blocking("k", index), "root", 999)])
        await agent.cluster.apply(KvPut("k", b"1"))
        assert isinstance(await valid, ReadResult)


async def test_long_queries_use_more_of_the_quota() -> None:
    async with started() as agent:
        reads = [blocking(f"{n}".ljust(1 << 20, "x"), 99) for n in range(40)]
        agent.cluster.proxy.pause()
        tasks = await agent.start(agent.requests.wait_at_server(read, "", 999) for read in reads)
        assert 0 < pending(tasks) < 20


async def test_cancelled_reads_count_until_they_are_answered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dispatch, "MAX_REQUESTS", 4)
    async with started(acl=False) as agent:
        agent.cluster.proxy.pause()
        for task in await agent.start(agent.requests.ask(Read(KvGet(f"{n}")), "", 9) for n in range(4)):
            task.cancel()
        (refused,) = await agent.start([agent.requests.ask(Read(KvGet("k")), "", 9)])
        assert refused.done()
        assert isinstance(refused.result(), BusyError)
        agent.cluster.proxy.resume()
        await eventually(lambda: not len(agent.requests._open))


async def test_queued_calls_wait_and_lanes_take_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dispatch, "MAX_SENT_FROM_QUEUE", 4)
    async with started(acl=False) as agent:
        queued = agent.requests.queued()
        await queued.write(PUT, "", 99)  # registers the client
        agent.cluster.proxy.pause()
        agent.cluster.proxy.requests.clear()
        writes = await agent.start(queued.write(PUT, f"{n}", 99) for n in range(50))
        probe, late = await agent.start([queued.ask(Read(ListNodes()), "probe", 99), queued.write(PUT, "late", 0.001)])
        assert isinstance(await late, TimedOutError)
        writes.pop(10).cancel()
        assert len(agent.tokens_sent()) == 4
        agent.cluster.proxy.resume()
        assert {type(reply) for reply in await asyncio.gather(*writes)} == {Written}
        assert isinstance(await probe, ReadResult)
        assert agent.tokens_sent().index("probe") < 12
        assert [token for token in agent.tokens_sent() if token != "probe"] == [f"{n}" for n in range(50) if n != 10]
        assert not len(queued._open)


async def test_queued_flood_does_not_delay_a_valid_token(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dispatch, "MAX_SENT_FROM_QUEUE", 4)
    async with started() as agent:
        queued = agent.requests.queued()
        await queued.write(PUT, "root", 99)
        agent.cluster.proxy.pause()
        agent.cluster.proxy.requests.clear()
        tasks = await agent.start(queued.write(PUT, token, 99) for token in [*"abcdefgh", "root"])
        assert agent.tokens_sent() == ["a", "b", "c", "root"]
        agent.cluster.proxy.resume()
        await asyncio.gather(*tasks)


@pytest.mark.parametrize(("acl", "token", "flooder"), [(True, "root", ""), (True, "root", "root"), (False, "", "")])
async def test_invented_names_do_not_evict_cached_results(
    monkeypatch: pytest.MonkeyPatch, acl: bool, token: str, flooder: str
) -> None:
    monkeypatch.setattr(table, "MAX_UNUSED", 16)
    async with started(acl=acl) as agent:
        agent.cluster.state.done(Register("h1", "10.0.0.1", services=(ServiceDefinition("web", "web"),)))
        await agent.requests.cached(ServiceHealth("web"), token, 9)
        for number in range(40):
            await agent.requests.cached(ServiceHealth(f"invented-{number}"), flooder, 9)
        assert len(agent.subscriptions) == 16
        assert (await agent.requests.cached(ServiceHealth("web"), token, 9)).hit


async def test_unused_result_that_grows_is_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table, "MAX_UNUSED", 16)
    async with started(acl=False) as agent:
        await agent.cluster.apply(KvPut("k", b"1"))
        await agent.requests.cached(KvGet("k"), "", 9)
        await agent.cluster.apply(KvPut("k", bytes(400_000)))
        await eventually(lambda: not len(agent.subscriptions))


async def test_blocking_reads_keep_no_values() -> None:
    async with started(acl=False) as agent:
        await agent.cluster.apply(KvPut("k", bytes(400_000)))
        assert (await agent.subscriptions.wait_past(KvGet("k"), "", 0)).value == KvPairs(())


def test_remote_quotas_fit_the_share_at_the_server() -> None:
    assert OF_CONNECTION.part * gateway.MAX_WAITING > table.MAX_REMOTE
    assert OF_CONNECTION.part * gateway.MAX_REQUESTS >= dispatch.MAX_REMOTE_REQUESTS


async def test_one_token_gets_three_quarters_of_the_remote_waits(
    start_cluster: StartCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(table, "MAX_REMOTE", 16)
    consul = ConsulApi(await start_cluster())
    remote = Gateway(consul.cluster).remotes["dc2"] = await start_cluster()
    await remote.enable_acls()
    for number in range(8):
        await consul.get(f"/v1/health/service/unused-{number}?dc=dc2&cached")
    target = f"dc=dc2&index={remote.state.index}&wait=10m"
    reads = [asyncio.ensure_future(consul.get(f"/v1/health/service/s{n}?{target}")) for n in range(20)]
    await eventually(lambda: pending(reads) == 12)
    assert {read.result().status for read in reads if read.done()} == {429}
    there = await consul.agent.datacenters.find("dc2")
    assert len(there.requests._subscriptions) == 16, "unused subscriptions wait at the server too"
    for read in reads:
        read.cancel()


async def test_lookups_of_unknown_datacenters_are_shared_and_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(datacenters, "MAX_LOOKUPS", 2)
    async with started() as agent:
        known = datacenters.Datacenters("dc1", agent.cluster.agent_client, agent.group.create_task)
        agent.cluster.proxy.pause()
        finds = await agent.start(known.find(name) for name in "abac")
        agent.cluster.proxy.resume()
        assert [type(error) for error in await asyncio.gather(*finds)] == [NoPathError] * 3 + [BusyError]
