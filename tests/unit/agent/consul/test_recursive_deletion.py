"""A large recursive deletion takes several steps, and spares the keys that are written after the first."""

import asyncio
from collections.abc import Iterator

import pytest

from coordd.client.protocol.routing import INDEXES
from coordd.errors import CoorddError, OutcomeUnknownError
from coordd.messages.client import Body, Read, ReadResult, ReplyBody, Request, Write, Written
from coordd.messages.command import CreateSession, Done, KvDeleteTree, KvPut, Step, Transaction
from coordd.messages.groups import GroupInfo, Groups, ListGroups, PrefixOwner
from coordd.messages.query import Keys, KvList
from tests.support.deletions import ATOMIC_KEYS, fill, forced_steps
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.proxy import Forward, Handler, command_of

APIS = pytest.mark.parametrize("api", ["Consul", "library"])


@pytest.fixture(autouse=True)
def in_steps() -> Iterator[None]:
    with forced_steps():
        yield


async def delete(consul: ConsulApi, api: str) -> None:
    if api == "library":
        await consul.cluster.agent_client.kv_delete_prefix("d/")
    else:
        assert (await consul.ask("DELETE", "/v1/kv/d/?recurse")).json is True


def keys(cluster: UnitCluster) -> set[str]:
    return set(cluster.state.get(Keys, KvList("d/", keys_only=True)).keys)


@APIS
@pytest.mark.parametrize("loses_replies", [False, True])
async def test_deletion_spares_later_writes_and_ends(consul: ConsulApi, api: str, loses_replies: bool) -> None:
    state, written, attempts = consul.cluster.state, set[str](), list[Done]()
    state.done(CreateSession("s", "", ttl_ms=60_000, node_checks=()))
    for transaction in fill("d/", 300):
        state.run(transaction)

    def write_more_than_a_step_deletes(request: Request, reply: ReplyBody) -> ReplyBody | OutcomeUnknownError:
        if not isinstance(command_of(request), KvDeleteTree):
            return reply
        assert isinstance(reply, Written)
        assert isinstance(reply.result, Done)
        attempts.append(reply.result)
        if len(attempts) == 1:
            puts = KvPut("d/00000", b"", cas=0), KvPut("d/00298", b"new"), KvPut("d/00299", b"", acquire="s")
            for transaction in (Transaction(tuple(Step(change=put) for put in puts)), *fill("d/new/", 300)):
                state.run(transaction)
                written.update(step.change.key for step in transaction.steps if isinstance(step.change, KvPut))
        return OutcomeUnknownError("the leader has changed") if loses_replies and len(attempts) % 2 else reply

    consul.cluster.proxy.on_reply = write_more_than_a_step_deletes
    await delete(consul, api)
    assert keys(consul.cluster) == written
    assert len(attempts) == (4 if loses_replies else 2)


@APIS
async def test_documented_number_of_keys_is_deleted_atomically(consul: ConsulApi, api: str) -> None:
    for transaction in fill("d/", ATOMIC_KEYS):
        consul.cluster.state.run(transaction)
    await delete(consul, api)
    assert (keys(consul.cluster), len(consul.cluster.proxy.commands)) == (set(), 1)


@pytest.mark.parametrize("offset", [0, 2 * INDEXES], ids=["root cluster", "index of a Raft group"])
async def test_lower_until_of_the_caller_applies_to_every_step(consul: ConsulApi, offset: int) -> None:
    state = consul.cluster.state
    until = [state.run(transaction).index for transaction in fill("d/", 300)][-1]
    state.done(KvPut("d/later", b""))
    assert (await consul.ask("DELETE", f"/v1/kv/d/?recurse&until={offset + until}")).json is True
    assert keys(consul.cluster) == {"d/later"}


async def test_higher_until_of_the_caller_is_lowered(consul: ConsulApi) -> None:
    first = [consul.cluster.state.run(transaction).index for transaction in fill("d/", 300)][-1]
    assert (await consul.ask("DELETE", f"/v1/kv/d/?recurse&until={first + 1000}")).json is True
    last = consul.cluster.proxy.commands[-1]
    assert isinstance(last, KvDeleteTree)
    assert first < last.until < consul.cluster.state.machine.applied


@APIS
async def test_deletion_spares_later_writes_without_the_shard_map(virtual_time: None, api: str) -> None:
    async with UnitCluster() as cluster:
        for transaction in fill("d/", 300):
            cluster.state.run(transaction)

        def drop_shard_map(request: Request, reply: ReplyBody) -> ReplyBody | None:
            if isinstance(command_of(request), KvDeleteTree):
                cluster.state.done(KvPut("d/later", b""))
            return None if isinstance(reply, ReadResult) and isinstance(reply.value, Groups) else reply

        cluster.proxy.on_reply = drop_shard_map
        await delete(ConsulApi(cluster), api)
        assert keys(cluster) == {"d/later"}


def delayed(seconds: float) -> Handler:
    async def handle(body: Body, forward: Forward) -> ReplyBody:
        await asyncio.sleep(seconds)
        return await forward(body)

    return handle


async def seconds_until_failure(consul: ConsulApi, api: str) -> int:
    began = consul.cluster.loop.time()
    if api == "library":
        with pytest.raises(CoorddError):
            await consul.cluster.agent_client.kv_delete_prefix("d/")
    else:
        assert (await consul.ask("DELETE", "/v1/kv/d/?recurse")).status == 500
    return round(consul.cluster.loop.time() - began)


@APIS
@pytest.mark.parametrize("read_s", [0, 8])
async def test_deletion_succeeds_on_slow_servers(consul: ConsulApi, api: str, read_s: float) -> None:
    """The client is new, so its registration is slow too."""
    for transaction in fill("d/", 300):
        consul.cluster.state.run(transaction)
    consul.cluster.proxy.intercept(Read, delayed(read_s))
    consul.cluster.proxy.intercept(Write, delayed(12))
    await delete(consul, api)
    assert keys(consul.cluster) == set()


@APIS
async def test_step_waits_a_minute_once_the_cluster_has_answered(consul: ConsulApi, api: str) -> None:
    consul.cluster.proxy.intercept(Write, delayed(100))
    assert await seconds_until_failure(consul, api) == 60


@pytest.mark.parametrize("seconds", [3, 10.0, 90])
async def test_timeout_of_the_caller_applies_to_a_step(consul: ConsulApi, seconds: float) -> None:
    consul.cluster.agent_client.timeout = seconds
    consul.cluster.proxy.intercept(Write, delayed(100))
    assert await seconds_until_failure(consul, "library") == seconds


@APIS
async def test_deletion_does_not_wait_longer_in_an_outage(consul: ConsulApi, api: str) -> None:
    consul.cluster.proxy.pause()
    assert await seconds_until_failure(consul, api) == 1 + 10, "the shard map, and one timeout"


@APIS
async def test_answer_of_the_root_cluster_does_not_count_for_a_raft_group(consul: ConsulApi, api: str) -> None:
    async def only_shard_map(body: Body, forward: Forward) -> ReplyBody:
        if not (isinstance(body, Read) and isinstance(body.query, ListGroups)):
            await asyncio.sleep(100)
        return ReadResult(1, Groups((GroupInfo("g", 1, "", (), "", 1),), (PrefixOwner("d/", "g", 2),)))

    consul.cluster.proxy.intercept(Read, only_shard_map)
    consul.cluster.proxy.intercept(Write, only_shard_map)
    assert await seconds_until_failure(consul, api) == 10
