"""A large recursive deletion takes several steps, and spares the keys that are written after the first."""

import math
from collections.abc import Iterator

import pytest

from coordd.client.protocol.routing import INDEXES
from coordd.errors import OutcomeUnknownError
from coordd.messages.client import ReadResult, ReplyBody, Request, Written
from coordd.messages.command import CreateSession, Done, KvDeleteTree, KvPut, Step, Transaction
from coordd.messages.groups import Groups
from coordd.messages.query import Keys, KvList
from tests.support.deletions import ATOMIC_KEYS, fill, forced_steps
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.proxy import command_of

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


@APIS
async def test_deletion_completes_at_a_feature_level_without_until(virtual_time: None, api: str) -> None:
    async with UnitCluster(level=6) as cluster:
        consul = ConsulApi(cluster)
        for transaction in fill("d/", 300):
            cluster.state.run(transaction)
        assert (await consul.ask("DELETE", "/v1/kv/d/?recurse&until=1")).status != 200
        assert len(keys(cluster)) == 300
        await delete(consul, api)
        assert keys(cluster) == set()


async def test_redirected_deletion_is_logged_once(
    consul: ConsulApi, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coordd_agent.consul.keys.kv._REDIRECT_WARNING.next_at", -math.inf)
    for method, target in (("GET", "envs//?recurse"), ("DELETE", "envs//a")):
        assert (await consul.ask(method, f"/v1/kv/{target}")).status in (301, 307)
    assert not caplog.messages
    for _ in range(2):
        response = await consul.ask("DELETE", "/v1/kv/envs//?recurse")
        assert (response.status, response.headers["location"]) == (307, "/v1/kv/envs/?recurse")
    (record,) = caplog.records
    assert (record.levelname, "recursive deletion" in record.message) == ("WARNING", True)
    assert "envs" not in record.message, "the log names no keys"
