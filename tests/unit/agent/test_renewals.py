"""The agent's lane for renewals, and etcd's keepalive stream on top of it."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterable
from typing import Any

import pytest

from coordd.errors import BusyError, DeniedError, InvalidError, NoLeaderError, TimedOutError
from coordd.messages.client import Body, Read, Renewed, RenewSession, ReplyBody, Request
from coordd.messages.command import CreateSession
from coordd.messages.local import UpdateTtlCheck
from coordd.messages.query import KvGet
from coordd.messages.renewals import MAX_SESSIONS, Renewal
from coordd_agent.etcd import lease
from coordd_agent.etcd.caller import KEEP_ALIVE, Caller
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.health import Health
from coordd_agent.etcd.keys import session_of
from coordd_agent.requests import dispatch, renewals
from tests.unit.agent.consul.served import AclApi, ConsulApi
from tests.unit.agent.etcd.served import EtcdApi
from tests.unit.agent.support.cluster import UnitCluster
from tests.unit.agent.support.fixtures import StartCluster
from tests.unit.agent.support.gateway import Gateway
from tests.unit.agent.support.proxy import Forward

pytestmark = pytest.mark.slow


class Gate:
    """Holds back requests of one type until `opened` is set."""

    def __init__(self, cluster: UnitCluster, kind: type = RenewSession) -> None:
        self.opened = asyncio.Event()
        self.requests: list[Any] = []
        cluster.proxy.intercept(kind, self._hold)

    async def _hold(self, body: Body, forward: Forward) -> ReplyBody:
        self.requests.append(body)
        await self.opened.wait()
        return await forward(body)


async def settle() -> None:
    await asyncio.sleep(0.002)


def create(cluster: UnitCluster, session: str, ttl_s: int = 10, owner: str = "") -> None:
    cluster.state.done(CreateSession(session, "", "", ttl_s * 1000, 0, "delete", (), owner=owner))


async def new_token(consul: AclApi) -> tuple[str, str]:
    """Return the secret of a token without permissions, and a session that it owns."""
    token = await consul.create("/v1/acl/token")
    create(consul.cluster, session := f"of-{token['AccessorID']}", owner=token["AccessorID"])
    return token["SecretID"], session


async def keepalives(leases: Iterable[int]) -> AsyncIterator[wire.Message]:
    for number in leases:
        yield wire.LeaseKeepAliveRequest(ID=number)


async def responses(etcd: EtcdApi, requests: AsyncIterator[wire.Message]) -> list[tuple[int, int]]:
    caller = Caller(etcd.backend, "", method=KEEP_ALIVE)
    encoded = [response async for response in lease.keep_alive(caller, requests)]
    return [(response.ID, response.TTL) for response in map(wire.LeaseKeepAliveResponse.FromString, encoded)]


async def test_waiting_renewals_of_all_tokens_share_one_request(cluster: UnitCluster) -> None:
    consul = await AclApi(cluster).begin()
    (own_token, first), (other_token, second) = await new_token(consul), await new_token(consul)
    cluster.proxy.requests.clear()
    calls = [
        (RenewSession(first), own_token),
        (RenewSession(second), other_token),
        (RenewSession("gone", (first,)), own_token),
    ] * 2
    replies = await asyncio.gather(*(consul.requests.ask(body, token, 60) for body, token in calls))
    assert replies == [Renewed(10_000), Renewed(10_000), Renewed(0, ("gone",))] * 2
    assert cluster.proxy.bodies == [
        RenewSession("", batch=(Renewal(own_token, (first, "gone")), Renewal(other_token, (second,))))
    ]


async def test_denied_or_invalid_renewal_affects_only_its_caller(cluster: UnitCluster) -> None:
    consul = await AclApi(cluster).begin()
    (own_token, first), (other_token, _) = await new_token(consul), await new_token(consul)
    calls = [
        (first, other_token),
        (first, "unknown"),
        (first, "x" * 5_000),
        ("ü" * 5_000, own_token),
        (first, own_token),
    ]
    pending = (consul.requests.ask(RenewSession(session), token, 60) for session, token in calls)
    replies = await asyncio.gather(*pending, return_exceptions=True)
    assert list(map(type, replies)) == [DeniedError, DeniedError, InvalidError, InvalidError, Renewed]


async def test_renewal_does_not_join_one_that_was_already_sent(cluster: UnitCluster, etcd: EtcdApi) -> None:
    create(cluster, "s")
    gate, calls = Gate(cluster), []
    for _ in range(5):
        calls.append(asyncio.create_task(etcd.requests.ask(RenewSession("s"), "", 60)))
        await settle()
    gate.opened.set()
    assert await asyncio.gather(*calls) == [Renewed(10_000)] * 5
    assert len(gate.requests) == 3, "two were in flight, and the others waited together"


async def test_busy_token_does_not_starve_another(cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(renewals, "MAX_RENEWALS", 8_000)
    monkeypatch.setattr(renewals, "_OVERDUE_S", 600.0)
    consul = await AclApi(cluster).begin()
    (greedy, own), (other, session) = await new_token(consul), await new_token(consul)
    await consul.requests.ask(RenewSession(own), greedy, 60)
    gate = Gate(cluster)
    bodies = [RenewSession(f"{call}", tuple(f"{call}-{n}" for n in range(499))) for call in range(20)]
    flood = [asyncio.create_task(consul.requests.ask(body, greedy, 60)) for body in bodies]
    await settle()
    renewal = asyncio.create_task(consul.requests.ask(RenewSession(session), other, 60))
    await settle()
    gate.opened.set()
    assert await renewal == Renewed(10_000)
    await asyncio.gather(*flood)
    assert Renewal(other, (session,)) in gate.requests[2].batch
    assert max(sum(len(part.sessions) for part in request.batch) for request in gate.requests) <= MAX_SESSIONS


async def test_lost_requests_do_not_block_the_lane(
    cluster: UnitCluster, etcd: EtcdApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(renewals, "_OVERDUE_S", 0.01)
    create(cluster, "s")
    gate = Gate(cluster)
    for _ in range(2):
        outcome = await etcd.requests.renewals.submit(RenewSession("s"), "", time.monotonic() + 60)
        await settle()
    cluster.proxy.intercept(RenewSession, None)
    assert await etcd.requests.ask(RenewSession("s"), "", 60) == Renewed(10_000)
    gate.opened.set()
    await outcome


async def test_renewal_fails_at_its_deadline_or_with_the_clusters_error(cluster: UnitCluster, etcd: EtcdApi) -> None:
    gate = Gate(cluster)
    with pytest.raises(TimedOutError):
        await etcd.requests.ask(RenewSession("s"), "", 0.01)
    gate.opened.set()
    cluster.proxy.error = NoLeaderError("no leader")
    with pytest.raises(NoLeaderError):
        await etcd.requests.ask(RenewSession("s"), "", 60)


async def test_renewals_bypass_the_request_quota(cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dispatch, "MAX_REQUESTS", 4)
    consul = ConsulApi(cluster)
    session = await consul.session(TTL="10s")
    assert (await consul.put("/v1/agent/check/register", {"Name": "beat", "TTL": "10s"})).status == 200
    assert (await consul.put("/v1/agent/check/pass/beat")).status == 200
    gate = Gate(cluster, Read)
    reads = [asyncio.create_task(consul.requests.ask(Read(KvGet(f"{n}")), "", 60)) for n in range(4)]
    await settle()
    with pytest.raises(BusyError):
        await consul.requests.ask(Read(KvGet("more")), "", 60)
    bodies: list[Body | UpdateTtlCheck] = [RenewSession(session), UpdateTtlCheck("beat", "warning", "")]
    for body in bodies:
        await consul.requests.ask(body, "", 60)
    assert consul.agent.registry.checks["beat"].status == "warning"
    assert (await consul.put("/v1/agent/check/pass/beat")).status == 200
    assert (await consul.put(f"/v1/session/renew/{session}")).json[0]["ID"] == session
    gate.opened.set()
    await asyncio.gather(*reads)


def deny_batch(request: Request) -> DeniedError | None:
    return DeniedError("Permission denied") if isinstance(request.body, RenewSession) and request.body.batch else None


@pytest.mark.parametrize("is_batch_denied", [False, True])
@pytest.mark.parametrize("is_remote", [False, True], ids=["local", "remote"])
async def test_consul_renewal_returns_the_session(
    cluster: UnitCluster, start_cluster: StartCluster, is_batch_denied: bool, is_remote: bool
) -> None:
    consul = ConsulApi(cluster)
    cluster.agent_client.token = "the agent's secret"
    there = Gateway(cluster).remotes["dc2"] = ConsulApi(await start_cluster()).cluster
    target, query = (there, "?dc=dc2") if is_remote else (cluster, "")
    target.proxy.on_request = deny_batch if is_batch_denied else None
    for ttl in ("15s", ""):
        session = (await consul.put(f"/v1/session/create{query}", {"Node": "here", "TTL": ttl})).json["ID"]
        renewed = await consul.put(f"/v1/session/renew/{session}{query}")
        assert renewed.json == (await consul.get(f"/v1/session/info/{session}{query}")).json
        assert renewed.json[0]["TTL"] == ttl
        await consul.put(f"/v1/session/destroy/{session}{query}")
        assert (await consul.put(f"/v1/session/renew/{session}{query}")).status == 404


async def test_remote_batch_does_not_carry_the_agents_token(cluster: UnitCluster, start_cluster: StartCluster) -> None:
    consul = ConsulApi(cluster)
    cluster.agent_client.token = "the agent's secret"
    there = Gateway(cluster).remotes["dc2"] = ConsulApi(await start_cluster()).cluster
    await consul.get("/v1/session/list?dc=dc2")
    there.proxy.requests.clear()
    await consul.put("/v1/session/renew/00000000-0000-4000-8000-000000000001?dc=dc2")
    assert [request.token for request in there.proxy.requests] == [""]


@pytest.mark.parametrize("is_batch_denied", [False, True])
async def test_stream_deduplicates_and_keeps_order(cluster: UnitCluster, etcd: EtcdApi, is_batch_denied: bool) -> None:
    cluster.proxy.on_request = deny_batch if is_batch_denied else None
    create(cluster, session_of(1), 10)
    create(cluster, session_of(2), 20)
    assert await responses(etcd, keepalives([2, 1, 3, 0] * 50)) == [(2, 20), (1, 10), (3, 0), (0, 0)] * 50
    sent = [body for body in cluster.proxy.bodies if isinstance(body, RenewSession)]
    assert sent[0].batch == (Renewal("", tuple(map(session_of, (2, 1, 3, 0)))),)
    assert is_batch_denied or len(sent) == 1
    assert not etcd.backend.keepalive_memory


async def test_stream_applies_backpressure(
    cluster: UnitCluster, etcd: EtcdApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lease, "MAX_PIPELINED", 10)
    gate, leases = Gate(cluster), iter(range(1, 101))
    stream = asyncio.create_task(responses(etcd, keepalives(leases)))
    await settle()
    assert next(leases) <= 13
    gate.opened.set()
    assert len(await stream) == 99


async def test_stream_continues_while_the_memory_quota_is_exhausted(cluster: UnitCluster, etcd: EtcdApi) -> None:
    create(cluster, session_of(1))
    etcd.backend.keepalive_memory.maximum = 0
    assert await responses(etcd, keepalives([1, 2, 1])) == [(1, 10), (2, 0), (1, 10)]


async def test_cancelled_stream_releases_its_memory(cluster: UnitCluster, etcd: EtcdApi) -> None:
    gate = Gate(cluster)
    stream = asyncio.create_task(responses(etcd, keepalives(range(1, 10_000))))
    await settle()
    assert etcd.backend.keepalive_memory
    stream.cancel()
    gate.opened.set()
    await settle()
    assert not etcd.backend.keepalive_memory


async def test_backlog_of_a_stream_does_not_delay_other_clients_of_its_token(
    cluster: UnitCluster, etcd: EtcdApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(renewals, "_OVERDUE_S", 600.0)
    gate = Gate(cluster)
    large = asyncio.create_task(responses(etcd, keepalives(range(1, 4_000))))
    await settle()
    small = asyncio.create_task(responses(etcd, keepalives([5_000])))
    await settle()
    gate.opened.set()
    await asyncio.gather(large, small)
    assert session_of(5_000) in gate.requests[2].batch[0].sessions


async def test_probe_counts_replies_to_other_renewals(cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The probe times out, but a renewal succeeds meanwhile. Reporting "no leader" would end the streams of an agent
    that is only overloaded."""
    etcd, timed_out = EtcdApi(cluster), asyncio.Event()

    async def time_out(*arguments: object) -> None:
        await timed_out.wait()
        raise TimedOutError("deadline exceeded")

    monkeypatch.setattr(etcd.requests, "ask", time_out)
    probe = asyncio.create_task(etcd.backend.health.has_leader())
    await settle()
    await etcd.requests.renewals.renew(RenewSession("s"), "", 60)
    timed_out.set()
    assert await probe
    assert not await Health(etcd.requests).has_leader()
