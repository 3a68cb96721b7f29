"""If the view of a blocking query fails, the read that follows decides what the client gets."""

import asyncio
import math
from collections.abc import AsyncGenerator
from typing import Any

import pytest

from coordd.backoff import MAX_RETRY_S
from coordd.errors import BusyError, ConflictError, HistoryOffError, NoPathError, RequestError
from coordd.messages.client import Read, ReadResult, View
from coordd.messages.command import KvPut
from coordd.messages.keyspace import AFTER_ALL_REVISIONS, KvEvents, ListKvEvents, SetHistory
from tests.support.server.builders import expect
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.requests import new_requests

WAIT_S = 30
LAGGING = HistoryOffError("this server has not enabled the history yet")


def fail_subscriptions(cluster: UnitCluster, error: RequestError, times: float = math.inf) -> list[float]:
    """Let the agent's next subscriptions fail. Return a list that collects the times of all attempts."""
    attempts, subscribe = [], cluster.agent_client.subscribe

    def failing(*arguments: Any, **options: Any) -> AsyncGenerator[View]:
        attempts.append(cluster.loop.time())
        if len(attempts) <= times:
            raise error
        return subscribe(*arguments, **options)

    cluster.agent_client.subscribe = failing
    return attempts


async def start_query(cluster: UnitCluster) -> asyncio.Task[Any]:
    """Enable the history, and start a blocking query for the next write."""
    await cluster.apply(SetHistory())
    current = await cluster.agent_client.read(ListKvEvents("a", "b", AFTER_ALL_REVISIONS))
    query = ListKvEvents("a", "b", expect(KvEvents, current.value).revision)
    requests, _ = new_requests(cluster)
    return asyncio.create_task(requests.ask(Read(query, index=current.index, wait_ms=WAIT_S * 1000), "", 2 * WAIT_S))


@pytest.mark.parametrize(("failures", "delay_s"), [(1, 0.1), (math.inf, MAX_RETRY_S + 0.1)])
async def test_change_is_returned_although_the_view_fails(
    cluster: UnitCluster, failures: float, delay_s: float
) -> None:
    fail_subscriptions(cluster, LAGGING, failures)
    query = await start_query(cluster)
    await asyncio.sleep(5)
    assert not query.done()
    await cluster.apply(KvPut("a", b"x"))
    result = expect(ReadResult, await asyncio.wait_for(query, delay_s))
    assert [event.pair.key for event in result.value.events] == ["a"]


async def test_failing_view_is_retried_with_backoff_until_the_wait_ends(cluster: UnitCluster) -> None:
    attempts = fail_subscriptions(cluster, LAGGING)
    result = expect(ReadResult, await (await start_query(cluster)))
    assert not result.value.events
    assert cluster.loop.time() - attempts[0] == pytest.approx(WAIT_S, abs=0.05)
    assert WAIT_S / MAX_RETRY_S < len(attempts) < 2 * WAIT_S / MAX_RETRY_S


async def test_error_that_the_read_confirms_is_returned_at_once(cluster: UnitCluster) -> None:
    query = await start_query(cluster)
    await asyncio.sleep(1)
    await cluster.apply(SetHistory(enabled=False))
    with pytest.raises(HistoryOffError):
        await asyncio.wait_for(query, 0.1)


@pytest.mark.parametrize(
    "error",
    [BusyError("too many blocking queries"), ConflictError("the prefix spans clusters"), NoPathError("no path")],
    ids=lambda error: error.code,
)
async def test_refusal_of_the_wait_itself_reaches_the_client(cluster: UnitCluster, error: RequestError) -> None:
    attempts = fail_subscriptions(cluster, error)
    with pytest.raises(type(error)):
        await (await start_query(cluster))
    assert len(attempts) == 1
