"""The state of an etcd call: admission, revisions, quotas, and results whose reply was lost."""

import asyncio
import itertools
from collections.abc import Iterator
from typing import Any, cast

import pytest

from coordd.errors import OutcomeUnknownError
from coordd.messages.client import Written
from coordd.messages.command import CommandResult, Done
from coordd.messages.keyspace import (
    Choice,
    Compare,
    Deleted,
    DeleteRange,
    KvChange,
    KvOutcome,
    Put,
    PutDone,
    Range,
    ReadRange,
    TxnResult,
)
from coordd.quotas import OF_HOST, OF_TOKEN
from coordd_agent.access.quotas import UNAUTHENTICATED
from coordd_agent.etcd.caller import Backend, Caller
from coordd_agent.etcd.errors import EtcdError
from tests.unit.agent.etcd.grpc_client import NoAuthorizers
from tests.unit.agent.etcd.served import EtcdApi
from tests.unit.agent.support.proxy import command_of


async def test_requests_wait_until_the_history_is_enabled() -> None:
    """Otherwise the first requests after the agent's start would fail for lack of a history."""

    cluster = Backend(cast(Any, None), cast(Any, NoAuthorizers()))
    cluster.prepared.clear()
    request = asyncio.ensure_future(Caller(cluster, "").require_admission())
    done, _ = await asyncio.wait([request], timeout=0.05)
    assert not done
    cluster.prepared.set()
    await asyncio.wait_for(request, 60)


def answer_changes(etcd: EtcdApi, results: Iterator[CommandResult]) -> None:
    """Answer writes with these results, as a server answers a deduplicated retry."""
    etcd.proxy.on_request = lambda request: (
        Written(next(results)) if isinstance(command_of(request), KvChange) else None
    )


async def test_result_of_a_lost_reply_is_reconstructed_if_possible(etcd: EtcdApi) -> None:
    """For a retried write, the servers report only that it took effect."""
    answer_changes(etcd, itertools.repeat(Done(7)))
    caller = Caller(etcd.backend, "")
    assert await caller.change(Put("a", b"1")) == KvOutcome(7, 7, PutDone())
    update = Choice((Compare("a", "modify", "=", 5),), (Put("a", b"1"),), (ReadRange("a"),))
    assert await caller.change(update) == KvOutcome(7, 7, TxnResult(True, (PutDone(),)))
    deletion = Choice((Compare("a", "modify", "=", 5),), (DeleteRange("a"),), (ReadRange("a"),))
    assert await caller.change(deletion) == KvOutcome(7, 7, TxnResult(True, (Deleted(1),)))
    for operation in (
        Put("a", b"1", previous=True),
        DeleteRange("a"),
        Choice((), (Put("a", b"1"), ReadRange("a"))),
        Choice((Compare("b", "modify", "=", 5), Compare("a", "modify", "=", 0)), (DeleteRange("a"),)),
        Choice((), (Put("a", b"1"), Choice((), (Put("b", b"1"),)))),
    ):
        with pytest.raises(OutcomeUnknownError, match="took effect, but its results were lost"):
            await caller.change(operation)


async def test_transaction_without_effect_is_retried_if_its_reply_was_lost(etcd: EtcdApi) -> None:
    """Kubernetes' API server would otherwise return 500 after a leader failure."""
    outcome = KvOutcome(8, 6, TxnResult(False, (Range((), 0),)))
    answer_changes(etcd, iter([Done(7, ok=False), outcome, Done(9, ok=False)]))
    caller = Caller(etcd.backend, "")
    compare = (Compare("a", "modify", "=", 5),)
    assert await caller.change(Choice(compare, (Put("a", b"1"),), (ReadRange("a"),))) == outcome
    with pytest.raises(OutcomeUnknownError, match="failed its comparisons"):
        await caller.change(Choice(compare, (), (Put("a", b"2"), ReadRange("a"))))


async def test_first_response_of_an_agent_has_the_current_revision(etcd: EtcdApi) -> None:
    """Clients start to watch after the revision in the response to a lease grant."""
    revision = etcd.state.run(KvChange(Put("a", b""))).index
    assert (await Caller(etcd.backend, "").header()).revision == revision


@pytest.mark.parametrize("method", ["Range", "LeaseLeases"])
async def test_first_header_after_an_election_has_the_new_term(etcd: EtcdApi, method: str) -> None:
    """Patroni rejects an endpoint whose term is lower than one that it has seen."""
    fields = {"key": b"a"} if method == "Range" else {}
    before = (await etcd.call(method, **fields)).header.raft_term
    etcd.cluster.server.crash()
    etcd.cluster.server.start()
    await asyncio.sleep(10)
    assert (await etcd.call(method, **fields)).header.raft_term == etcd.state.term > before


async def test_invalid_tokens_share_one_memory_quota(etcd: EtcdApi) -> None:
    await etcd.root()
    await etcd.call("AuthEnable")
    token = await etcd.login("root", "r")
    await etcd.call("Range", token, key=b"a")
    with pytest.raises(EtcdError):
        await etcd.call("Range", "invented", key=b"a")
    invented, another, root = (
        etcd.backend.hold(secret, "10.0.0.1")._caller for secret in ("invented", "another", token)
    )
    assert invented == another == ((UNAUTHENTICATED, ""), (OF_HOST, "10.0.0.1"))
    assert {kind for kind, _ in root} == {OF_TOKEN, OF_HOST}


async def test_abandoned_lock_request_leaves_no_key(etcd: EtcdApi) -> None:
    """The Lock call is cancelled after 0, 1, 2, ... loop iterations, which includes the moment at which its key is
    being written."""

    lease = (await etcd.call("LeaseGrant", TTL=60)).ID
    for steps in range(200):
        waiting = asyncio.ensure_future(etcd.call("Lock", name=b"job", lease=lease))
        for _ in range(steps):
            await asyncio.sleep(0)
        if waiting.done():
            return
        waiting.cancel()
        await asyncio.wait((waiting,))
        assert not (await etcd.call("Range", key=b"job/", range_end=b"job0")).count, f"after {steps} steps"
    pytest.fail("the lock is never taken")
