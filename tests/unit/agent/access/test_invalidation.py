"""The agent reads a token's permissions again only if that token has changed."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest
from msgspec.structs import replace

from coordd.client import request_types
from coordd.errors import DeniedError, NoLeaderError
from coordd.messages import acl_query
from coordd.messages.acl import AclConfigure, AclSetToken
from coordd.messages.client import Read, ReadResult, ReplyBody, Request, SeenView, Subscribe, View
from coordd.messages.command import AclBootstrap, AclDeleteToken, AclPutPolicy, AclPutToken
from coordd.messages.query import KvList, ResolveToken, TokenRules
from coordd.messages.results import TokenChanges
from coordd_agent.access import authorizers as authorizers_module
from coordd_agent.access import invalidation
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.access.invalidation import Invalidator
from coordd_agent.access.tokens import OwnToken
from coordd_agent.requests.dispatch import Requests
from coordd_agent.views.table import Subscriptions
from tests.support.waiting import eventually
from tests.unit.agent.support.cluster import SETTLE_S, UnitCluster, secret_hash


def token(name: str, *policies: str) -> AclPutToken:
    return AclPutToken(name, secret_hash(name), policies)


def ignore_query_fields(request: Request) -> Request | None:
    """Make the views of `ResolveToken` name no tokens."""
    if isinstance(request.body, Subscribe) and isinstance(request.body.query, ResolveToken):
        return replace(request, body=replace(request.body, query=ResolveToken()))
    return None


class TokenComponents:
    """The components of an agent that cache permissions."""

    def __init__(self, cluster: UnitCluster) -> None:
        self.cluster = cluster
        self.fleet_size = 0
        cluster.agent_client.token = "own"
        self.cluster.state.done(AclBootstrap("root", secret_hash("root")))
        for command in (AclPutPolicy("web", "{}"), token("own"), token("a", "web"), token("b")):
            self.cluster.state.done(command)
        self.authorizers = Authorizers(cluster.agent_client)
        self.own = OwnToken(cluster.agent_client, on_answer=lambda: None)

    async def lookups(self, *secrets: str) -> int:
        """Return how many tokens were resolved since the last call, after using these secrets."""
        for secret in secrets:
            await self.authorizers.of(secret)
        count = sum(isinstance(query, ResolveToken) for query in self.cluster.proxy.queries)
        self.cluster.proxy.requests.clear()
        return count


@contextlib.asynccontextmanager
async def running(cluster: UnitCluster, *, is_unnamed: bool = False) -> AsyncIterator[TokenComponents]:
    async def on_change() -> None:
        pass

    agent = TokenComponents(cluster)
    cluster.proxy.on_request = ignore_query_fields if is_unnamed else None
    tasks = asyncio.gather(
        Invalidator(cluster.agent_client, agent.authorizers, agent.own, on_change, lambda: agent.fleet_size).run(),
        agent.own.run(),
    )
    try:
        await eventually(lambda: agent.own.state != "unknown")
        await asyncio.sleep(SETTLE_S)
        await agent.lookups("a", "b")
        yield agent
    finally:
        tasks.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await tasks


@pytest.fixture(autouse=True)
def _no_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authorizers_module, "CACHE_TTL_S", 1e6)
    monkeypatch.setattr(authorizers_module, "CHANGED_WAIT_S", 1e6)
    monkeypatch.setattr(invalidation, "LAG_S", 1e6)


async def test_only_changed_tokens_are_resolved_again(cluster: UnitCluster) -> None:
    async with running(cluster) as agent:
        for command in (token("new"), AclDeleteToken("new")):
            await cluster.apply(command)
        assert await agent.lookups("a", "b") == 0
        await cluster.apply(AclPutPolicy("web", '{"key": {"k": "read"}}'))
        assert await agent.lookups("a", "b") == 1
        assert (await agent.authorizers.of("a")).allows("key", "k", "read")


@pytest.mark.parametrize("is_unnamed", [False, True])
async def test_revocation_does_not_wait_for_the_cache_to_expire(cluster: UnitCluster, is_unnamed: bool) -> None:
    async with running(cluster, is_unnamed=is_unnamed) as agent:
        await cluster.apply(AclDeleteToken("a"))
        with pytest.raises(DeniedError):
            await agent.authorizers.of("a")


def answer_from_empty_state(cluster: UnitCluster, *, has_leader: bool = True) -> None:
    """Answer stale lookups and subscriptions as a server does that has not caught up after losing its disk."""
    disabled = TokenRules("", enabled=False, management=False, rules=(), changes=TokenChanges(0, 0, ()))

    def on_reply(request: Request, reply: ReplyBody) -> ReplyBody | NoLeaderError:
        if isinstance(reply, View) and isinstance(reply.value, TokenRules):
            return replace(reply, value=disabled)
        if not isinstance(request.body, Read) or not isinstance(request.body.query, ResolveToken):
            return reply
        if request.body.consistency == "stale":
            return ReadResult(1, disabled, age_ms=-1, known_leader=False)
        return reply if has_leader else NoLeaderError("no quorum")

    cluster.proxy.on_reply = on_reply


@pytest.mark.parametrize("has_leader", [True, False])
async def test_server_with_an_empty_state_does_not_open_the_agent(cluster: UnitCluster, has_leader: bool) -> None:
    async with running(cluster) as agent:
        answer_from_empty_state(cluster, has_leader=has_leader)
        await cluster.apply(AclPutPolicy("web", '{"key": {"k": "read"}}'))
        assert agent.authorizers.enabled
        assert not (await agent.authorizers.of("a")).unrestricted
        for authorizers in (agent.authorizers, Authorizers(cluster.agent_client)):
            with pytest.raises(DeniedError if has_leader else NoLeaderError):
                await authorizers.of("invented")


async def test_agent_follows_when_access_control_is_turned_off(cluster: UnitCluster) -> None:
    async with running(cluster) as agent:
        await cluster.apply(AclConfigure("deny", disabled=True))
        assert (await agent.authorizers.of("a")).unrestricted
        assert agent.authorizers.enabled is False


async def test_own_token_is_followed_through_deletion_and_creation(cluster: UnitCluster) -> None:
    async with running(cluster) as agent:
        await cluster.apply(AclDeleteToken("own"))
        await eventually(lambda: agent.own.state == "denied")
        await cluster.apply(token("own"))
        await eventually(lambda: agent.own.state == "valid")


async def test_unknown_secret_works_once_its_token_is_created(cluster: UnitCluster) -> None:
    async def is_known() -> bool:
        with contextlib.suppress(DeniedError):
            return await agent.authorizers.of("later") is not None
        return False

    async with running(cluster) as agent, asyncio.timeout(20):
        assert (acl_query.OwnToken(), "") not in cluster.proxy.subscriptions
        assert not await is_known()
        await eventually(lambda: (acl_query.OwnToken(), "") in cluster.proxy.subscriptions)
        assert not await is_known()
        await cluster.apply(token("later"))
        while not await is_known():  # noqa: ASYNC110  the condition is a coroutine
            await asyncio.sleep(0.001)


async def test_new_tokens_are_followed_only_for_a_while(cluster: UnitCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(invalidation, "UNKNOWN_TOKENS_S", 0.0)
    async with running(cluster) as agent:
        with pytest.raises(DeniedError):
            await agent.authorizers.of("later")
        await eventually(lambda: all(entry.at < 0 for entry in agent.authorizers._unverified.entries.values()))
        await eventually(lambda: (acl_query.OwnToken(), "") not in cluster.proxy.subscriptions)


@pytest.mark.parametrize("revocation", [AclDeleteToken("a"), AclPutPolicy("web", "{}")], ids=["token", "permission"])
async def test_only_the_leader_lifts_a_denial(cluster: UnitCluster, revocation: AclDeleteToken | AclPutPolicy) -> None:
    async def may_read() -> bool:
        agent.authorizers.forget()
        with contextlib.suppress(DeniedError):
            return (await agent.authorizers.of("a")).allows("key", "k", "read")
        return False

    def from_outdated_server(request: Request) -> ReplyBody | NoLeaderError | None:
        if not isinstance(request.body, Read):
            return None
        return outdated if request.body.consistency == "stale" else NoLeaderError("no quorum")

    agent, grant = TokenComponents(cluster), AclPutPolicy("web", '{"key": {"k": "read"}}')
    await cluster.apply(grant)
    lookup = Read(ResolveToken(with_changes=True), "stale")
    outdated = await cluster.agent_client.ask(request_types.relay(lookup, "a", 5.0))
    assert await may_read()
    await cluster.apply(revocation)
    assert not await may_read()
    cluster.proxy.on_request = from_outdated_server
    assert [await may_read(), await may_read()] == [False, False]
    cluster.proxy.on_request = None
    for command in (grant, token("a", "web")):
        await cluster.apply(command)
    assert await may_read()


def lose_quorum(request: Request) -> NoLeaderError | None:
    needs_leader = isinstance(request.body, Read) and request.body.consistency != "stale"
    return NoLeaderError("no quorum") if needs_leader else None


async def deny_then_create(cluster: UnitCluster) -> tuple[Requests, Subscriptions]:
    """Leave the agent with a cached denial of the token `later`, which the server knows."""
    authorizers = TokenComponents(cluster).authorizers
    with pytest.raises(DeniedError):
        await authorizers.of("later")
    await cluster.apply(token("later"))
    authorizers.forget_unknown()
    subscriptions = Subscriptions(cluster.agent_client, cluster.spawn, authorizers)
    return Requests(cluster.agent_client, subscriptions, authorizers, None, cluster.spawn), subscriptions


@pytest.mark.parametrize("path", ["ask", "cached", "subscribe", "poll", "wait_at_server"])
async def test_denied_token_reads_nothing_without_a_leader(cluster: UnitCluster, path: str) -> None:
    requests, subscriptions = await deny_then_create(cluster)
    cluster.proxy.on_request = lose_quorum
    query = KvList("")
    reads: dict[str, Callable[[], Awaitable[object]]] = {
        "ask": lambda: requests.ask(Read(query, "stale"), "later", 5.0),
        "cached": lambda: requests.cached(query, "later", 5.0),
        "subscribe": lambda: anext(subscriptions.subscribe(query, token="later")),
        "poll": lambda: requests.ask(Read(query, seen=SeenView()), "later", 5.0),
        "wait_at_server": lambda: requests.wait_at_server(Read(query, "stale"), "later", 5.0),
    }
    with pytest.raises(DeniedError):
        await reads[path]()


async def test_token_that_the_leader_has_served_is_not_denied_in_an_outage(cluster: UnitCluster) -> None:
    requests, _ = await deny_then_create(cluster)
    await requests.ask(Read(KvList("")), "later", 5.0)
    await asyncio.sleep(SETTLE_S)
    cluster.proxy.on_request = lose_quorum
    assert isinstance(await requests.ask(Read(KvList(""), "stale"), "later", 5.0), ReadResult)


async def test_token_that_the_leader_has_served_can_subscribe_at_once(cluster: UnitCluster) -> None:
    authorizers = TokenComponents(cluster).authorizers  # not notified of new tokens, as in a remote datacenter
    with pytest.raises(DeniedError):
        await authorizers.of("later")
    await cluster.apply(token("later"))
    subscriptions = Subscriptions(cluster.agent_client, cluster.spawn, authorizers)
    requests = Requests(cluster.agent_client, subscriptions, authorizers, None, cluster.spawn)
    await requests.ask(Read(KvList("")), "later", 5.0)
    async with contextlib.aclosing(subscriptions.subscribe(KvList(""), token="later")) as views:
        await anext(views)


async def test_expired_token_is_refused_without_a_notification(cluster: UnitCluster) -> None:
    agent = TokenComponents(cluster)
    await cluster.apply(AclSetToken("brief", secret_hash("brief"), expires=int((time.time() + 3) * 1e9)))
    await agent.authorizers.of("brief")
    await asyncio.sleep(4)
    with pytest.raises(DeniedError):
        await agent.authorizers.of("brief")


@pytest.mark.parametrize("is_unnamed", [False, True], ids=["named", "unnamed"])
async def test_failed_background_lookup_removes_nothing_and_is_retried(cluster: UnitCluster, is_unnamed: bool) -> None:
    secret = "long" * 50
    async with running(cluster, is_unnamed=is_unnamed) as agent:
        await cluster.apply(AclPutToken("long", secret_hash(secret)))
        await agent.authorizers.of(secret)
        cluster.proxy.on_reply = lambda request, reply: NoLeaderError("") if isinstance(request.body, Read) else reply
        await cluster.apply(AclDeleteToken("long"))
        await asyncio.sleep(20)
        assert all(agent.authorizers.known(cached) for cached in ("a", "b", secret))
        cluster.proxy.on_reply = None
        await asyncio.sleep(60)
        assert [agent.authorizers.is_denied(cached) for cached in ("a", "b", secret)] == [False, False, True]
        await agent.lookups()
        await asyncio.sleep(60)
        assert not {"a", "b", secret} & {request.token for request in cluster.proxy.requests}


@pytest.mark.parametrize("is_unnamed", [False, True], ids=["named", "unnamed"])
async def test_large_fleet_delays_only_lookups_of_unnamed_tokens(cluster: UnitCluster, is_unnamed: bool) -> None:
    async with running(cluster, is_unnamed=is_unnamed) as agent:
        agent.fleet_size = 10**9
        await cluster.apply(AclDeleteToken("a"))
        await asyncio.sleep(5)
        assert agent.authorizers.is_denied("a") != is_unnamed
