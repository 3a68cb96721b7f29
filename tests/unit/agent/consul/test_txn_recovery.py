"""A transaction whose first response was lost in a leader change still reports its results."""

from typing import Any

import pytest

from coordd.messages.client import Read, ReadResult, ReplyBody, Request, Written
from coordd.messages.command import Command, Done, KvDelete, KvPut, Transaction
from coordd.messages.groups import Groups, ListGroups, PrefixOwner
from coordd.messages.query import KvPair
from coordd.messages.results import Transacted, without_details
from tests.unit.agent.consul.served import ConsulApi
from tests.unit.agent.consul.txn_operations import kv, node, service, txn
from tests.unit.agent.support.fixtures import StartCluster
from tests.unit.agent.support.proxy import command_of


def lose_response(consul: ConsulApi, *meanwhile: Command) -> list[Transacted]:
    """Answer the next transaction as servers answer its retry, after applying other commands.
    Return a list that receives the lost result."""
    lost: list[Transacted] = []

    def deduplicated(request: Request, reply: ReplyBody) -> ReplyBody:
        if lost or not (isinstance(reply, Written) and isinstance(reply.result, Transacted)):
            return reply
        lost.append(reply.result)
        for command in meanwhile:
            consul.cluster.state.run(command)
        return Written(without_details(reply.result))

    consul.cluster.proxy.on_reply = deduplicated
    return lost


@pytest.mark.slow
@pytest.mark.parametrize(
    ("operations", "meanwhile"),
    [
        ([kv("set", "a", "2", Flags=7)], ()),
        ([kv("set", "a", "2", Flags=7)], (KvPut("a", b"3"),)),
        ([kv("set", "new", "2")], (KvDelete("new"),)),
        ([kv("set", "a", "2", Flags=1), kv("set", "a", "3", Flags=2)], ()),
        ([kv("delete", "a")], ()),
        ([kv("check-session", "b"), kv("set", "a", "2"), kv("get", "b")], (KvPut("a", b"3"),)),
        ([kv("set", "a", "2"), kv("get-tree", "a"), kv("get-or-empty", "missing"), kv("delete", "b")], ()),
        ([node("set"), service("set"), kv("set", "a", "2")], ()),
    ],
)
async def test_committed_transaction_returns_the_results_that_were_lost(
    start_cluster: StartCluster, consul: ConsulApi, operations: list[Any], meanwhile: tuple[Command, ...]
) -> None:
    undisturbed = ConsulApi(await start_cluster())
    for agent in (consul, undisturbed):
        await agent.cluster.agent_client.kv_put("a", b"1")
        await agent.cluster.apply(KvPut("b", b"1"))
    expected = await txn(undisturbed, *operations)
    lost = lose_response(consul, *meanwhile)
    response = await txn(consul, *operations)
    assert lost
    assert (response.status, response.json) == (200, expected.json)


async def test_failed_transaction_is_retried_to_report_its_errors(consul: ConsulApi) -> None:
    lose_response(consul)
    response = await txn(consul, kv("cas", "a", "1", Index=9))
    assert (response.status, response.json["Errors"]) == (
        409,
        [{"OpIndex": 0, "What": 'failed to set key "a", index is stale'}],
    )


@pytest.mark.parametrize(
    ("later", "meanwhile"), [([], (KvPut("b", b"2"),)), ([], (KvDelete("b"),)), ([kv("delete", "b")], ())]
)
async def test_value_that_has_changed_since_is_not_passed_off_as_the_result(
    consul: ConsulApi, later: list[Any], meanwhile: tuple[Command, ...]
) -> None:
    await consul.cluster.apply(KvPut("b", b"1"))
    lose_response(consul, *meanwhile)
    response = await txn(consul, kv("set", "a", "1"), kv("get", "b"), *later)
    assert response.status == 500
    assert "took effect" in response.text


COMMITTED = 900
"""The root's index of the commit. The group's indexes are lower, and prove nothing."""


def lose_group_response(consul: ConsulApi, value_in_group: bytes) -> None:
    def answer(request: Request) -> ReplyBody | None:
        if not isinstance(body := request.body, Read):
            return Written(Done(COMMITTED)) if isinstance(command_of(request), Transaction) else None
        if isinstance(body.query, ListGroups):
            return ReadResult(1, Groups((), (PrefixOwner("m/", "metrics", 2),)))
        pairs = KvPair("root", b"1", 0, COMMITTED, COMMITTED, 0, 1), KvPair("m/a", value_in_group, 0, 7, 7, 0, 1)
        return ReadResult(COMMITTED, Transacted(COMMITTED, (), tuple(enumerate(pairs))))

    consul.cluster.proxy.on_request = answer


async def test_keys_that_still_have_their_values_are_returned(consul: ConsulApi) -> None:
    lose_group_response(consul, b"1")
    response = await txn(consul, kv("set", "root", "1"), kv("set", "m/a", "1"))
    shown = [(row["KV"]["Key"], row["KV"]["ModifyIndex"], row["KV"]["Value"]) for row in response.json["Results"]]
    assert shown == [("root", COMMITTED, None), ("m/a", 7, None)]


@pytest.mark.parametrize("verb", ["set", "get"])
async def test_later_value_is_not_passed_off_as_the_result(consul: ConsulApi, verb: str) -> None:
    lose_group_response(consul, b"later")
    response = await txn(consul, kv("set", "root", "1"), kv(verb, "m/a", "1"))
    assert response.status == 500
    assert "took effect" in response.text
