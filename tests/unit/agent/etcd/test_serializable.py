"""Serializable ranges never go behind a revision that the agent has reported."""

import pytest

from coordd.errors import NoLeaderError
from coordd.messages.client import Body, Read, ReplyBody
from coordd_agent.etcd.caller import Backend
from coordd_agent.etcd.errors import EtcdError
from tests.unit.agent.etcd.served import Etcd


def lag_behind(etcd: Etcd, monkeypatch: pytest.MonkeyPatch) -> None:
    """Answer stale reads from a follower that applies none of the later writes."""
    follower, reply = Etcd().state, etcd.state._reply

    async def route(body: Body, token: str) -> ReplyBody:
        is_stale = isinstance(body, Read) and body.consistency == "stale"
        return follower.answer(body, token) if is_stale else await reply(body, token)

    monkeypatch.setattr(etcd.state, "_reply", route)


def lose_leader(etcd: Etcd, monkeypatch: pytest.MonkeyPatch) -> None:
    reply = etcd.state._reply

    async def without_leader(body: Body, token: str) -> ReplyBody:
        if isinstance(body, Read) and body.consistency != "stale":
            raise NoLeaderError("no leader")
        return await reply(body, token)

    monkeypatch.setattr(etcd.state, "_reply", without_leader)


@pytest.mark.parametrize("at_revision", [False, True])
async def test_serializable_range_sees_own_put(etcd: Etcd, monkeypatch: pytest.MonkeyPatch, at_revision: bool) -> None:
    lag_behind(etcd, monkeypatch)
    revision = (await etcd.call("Put", key=b"k", value=b"v")).header.revision
    response = await etcd.call("Range", key=b"k", serializable=True, revision=revision if at_revision else 0)
    assert (response.header.revision, [pair.value for pair in response.kvs]) == (revision, [b"v"])


async def test_serializable_range_needs_no_leader_on_current_server(
    etcd: Etcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    revision = (await etcd.call("Put", key=b"k", value=b"v")).header.revision
    lose_leader(etcd, monkeypatch)
    assert (await etcd.call("Range", key=b"k", serializable=True)).count == 1
    with pytest.raises(EtcdError, match="future revision"):
        await etcd.call("Range", key=b"k", serializable=True, revision=revision + 1)


async def test_reported_revision_resets_with_new_cluster(etcd: Etcd) -> None:
    await etcd.call("Put", key=b"k")
    etcd.cluster.observe_revision(1_000)
    etcd.state.name = "bootstrapped-again"
    await etcd.cluster.refresh(now=True)
    assert etcd.cluster.revision == etcd.state.world.index


async def test_serializable_range_sees_put_from_before_agent_restart(
    etcd: Etcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    lag_behind(etcd, monkeypatch)
    revision = (await etcd.call("Put", key=b"k")).header.revision
    etcd.cluster = Backend(etcd.requests, etcd.cluster.authorizers)
    response = await etcd.call("Range", key=b"k", serializable=True)
    assert (response.header.revision, response.count) == (revision, 1)


async def test_restarted_agent_serves_serializable_range_without_leader(
    etcd: Etcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    await etcd.call("Put", key=b"k")
    etcd.cluster = Backend(etcd.requests, etcd.cluster.authorizers)
    lose_leader(etcd, monkeypatch)
    assert (await etcd.call("Range", key=b"k", serializable=True)).count == 1


async def test_transaction_needs_no_leader_if_all_its_ranges_are_serializable(
    etcd: Etcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    await etcd.call("Put", key=b"k")
    lose_leader(etcd, monkeypatch)
    serializable, linearizable = ({"request_range": {"key": b"k", "serializable": flag}} for flag in (True, False))
    assert (await etcd.call("Txn", success=[serializable])).responses[0].response_range.count == 1
    for fields in ({"success": [serializable], "failure": [linearizable]}, {"compare": [{"key": b"k"}]}):
        with pytest.raises(EtcdError, match="no leader"):
            await etcd.call("Txn", **fields)
