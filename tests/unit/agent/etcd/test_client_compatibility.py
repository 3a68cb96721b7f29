"""Responses that etcd's clients depend on: re-authentication, status, versions and health checks."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import cast

import pytest

from coordd.access.sealing import hash_of
from coordd.errors import NoLeaderError
from coordd.messages.client import InfoRequest
from coordd.messages.command import AclPutPolicy, AclPutToken
from coordd_agent.etcd import health
from coordd_agent.etcd.caller import Caller
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.gateway import JsonGateway
from coordd_agent.etcd.connection.server import METHODS
from coordd_agent.etcd.errors import NOT_FOUND, EtcdError
from coordd_agent.etcd.probes import Probes
from coordd_agent.httpserver.cross_origin import CrossOriginGuard
from coordd_agent.httpserver.reply import await_reply
from coordd_agent.httpserver.request import Incoming
from tests.unit.agent.etcd.served import EtcdApi, ask, enable_auth


@pytest.fixture(autouse=True)
def uncached_health(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "CACHE_TTL_S", 0)


async def get(etcd: EtcdApi, target: str) -> tuple[int, bytes]:
    path, _, query = target.encode().partition(b"?")
    probes = Probes(etcd.backend, JsonGateway(etcd.backend, {}, CrossOriginGuard(())))
    reply = await await_reply(probes.answer(Incoming("GET", path, query)))
    return reply.status, cast(bytes, reply.body)


async def test_authenticate_ignores_an_attached_invalid_token(etcd: EtcdApi) -> None:
    """Clients from 3.6 on keep their old token while they log in again."""
    old_token = await enable_auth(etcd)
    await etcd.call("UserChangePassword", old_token, name="root", password="new")
    with pytest.raises(EtcdError, match="authentication failed"):
        await etcd.call("Authenticate", old_token, name="root", password="r")
    new_token = (await etcd.call("Authenticate", old_token, name="root", password="new")).token
    await etcd.call("Put", new_token, key=b"a")
    with pytest.raises(EtcdError, match="invalid auth token"):
        await etcd.call("Put", old_token, key=b"a")


async def test_authenticate_ignores_an_invalid_default_token(etcd: EtcdApi) -> None:
    token = await enable_auth(etcd)
    etcd.backend.default_token = lambda: "deleted"
    assert await etcd.login("root", "r") == token


async def test_tokens_are_ignored_while_access_control_is_off(etcd: EtcdApi) -> None:
    token = await enable_auth(etcd)
    lease = (await etcd.call("LeaseGrant", token, TTL=60)).ID
    await etcd.call("AuthDisable", token)
    for shown in (token, "never valid"):
        await etcd.call("Put", shown, key=b"a", lease=lease)
        assert (await etcd.call("LeaseKeepAlive", shown, ID=lease)).TTL == 60
        with pytest.raises(EtcdError, match="authentication is not enabled"):
            await etcd.call("Authenticate", shown, name="root", password="r")


async def test_version_satisfies_kubeadm(etcd: EtcdApi) -> None:
    assert json.loads((await get(etcd, "/version"))[1]) == {"etcdserver": "3.5.24", "etcdcluster": "3.5.0"}
    assert (await etcd.call("Status")).version == "3.5.24"


async def test_status_reports_a_lost_leader(etcd: EtcdApi) -> None:
    await etcd.call("Put", key=b"a")  # registers the client, which would raise the index later
    before = await etcd.call("Status")
    assert (before.leader, list(before.errors)) == (before.header.member_id, [])
    etcd.proxy.error = NoLeaderError("no quorum")
    status = await etcd.call("Status")
    assert (status.leader, list(status.errors)) == (0, ["etcdserver: no leader"])
    assert (status.header, status.raftIndex) == (before.header, before.raftIndex)
    etcd.proxy.error = None
    assert await etcd.call("Status") == before


async def test_status_works_before_any_server_was_reached(etcd: EtcdApi) -> None:
    etcd.proxy.error = NoLeaderError("no server can be reached")
    status = await etcd.call("Status")
    assert (status.leader, list(status.errors)) == (0, ["etcdserver: no leader"])


async def test_stream_errors_have_the_fields_of_etcd_3_5(etcd: EtcdApi) -> None:
    reply = await ask(etcd, "lease/keepalive", b'{"ID":7}{"ID":"x"}')
    first, last = [json.loads(line) async for line in cast(AsyncIterator[bytes], reply.body)]
    assert first["result"]["ID"] == "7"
    error = last["error"]
    assert (error["grpc_code"], error["http_code"], error["http_status"]) == (2, 500, "Internal Server Error")
    assert (error["code"], error["error"]) == (2, error["message"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("target", "without_leader", "without_servers"),
    [
        ("/readyz", 503, 503),
        ("/readyz?exclude=linearizable_read", 200, 503),
        ("/readyz?exclude=linearizable_read&exclude=serializable_read", 200, 200),
        ("/readyz/linearizable_read", 503, 503),
        ("/readyz/serializable_read", 200, 503),
        ("/readyz/data_corruption", 200, 200),
        ("/readyz/non_learner", 200, 200),
        ("/livez/serializable_read", 200, 200),
    ],
)
async def test_individual_probes(etcd: EtcdApi, target: str, without_leader: int, without_servers: int) -> None:
    assert await get(etcd, target) == (200, b"ok\n")
    etcd.proxy.error = NoLeaderError("no quorum")
    assert (await get(etcd, target))[0] == without_leader
    etcd.backend.connected = lambda: False
    assert (await get(etcd, target))[0] == without_servers


async def test_verbose_probe_names_its_check(etcd: EtcdApi) -> None:
    assert await get(etcd, "/readyz/linearizable_read?verbose") == (200, b"[+]linearizable_read ok\nok\n")
    assert (await get(etcd, "/readyz/unknown"))[0] == 404


async def test_grpc_health_check(etcd: EtcdApi) -> None:
    await enable_auth(etcd)
    assert (await etcd.call("Check")).SerializeToString() == b"\x08\x01"
    with pytest.raises(EtcdError, match="unknown service") as raised:
        await etcd.call("Check", service="other")
    assert raised.value.code == NOT_FOUND


@pytest.mark.parametrize(("service", "response"), [("", b"\x08\x01"), ("other", b"\x08\x03")])
async def test_grpc_health_watch_sends_the_status_and_stays_open(etcd: EtcdApi, service: str, response: bytes) -> None:
    async def requests() -> AsyncIterator[wire.Message]:
        yield wire.HealthCheckRequest(service=service)

    (watch,) = [method for method in METHODS if method.name == "grpc.health.v1.Health/Watch"]
    async with aclosing(watch.run(Caller(etcd.backend, ""), requests())) as responses:
        assert (await anext(responses)).SerializeToString() == response
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(responses), 0.01)


async def test_hash_of_a_revision_does_not_change_with_later_writes(etcd: EtcdApi) -> None:
    for key in (b"a", b"b\xff", b"c"):  # more than one page
        await etcd.call("Put", key=key, value=b"1" * 700_000)
    first = await etcd.call("HashKV")
    await etcd.call("Put", key=b"c", value=b"2")
    assert (await etcd.call("HashKV")).hash != first.hash
    assert (await etcd.call("HashKV", revision=first.header.revision)).hash == first.hash
    assert InfoRequest() not in etcd.proxy.bodies, "followers don't forward it to an unreachable leader"


async def test_hash_of_a_compacted_or_future_revision_is_refused(etcd: EtcdApi) -> None:
    old, new = [(await etcd.call("Put", key=b"a")).header.revision for _ in range(2)]
    await etcd.call("Compact", revision=new)
    with pytest.raises(EtcdError, match="has been compacted"):
        await etcd.call("HashKV", revision=old)
    with pytest.raises(EtcdError, match="future revision"):
        await etcd.call("HashKV", revision=new + 100)


async def test_hash_requires_the_operator_permission(etcd: EtcdApi) -> None:
    await enable_auth(etcd)
    etcd.state.done(AclPutPolicy("keys", '{"key_prefix": {"": "read"}}'))
    etcd.state.done(AclPutToken("keys", hash_of("keys"), policies=("keys",)))
    with pytest.raises(EtcdError, match="permission denied"):
        await etcd.call("HashKV", "keys")


async def test_operator_without_key_permissions_gets_only_the_current_hash(etcd: EtcdApi) -> None:
    root = await enable_auth(etcd)
    etcd.state.done(AclPutPolicy("operator", '{"operator": "read"}'))
    etcd.state.done(AclPutToken("operator", hash_of("operator"), policies=("operator",)))
    revision = (await etcd.call("Put", root, key=b"a")).header.revision
    assert (await etcd.call("HashKV", "operator")).hash == (await etcd.call("Hash", "operator")).hash
    with pytest.raises(EtcdError, match="permission denied"):
        await etcd.call("HashKV", "operator", revision=revision)
