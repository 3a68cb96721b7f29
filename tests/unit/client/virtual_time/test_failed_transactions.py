"""A write's result is false if a condition did not hold, and `transact` raises for every other failure."""

from typing import Any

import pytest

from coordd.client import AsyncEphemeralKey, Fence
from coordd.client.transactions import delete, get, if_key, if_node, put
from coordd.errors import ConflictError, DeniedError, InvalidError, NoAnswerError, RequestError
from coordd.messages.client import Request, Written
from coordd.messages.command import Done, KvDelete, KvPut, Look, Register, Step, Transaction
from coordd.messages.query import Transacted
from coordd.messages.results import without_details
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.proxy import command_of

STALE = Fence("job", 1)


def lose_details(cluster: UnitCluster, times: int) -> None:
    """Answer this many transactions as their retries would be answered."""
    remaining = iter(range(times))

    def on_reply(request: Request, reply: Any) -> Any:
        if isinstance(command_of(request), Transaction) and next(remaining, None) is not None:
            return Written(without_details(reply.result))
        return reply

    cluster.proxy.on_reply = on_reply


async def test_result_is_true_only_for_the_winner(cluster: UnitCluster) -> None:
    client = cluster.client()
    assert [bool(await client.kv_put("owner", name, cas=0)) for name in "ab"] == [True, False]
    assert not await client.kv_delete("owner", cas=1)
    steps = (if_key("other", exists=False), put("other", "1"))
    assert [bool(await client.transact(steps)) for _ in "ab"] == [True, False]


@pytest.mark.parametrize("lost_replies", [0, 2])
@pytest.mark.parametrize(
    "write",
    [
        KvPut("app/a", b"1", fence=STALE),
        KvDelete("app/a", fence=STALE),
        KvPut("app/a", bytes(600_000)),
        KvPut("app/a", b"1", acquire="unknown"),
        KvPut("app/held", b"1", ttl_ms=5000),
        KvPut("secret", b"1"),
    ],
    ids=["fenced put", "fenced delete", "large value", "unknown session", "TTL of a held key", "denied"],
)
async def test_transaction_raises_as_a_single_write_does(
    cluster: UnitCluster, write: KvPut | KvDelete, lost_replies: int
) -> None:
    client = cluster.agent_client
    await client.kv_put("app/held", "", acquire=await client.create_session(ttl=3600))
    await cluster.enable_acls()
    await cluster.put_token("app", {"key_prefix": {"app/": "write"}, "lock": {"job": "write"}})
    client.token = "app"
    with pytest.raises((ConflictError, DeniedError, InvalidError)) as single:
        await client.write(write)
    lose_details(cluster, lost_replies)
    with pytest.raises(RequestError) as raised:
        await client.transact((put("app/first", "1"), Step(change=write)))
    assert (type(raised.value), raised.value.reason) == (type(single.value), single.value.reason)
    assert await client.kv_get("app/first") is None


async def test_stale_fence_raises_even_after_a_failed_condition(cluster: UnitCluster) -> None:
    with pytest.raises(ConflictError, match="is not held"):
        await cluster.client().transact((if_key("a", exists=True), delete("a", fence=STALE)))


@pytest.mark.parametrize(
    "condition",
    [
        if_key("a", exists=False),
        if_key("missing", exists=True),
        if_key("a", index=1),
        if_key("missing", index=1),
        if_key("a", session=""),
        if_key("missing", session=""),
        Step(change=KvPut("a", b"", cas=0)),
        Step(change=KvDelete("a", cas=1)),
        Step(change=KvPut("a", b"", acquire="other")),
        Step(change=KvPut("a", b"", release="other")),
        Step(look=Look("key", "missing")),
    ],
)
async def test_failed_condition_gives_a_false_result_with_its_errors(cluster: UnitCluster, condition: Step) -> None:
    for session in "holder", "other":
        cluster.state.session(session, node="", node_checks=(), ttl_ms=3_600_000)
    cluster.state.done(KvPut("a", b"", acquire="holder"))
    lose_details(cluster, 1)
    result = await cluster.agent_client.transact((get("a"), condition))
    assert isinstance(result, Transacted)
    assert (bool(result), [error.step for error in result.errors]) == (False, [1])


async def test_step_that_a_failed_condition_guards_does_not_raise(cluster: UnitCluster) -> None:
    update = Step(change=Register("missing", "", skip_node_update=False))
    result = await cluster.client().transact((if_node("missing", exists=True), update))
    assert isinstance(result, Transacted)
    assert [error.code for error in result.errors] == ["conflict", "invalid"]


async def test_committed_transaction_is_not_repeated_for_its_details(cluster: UnitCluster) -> None:
    lose_details(cluster, 1)
    result = await cluster.agent_client.transact((if_key("a", exists=False), put("a", "1")))
    assert isinstance(result, Done)
    assert (result.ok, result.errors) == (True, ())


async def test_failure_whose_cause_stays_unknown_raises(cluster: UnitCluster) -> None:
    lose_details(cluster, 100)
    with pytest.raises(NoAnswerError, match="no effect"):
        await cluster.agent_client.transact((put("a", "1", fence=STALE),))


async def test_ephemeral_key_does_not_mistake_a_failure_without_details_for_a_success(cluster: UnitCluster) -> None:
    def take_key(request: Request) -> None:
        if isinstance(command_of(request), Transaction):
            cluster.state.done(KvPut("worker", b"permanent"))

    cluster.proxy.on_request = take_key
    lose_details(cluster, 1)
    with pytest.raises(ConflictError, match="not ephemeral"):
        async with AsyncEphemeralKey(cluster.agent_client, "worker"):
            pass


async def test_key_that_the_token_may_not_read_does_not_look_absent(cluster: UnitCluster) -> None:
    client = cluster.agent_client
    await client.kv_put("secret", "1")
    await cluster.enable_acls()
    await cluster.put_token("app", {"key_prefix": {"app/": "write"}})
    client.token = "app"
    with pytest.raises(DeniedError, match="secret"):
        await client.transact((put("app/a", "1"), get("secret")))
    result = await client.transact((get("app/a"), put("app/b", "1"), get("app/b")))
    assert isinstance(result, Transacted)
    assert [pair.key for _, pair in result.keys] == ["app/b"]
