"""The cache of permissions under invented tokens and a hanging server."""

import asyncio
import contextlib
import tracemalloc
from types import SimpleNamespace
from typing import Any, cast

import pytest

from coordd.errors import BusyError, DeniedError, NoLeaderError
from coordd.messages.client import Read, ReplyBody, Request
from coordd.messages.command import AclBootstrap
from coordd_agent.access import authorizers as authorizers_module
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.httpserver.rate_limit import RateLimiter
from coordd_agent.httpserver.tls import common_name
from tests.support.waiting import eventually
from tests.unit.agent.support.cluster import UnitCluster, secret_hash


def enable_acls(cluster: UnitCluster) -> None:
    cluster.state.done(AclBootstrap("management", secret_hash("root")))


async def knowing_root(cluster: UnitCluster, *, acl: bool = True) -> Authorizers:
    if acl:
        enable_acls(cluster)
    authorizers = Authorizers(cluster.agent_client)
    await authorizers.of("root")
    return authorizers


@pytest.mark.parametrize(("acl", "token"), [(True, "root"), (False, "root"), (False, "never seen")])
async def test_hanging_server_does_not_block_known_permissions(
    cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch, acl: bool, token: str
) -> None:
    authorizers = await knowing_root(cluster, acl=acl)
    monkeypatch.setattr(authorizers_module, "CACHE_TTL_S", -1.0)
    cluster.proxy.pause()
    async with asyncio.timeout(10):
        for _ in range(100):
            assert (await authorizers.of(token)).unrestricted
    assert [request.token for request in cluster.proxy.requests] == ["root", token], "all requests share one lookup"


async def test_lookup_completes_in_the_background(cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authorizers_module, "CHANGED_WAIT_S", 0.0)
    authorizers = await knowing_root(cluster)
    authorizers.forget()
    cluster.proxy.pause()
    assert (await asyncio.wait_for(authorizers.of("root"), 10)).unrestricted
    cluster.proxy.error = DeniedError("ACL token not found")
    cluster.proxy.resume()
    await eventually(lambda: authorizers.known("root") is None)
    with pytest.raises(DeniedError):
        await authorizers.of("root")


@pytest.mark.parametrize("acl", [True, False])
async def test_lookup_after_a_change_waits_longer(
    cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch, acl: bool
) -> None:
    monkeypatch.setattr(authorizers_module, "REFRESH_WAIT_S", 0.0)
    monkeypatch.setattr(authorizers_module, "CHANGED_WAIT_S", 3600.0)
    authorizers = await knowing_root(cluster, acl=acl)
    cluster.proxy.error = DeniedError("ACL token not found")
    authorizers.forget()
    with pytest.raises(DeniedError):
        await authorizers.of("root")


@pytest.mark.slow
async def test_invented_tokens_do_not_evict_valid_ones(cluster: UnitCluster) -> None:
    authorizers = await knowing_root(cluster)
    for number in range(1100):
        with contextlib.suppress(DeniedError):
            await authorizers.of(f"invented {number}")
    await cluster.disconnect()
    authorizers.forget()
    assert (await authorizers.of("root")).unrestricted


async def test_token_seen_without_acl_is_not_management_afterwards(cluster: UnitCluster) -> None:
    authorizers = Authorizers(cluster.agent_client)
    await authorizers.of("invented")
    enable_acls(cluster)
    await authorizers.of("root")
    authorizers.forget()
    assert not authorizers.is_management("invented")
    await cluster.disconnect()
    with pytest.raises(NoLeaderError):
        await authorizers.of("invented")


async def test_lookups_of_unknown_tokens_are_bounded(cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authorizers_module, "MAX_LOOKUPS", 2)
    authorizers = await knowing_root(cluster)
    cluster.proxy.pause()
    lookups = [asyncio.ensure_future(authorizers.of(token)) for token in ("a", "b", "c")]
    with pytest.raises(BusyError):
        await lookups[2]
    authorizers.forget()
    cluster.proxy.resume()
    assert (await authorizers.of("root")).unrestricted
    errors = await asyncio.gather(*lookups[:2], return_exceptions=True)
    assert [type(error) for error in errors] == [DeniedError, DeniedError]


@pytest.mark.slow
@pytest.mark.parametrize("length", [2000, 16_000])
async def test_long_tokens_are_not_kept(cluster: UnitCluster, length: int) -> None:
    authorizers, rates = await knowing_root(cluster), RateLimiter(10, lambda token: False)
    tracemalloc.start()
    try:
        for number in range(200):
            token = str(number).ljust(length, "x")
            rates.allow(token, "")
            with contextlib.suppress(DeniedError):
                await authorizers.of(token)
            cluster.proxy.requests.clear()
        kept = sum(trace.size for trace in tracemalloc.take_snapshot().traces if trace.size >= length)
    finally:
        tracemalloc.stop()
    assert kept < 100 * length


@pytest.mark.parametrize(("names", "user"), [(["kube"], "kube"), (["kube", "app"], ""), ([], "")])
def test_certificate_needs_exactly_one_common_name(names: list[str], user: str) -> None:
    certificate = {"subject": [(("commonName", name),) for name in names]}
    transport = SimpleNamespace(get_extra_info=lambda name: SimpleNamespace(getpeercert=lambda: certificate))
    assert common_name(cast(Any, transport)) == user


async def test_deleted_token_is_refused_while_the_leader_hangs(
    cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(authorizers_module, "CHANGED_WAIT_S", 0.0)
    authorizers = await knowing_root(cluster)
    cluster.proxy.requests.clear()

    def answer(request: Request, reply: ReplyBody) -> DeniedError | None:
        is_stale = isinstance(request.body, Read) and request.body.consistency == "stale"
        return DeniedError("ACL token not found") if is_stale else None

    cluster.proxy.on_reply = answer
    authorizers.forget()
    first = asyncio.ensure_future(authorizers.of("root"))
    await eventually(lambda: any(body.consistency != "stale" for body in cluster.proxy.bodies))
    second = asyncio.ensure_future(authorizers.of("root"))
    await asyncio.gather(first, return_exceptions=True)
    with pytest.raises(DeniedError):
        await second
