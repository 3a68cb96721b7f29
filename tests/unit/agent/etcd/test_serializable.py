"""Serializable ranges never go behind a revision that the agent has reported."""

import pytest

from coordd.messages.client import Read, ReplyBody
from coordd.messages.keyspace import SetHistory
from coordd_agent.etcd.caller import Backend
from coordd_agent.etcd.errors import EtcdError
from tests.unit.agent.etcd.served import EtcdApi
from tests.unit.agent.etcd.watch_client import before_reads, require_stale
from tests.unit.agent.support.fixtures import StartCluster
from tests.unit.agent.support.proxy import Forward


async def lag_behind(etcd: EtcdApi, start_cluster: StartCluster) -> None:
    """Answer stale reads from a server that applies none of the later writes."""
    follower = EtcdApi(await start_cluster()).cluster.agent_client

    async def route(read: Read, forward: Forward) -> ReplyBody:
        return await (follower.request(read) if read.consistency == "stale" else forward(read))

    etcd.proxy.intercept(Read, route)


@pytest.mark.parametrize("at_revision", [False, True])
async def test_serializable_range_sees_own_put(etcd: EtcdApi, start_cluster: StartCluster, at_revision: bool) -> None:
    await lag_behind(etcd, start_cluster)
    revision = (await etcd.call("Put", key=b"k", value=b"v")).header.revision
    response = await etcd.call("Range", key=b"k", serializable=True, revision=revision if at_revision else 0)
    assert (response.header.revision, [pair.value for pair in response.kvs]) == (revision, [b"v"])


async def test_serializable_range_needs_no_leader_on_current_server(etcd: EtcdApi) -> None:
    revision = (await etcd.call("Put", key=b"k", value=b"v")).header.revision
    before_reads(etcd, require_stale)
    assert (await etcd.call("Range", key=b"k", serializable=True)).count == 1
    with pytest.raises(EtcdError, match="future revision"):
        await etcd.call("Range", key=b"k", serializable=True, revision=revision + 1)


async def test_reported_revision_resets_with_new_cluster(etcd: EtcdApi) -> None:
    await etcd.call("Put", key=b"k")
    etcd.backend.observe_revision(1_000)
    await etcd.cluster.bootstrap()
    etcd.state.done(SetHistory(first_use=True))
    await etcd.backend.refresh(now=True)
    assert etcd.backend.revision == etcd.state.index


async def test_serializable_range_sees_put_from_before_agent_restart(
    etcd: EtcdApi, start_cluster: StartCluster
) -> None:
    await lag_behind(etcd, start_cluster)
    revision = (await etcd.call("Put", key=b"k")).header.revision
    etcd.backend = Backend(etcd.requests, etcd.backend.authorizers)
    response = await etcd.call("Range", key=b"k", serializable=True)
    assert (response.header.revision, response.count) == (revision, 1)


async def test_restarted_agent_serves_serializable_range_without_leader(etcd: EtcdApi) -> None:
    await etcd.call("Put", key=b"k")
    etcd.backend = Backend(etcd.requests, etcd.backend.authorizers)
    before_reads(etcd, require_stale)
    assert (await etcd.call("Range", key=b"k", serializable=True)).count == 1


async def test_transaction_needs_no_leader_if_all_its_ranges_are_serializable(etcd: EtcdApi) -> None:
    await etcd.call("Put", key=b"k")
    before_reads(etcd, require_stale)
    serializable, linearizable = ({"request_range": {"key": b"k", "serializable": flag}} for flag in (True, False))
    assert (await etcd.call("Txn", success=[serializable])).responses[0].response_range.count == 1
    for fields in ({"success": [serializable], "failure": [linearizable]}, {"compare": [{"key": b"k"}]}):
        with pytest.raises(EtcdError, match="no leader"):
            await etcd.call("Txn", **fields)
