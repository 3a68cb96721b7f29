"""A watch that can't continue is cancelled, and its client learns why."""

from collections.abc import Callable

import pytest

from coordd.errors import InternalError
from coordd.messages.client import Read
from coordd.messages.command import AclDeleteToken, AclPutPolicy, Command, KvPut
from coordd.messages.keyspace import SetHistory
from coordd_agent.etcd.errors import UNAVAILABLE, EtcdError
from tests.unit.agent.etcd.served import EtcdApi
from tests.unit.agent.etcd.watch_client import GO, WATCH, WatchStream, add_reader, before_reads
from tests.unit.agent.etcd.with_feeds import EtcdWithFeeds
from tests.unit.agent.support.cluster import UnitCluster

APP = {"key": b"app/", "range_end": b"app0"}
CAUSES: dict[str, list[Command]] = {
    "keeps no history": [SetHistory(enabled=False)],
    "permission denied": [AclPutPolicy("reader", "{}")],
}


async def expect_reconnect(stream: WatchStream) -> None:
    with pytest.raises(EtcdError) as raised:
        await stream.next()
    assert (await WATCH.failure(stream.caller, raised.value)).code == UNAVAILABLE


@pytest.mark.parametrize("reason", CAUSES)
async def test_running_watch_is_cancelled_with_the_reason(cluster: UnitCluster, reason: str) -> None:
    etcd = EtcdWithFeeds(cluster)
    async with WatchStream(etcd, await add_reader(etcd, "app/")) as stream:
        await stream.create(**APP)
        await etcd.apply(KvPut("app/a", b"1"))
        assert await stream.values(1) == [b"1"]
        for command in CAUSES[reason]:
            await etcd.apply(command)
        response = await stream.next()
    assert (response.canceled, response.compact_revision) == (True, 0)
    assert reason in response.cancel_reason


@pytest.mark.parametrize("reason", CAUSES)
async def test_go_client_gets_the_reason_when_it_resumes(cluster: UnitCluster, reason: str) -> None:
    etcd = EtcdWithFeeds(cluster)
    token = await add_reader(etcd, "app/")
    async with WatchStream(etcd, token, GO) as stream:
        revision = (await stream.create(**APP)).header.revision
        for command in CAUSES[reason]:
            await etcd.apply(command)
        await expect_reconnect(stream)
    async with WatchStream(etcd, token, GO) as stream:
        response = await stream.create(**APP, start_revision=revision)
    assert (response.created, response.canceled) == (True, True)
    assert reason in response.cancel_reason


@pytest.mark.parametrize("user_agent", ["", GO])
async def test_deleted_token_forces_a_reconnect(cluster: UnitCluster, user_agent: str) -> None:
    etcd = EtcdWithFeeds(cluster)
    async with WatchStream(etcd, await add_reader(etcd, "app/"), user_agent) as stream:
        await stream.create(**APP)
        await etcd.apply(AclDeleteToken("reader"))
        await expect_reconnect(stream)


@pytest.mark.parametrize("agent", [EtcdApi, EtcdWithFeeds])
@pytest.mark.parametrize("user_agent", ["", GO])
async def test_permanent_error_of_a_progress_request_cancels_the_watch(
    cluster: UnitCluster, agent: Callable[[UnitCluster], EtcdApi], user_agent: str
) -> None:
    """A new watch would not meet this error, so the Go client must not resume."""

    async def fail(read: Read) -> None:
        if not read.waits:
            raise InternalError("a bug")

    etcd = agent(cluster)
    async with WatchStream(etcd, user_agent=user_agent) as stream:
        await stream.create(**APP)
        before_reads(etcd, fail)
        response = await stream.progress()
        assert (response.canceled, response.compact_revision > 0) == (True, user_agent == GO)
        assert "a bug" in response.cancel_reason


async def test_negative_start_revision_is_refused(etcd: EtcdApi) -> None:
    async with WatchStream(etcd) as stream:
        response = await stream.create(key=b"a", start_revision=-1)
        assert (response.watch_id, response.created, response.canceled) == (-1, True, True)
        assert response.cancel_reason == "etcdserver: mvcc: required revision has been compacted"
        assert not (await stream.create(key=b"a")).canceled
