"""Tests that the change stream delivers each change once and in order. COORDD_CHANGES=3000 makes a longer run."""

import asyncio
import itertools
import os
from collections.abc import Callable, Iterator
from threading import Thread

import pytest

from coordd.client import AsyncClient, Changes, Client
from coordd.errors import CompactedError, FutureRevisionError, HistoryOffError, OutcomeUnknownError
from coordd.messages.command import KvDelete, KvPut, Step
from coordd.messages.keyspace import SetHistory
from coordd.messages.query import KvList
from coordd.testing.cluster import Cluster
from tests.support.agents import AgentProcess
from tests.support.waiting import TIMEOUT_S

CHANGES = int(os.environ.get("COORDD_CHANGES", "120"))
LAST = "app/last"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(3) as cluster:
        with cluster.client(timeout=TIMEOUT_S) as client:
            client.write(SetHistory())
        yield cluster


def follow(connect: Callable[[], Client], since: int, seen: list[Changes]) -> None:
    """Follow the changes, and reconnect after every 20 like a program that restarts."""
    while True:
        with connect() as client:
            for number, batch in enumerate(client.changes("app/", since=since), 1):
                seen.append(batch)
                since = batch.index
                if batch.events[-1].pair.key == LAST:
                    return
                if number == 20:
                    break


def write(client: Client, key: str, value: bytes) -> None:
    """Write the value exactly once, even if the first outcome is unknown."""
    try:
        client.kv_put(key, value)
    except OutcomeUnknownError:
        pair = client.kv_get(key)
        if pair is None or pair.value != value:
            client.kv_put(key, value)


@pytest.mark.timeout(300 + CHANGES)
def test_every_change_arrives_once_and_in_order_under_faults(cluster: Cluster) -> None:
    """Leaders are killed, partitioned and paused, and the agent of one follower is killed."""
    agent = AgentProcess(cluster, "a")
    agent.start()
    connectors = [
        lambda: cluster.client(timeout=TIMEOUT_S),
        lambda: Client(agent=f"ipc://{agent.directory / 'agent.sock'}", timeout=TIMEOUT_S),
    ]
    histories: list[list[Changes]] = [[] for _ in connectors]
    faults = itertools.cycle(["kill", "partition", "pause"])
    with cluster.client(timeout=TIMEOUT_S) as client:
        since = client.kv_put("app/first", b"").index
        followers = [
            Thread(target=follow, args=(connect, since, seen))
            for connect, seen in zip(connectors, histories, strict=True)
        ]
        for follower in followers:
            follower.start()
        for number in range(CHANGES):
            if number % 40 == 10:
                getattr(cluster.leader(), next(faults))()
            if number % 40 == 30:
                cluster.heal()
                agent.kill()
                agent.start(registers=False)
            write(client, f"app/{number % 7}", b"%d" % number)
            write(client, "other", b"%d" % number)
        client.transact((Step(change=KvDelete("app/first")), Step(change=KvPut(LAST, b""))))
        for follower in followers:
            follower.join(2 * TIMEOUT_S)
            assert not follower.is_alive()
    agent.kill()
    for seen in histories:
        *changes, last = seen
        assert [batch.events[0].pair.value for batch in changes] == [b"%d" % number for number in range(CHANGES)]
        assert [(event.pair.key, event.deleted) for event in last.events] == [("app/first", True), (LAST, False)]
        assert [batch.index for batch in seen] == sorted({batch.index for batch in seen})


def test_async_changes_continue_from_the_index_of_a_read(cluster: Cluster) -> None:

    async def run() -> None:
        async with AsyncClient(cluster.addresses, timeout=TIMEOUT_S) as client:
            await client.kv_put("quiet/a", b"1")
            result = await client.read(KvList("quiet/"))
            await client.kv_put("loud", b"1")
            changes = client.changes("quiet/", since=result.index, previous=True)
            following = asyncio.ensure_future(anext(aiter(changes)))
            await client.kv_put("quiet/a", b"2")
            (event,) = (await following).events
            assert event.previous is not None
            assert (event.previous.value, event.pair.value) == (b"1", b"2")

    asyncio.run(run())


def test_compacted_history_reports_the_first_available_revision(cluster: Cluster) -> None:
    with cluster.client(timeout=TIMEOUT_S) as client:
        client.kv_put("old", b"1")
        client.write(SetHistory(enabled=False))
        with pytest.raises(HistoryOffError, match="coordctl operator history on"):
            next(client.changes())
        missed = client.kv_put("old", b"2").index
        begin = client.write(SetHistory()).index
        with pytest.raises(CompactedError, match=f"watch from revision {begin + 1}$") as raised:
            next(client.changes(since=missed - 1))
        client.kv_put("old", b"3")
        index = int(raised.value.hint) - 1
        assert next(client.changes(since=index)).events[0].pair.value == b"3"
        with pytest.raises(FutureRevisionError, match="was it bootstrapped again"):
            next(client.changes(since=1 << 40))
