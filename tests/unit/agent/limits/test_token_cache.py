"""The cache of permissions under invented tokens and a hanging server."""

import asyncio
import contextlib
import hashlib
import tracemalloc
from types import SimpleNamespace
from typing import Any, cast

import pytest

from coordd.client import ClientRequest
from coordd.errors import BusyError, DeniedError, NoLeaderError
from coordd.messages.client import Read
from coordd.messages.command import AclBootstrap
from coordd_agent.access import authorizers as authorizers_module
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.httpserver.rate_limit import RateLimiter
from coordd_agent.httpserver.tls import common_name
from tests.unit.agent.consul.served import StateCluster
from tests.unit.agent.fakes import eventually


class PausableCluster(StateCluster):
    """Answers only while `running` is set. `received` has the token of each request."""

    def __init__(self, *, acl: bool = True) -> None:
        super().__init__()
        self.running = asyncio.Event()
        self.running.set()
        self.received: list[str | None] = []
        if acl:
            self.enable_acl()

    def enable_acl(self) -> None:
        self.world.done(AclBootstrap("management", hashlib.sha256(b"root").digest()))

    async def ask(self, ask: ClientRequest[Any]) -> Any:
        self.received.append(ask.token)
        await self.running.wait()
        return await super().ask(ask)


@pytest.mark.parametrize(("acl", "token"), [(True, "root"), (False, "root"), (False, "never seen")])
async def test_hanging_server_does_not_block_known_permissions(
    monkeypatch: pytest.MonkeyPatch, acl: bool, token: str
) -> None:
    cluster = PausableCluster(acl=acl)
    authorizers = Authorizers(cluster)
    await authorizers.of("root")
    monkeypatch.setattr(authorizers_module, "CACHE_TTL_S", -1.0)
    cluster.running.clear()
    async with asyncio.timeout(10):
        for _ in range(100):
            assert (await authorizers.of(token)).unrestricted
    assert cluster.received == ["root", token], "all requests share one lookup"


async def test_lookup_completes_in_the_background(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authorizers_module, "CHANGED_WAIT_S", 0.0)
    cluster = PausableCluster()
    authorizers = Authorizers(cluster)
    await authorizers.of("root")
    authorizers.forget()
    cluster.running.clear()
    assert (await asyncio.wait_for(authorizers.of("root"), 10)).unrestricted
    cluster.fault = DeniedError("ACL token not found")
    cluster.running.set()
    await eventually(lambda: authorizers.known("root") is None)
    with pytest.raises(DeniedError):
        await authorizers.of("root")


@pytest.mark.parametrize("acl", [True, False])
async def test_lookup_after_a_change_waits_longer(monkeypatch: pytest.MonkeyPatch, acl: bool) -> None:
    monkeypatch.setattr(authorizers_module, "REFRESH_WAIT_S", 0.0)
    monkeypatch.setattr(authorizers_module, "CHANGED_WAIT_S", 3600.0)
    cluster = PausableCluster(acl=acl)
    authorizers = Authorizers(cluster)
    await authorizers.of("root")
    cluster.fault = DeniedError("ACL token not found")
    authorizers.forget()
    with pytest.raises(DeniedError):
        await authorizers.of("root")


async def test_invented_tokens_do_not_evict_valid_ones() -> None:
    cluster = PausableCluster()
    authorizers = Authorizers(cluster)
    await authorizers.of("root")
    for number in range(1100):
        with contextlib.suppress(DeniedError):
            await authorizers.of(f"invented {number}")
    cluster.fault = NoLeaderError("away")
    authorizers.forget()
    assert (await authorizers.of("root")).unrestricted


async def test_token_seen_without_acl_is_not_management_afterwards() -> None:
    cluster = PausableCluster(acl=False)
    authorizers = Authorizers(cluster)
    await authorizers.of("invented")
    cluster.enable_acl()
    await authorizers.of("root")
    authorizers.forget()
    assert not authorizers.is_management("invented")
    cluster.fault = NoLeaderError("away")
    with pytest.raises(NoLeaderError):
        await authorizers.of("invented")


async def test_lookups_of_unknown_tokens_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authorizers_module, "MAX_LOOKUPS", 2)
    cluster = PausableCluster()
    authorizers = Authorizers(cluster)
    await authorizers.of("root")
    cluster.running.clear()
    lookups = [asyncio.ensure_future(authorizers.of(token)) for token in ("a", "b", "c")]
    with pytest.raises(BusyError):
        await lookups[2]
    authorizers.forget()
    cluster.running.set()
    assert (await authorizers.of("root")).unrestricted
    errors = await asyncio.gather(*lookups[:2], return_exceptions=True)
    assert [type(error) for error in errors] == [DeniedError, DeniedError]


@pytest.mark.parametrize("length", [2000, 16_000])
async def test_long_tokens_are_not_kept(length: int) -> None:
    cluster = PausableCluster()
    authorizers, rates = Authorizers(cluster), RateLimiter(10, lambda token: False)
    await authorizers.of("root")
    tracemalloc.start()
    try:
        for number in range(200):
            token = str(number).ljust(length, "x")
            rates.allow(token, "")
            with contextlib.suppress(DeniedError):
                await authorizers.of(token)
            cluster.received.clear()
            cluster.bodies.clear()
        kept = sum(trace.size for trace in tracemalloc.take_snapshot().traces if trace.size >= length)
    finally:
        tracemalloc.stop()
    assert kept < 100 * length


@pytest.mark.parametrize(("names", "user"), [(["kube"], "kube"), (["kube", "app"], ""), ([], "")])
def test_certificate_needs_exactly_one_common_name(names: list[str], user: str) -> None:
    certificate = {"subject": [(("commonName", name),) for name in names]}
    transport = SimpleNamespace(get_extra_info=lambda name: SimpleNamespace(getpeercert=lambda: certificate))
    assert common_name(cast(Any, transport)) == user


async def test_deleted_token_is_refused_while_the_leader_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authorizers_module, "CHANGED_WAIT_S", 0.0)
    cluster = PausableCluster()
    authorizers = Authorizers(cluster)
    await authorizers.of("root")
    leader_asked, leader_timed_out = asyncio.Event(), asyncio.Event()

    async def ask(ask: ClientRequest[Any]) -> Any:
        if isinstance(ask.body, Read) and ask.body.consistency == "stale":
            raise DeniedError("ACL token not found")
        leader_asked.set()
        await leader_timed_out.wait()
        raise NoLeaderError("no leader")

    monkeypatch.setattr(cluster, "ask", ask)
    authorizers.forget()
    first = asyncio.ensure_future(authorizers.of("root"))
    await leader_asked.wait()
    second = asyncio.ensure_future(authorizers.of("root"))
    await asyncio.wait([second], timeout=0.05)
    leader_timed_out.set()
    await asyncio.gather(first, return_exceptions=True)
    with pytest.raises(DeniedError):
        await second
