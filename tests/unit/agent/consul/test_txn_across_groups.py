"""The results of a transaction across Raft groups, if its first response was lost."""

import pytest

from coordd.messages.client import Read, ReadResult, ReplyBody, Request, Written
from coordd.messages.command import Done, Transaction
from coordd.messages.groups import Groups, ListGroups, PrefixOwner
from coordd.messages.query import KvPair, Transacted
from tests.unit.agent.consul.served import Served
from tests.unit.agent.consul.txn_operations import kv, txn
from tests.unit.agent.support.proxy import command_of

COMMITTED = 900
"""The root's index of the commit. The group's indexes are lower, and prove nothing."""


def lose_response(consul: Served, value_in_group: bytes) -> None:
    def answer(request: Request) -> ReplyBody | None:
        if not isinstance(body := request.body, Read):
            return Written(Done(COMMITTED)) if isinstance(command_of(request), Transaction) else None
        if isinstance(body.query, ListGroups):
            return ReadResult(1, Groups((), (PrefixOwner("m/", "metrics", 2),)))
        pairs = KvPair("root", b"1", 0, COMMITTED, COMMITTED, 0, 1), KvPair("m/a", value_in_group, 0, 7, 7, 0, 1)
        return ReadResult(COMMITTED, Transacted(COMMITTED, (), tuple(enumerate(pairs))))

    consul.cluster.proxy.on_request = answer


async def test_keys_that_still_have_their_values_are_returned(consul: Served) -> None:
    lose_response(consul, b"1")
    response = await txn(consul, kv("set", "root", "1"), kv("set", "m/a", "1"))
    shown = [(row["KV"]["Key"], row["KV"]["ModifyIndex"], row["KV"]["Value"]) for row in response.json["Results"]]
    assert shown == [("root", COMMITTED, None), ("m/a", 7, None)]


@pytest.mark.parametrize("verb", ["set", "get"])
async def test_later_value_is_not_passed_off_as_the_result(consul: Served, verb: str) -> None:
    lose_response(consul, b"later")
    response = await txn(consul, kv("set", "root", "1"), kv(verb, "m/a", "1"))
    assert response.status == 500
    assert "took effect" in response.text
