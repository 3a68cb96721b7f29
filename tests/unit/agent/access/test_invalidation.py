"""The agent reads a token's permissions again only if that token has changed."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator
from hashlib import sha256

import pytest

from coordd.errors import DeniedError
from coordd.messages import acl_query
from coordd.messages.client import Read, View
from coordd.messages.command import AclBootstrap, AclDeleteToken, AclPutPolicy, AclPutToken
from coordd.messages.query import Query, ResolveToken
from coordd_agent.access import authorizers as authorizers_module
from coordd_agent.access import invalidation
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.access.invalidation import Invalidator
from coordd_agent.access.tokens import OwnToken
from tests.unit.agent.consul.served import StateCluster
from tests.unit.agent.fakes import eventually


def token(name: str, *policies: str) -> AclPutToken:
    return AclPutToken(name, sha256(name.encode()).digest(), policies)


class Cluster(StateCluster):
    is_old = False
    handled = 0
    """The index of the last view of `ResolveToken` that the agent has handled."""

    async def subscribe(self, query: Query, *, token: str | None = None) -> AsyncGenerator[View]:
        known = ResolveToken() if self.is_old and isinstance(query, ResolveToken) else query
        async with contextlib.aclosing(super().subscribe(known, token=token)) as views:
            async for view in views:
                yield view
                if isinstance(query, ResolveToken):
                    self.handled = view.index


class Agent:
    def __init__(self) -> None:
        self.cluster = Cluster()
        self.cluster.token = "own"
        self.cluster.world.done(AclBootstrap("root", sha256(b"root").digest()))
        for command in (AclPutPolicy("web", "{}"), token("own"), token("a", "web"), token("b")):
            self.cluster.world.done(command)
        self.authorizers = Authorizers(self.cluster)
        self.own = OwnToken(self.cluster, on_answer=lambda: None)

    async def settle(self) -> None:
        await eventually(lambda: self.cluster.handled == self.cluster.world.index and self.own.state != "unknown")

    async def lookups(self, *secrets: str) -> int:
        """Return how many tokens were resolved since the last call, after using these secrets."""
        for secret in secrets:
            await self.authorizers.of(secret)
        bodies, self.cluster.bodies = self.cluster.bodies, []
        return sum(isinstance(body, Read) and isinstance(body.query, ResolveToken) for body in bodies)


@contextlib.asynccontextmanager
async def running(*, is_old: bool = False) -> AsyncIterator[Agent]:
    async def on_change() -> None:
        pass

    agent = Agent()
    agent.cluster.is_old = is_old
    tasks = asyncio.gather(Invalidator(agent.cluster, agent.authorizers, agent.own, on_change).run(), agent.own.run())
    try:
        await agent.settle()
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


async def test_only_changed_tokens_are_resolved_again() -> None:
    async with running() as agent:
        for command in (token("new"), AclDeleteToken("new")):
            await agent.cluster.apply(command)
            await agent.settle()
        assert await agent.lookups("a", "b") == 0
        await agent.cluster.apply(AclPutPolicy("web", '{"key": {"k": "read"}}'))
        await agent.settle()
        assert await agent.lookups("a", "b") == 1
        assert (await agent.authorizers.of("a")).allows("key", "k", "read")


@pytest.mark.parametrize("is_old", [False, True])
async def test_revocation_does_not_wait_for_the_cache_to_expire(is_old: bool) -> None:
    async with running(is_old=is_old) as agent:
        await agent.cluster.apply(AclDeleteToken("a"))
        await agent.settle()
        with pytest.raises(DeniedError):
            await agent.authorizers.of("a")


async def test_own_token_is_followed_through_deletion_and_creation() -> None:
    async with running() as agent:
        await agent.cluster.apply(AclDeleteToken("own"))
        await eventually(lambda: agent.own.state == "denied")
        await agent.cluster.apply(token("own"))
        await eventually(lambda: agent.own.state == "valid")


async def test_unknown_secret_works_once_its_token_is_created() -> None:
    async def is_known() -> bool:
        with contextlib.suppress(DeniedError):
            return await agent.authorizers.of("later") is not None
        return False

    async with running() as agent, asyncio.timeout(20):
        assert (acl_query.OwnToken(), "") not in agent.cluster.subscribed
        assert not await is_known()
        await eventually(lambda: (acl_query.OwnToken(), "") in agent.cluster.subscribed)
        assert not await is_known()
        await agent.cluster.apply(token("later"))
        while not await is_known():  # noqa: ASYNC110  the condition is a coroutine
            await asyncio.sleep(0.001)


async def test_new_tokens_are_followed_only_for_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(invalidation, "UNKNOWN_TOKENS_S", 0.0)
    async with running() as agent:
        with pytest.raises(DeniedError):
            await agent.authorizers.of("later")
        await eventually(lambda: all(entry.at < 0 for entry in agent.authorizers._unverified.entries.values()))
        await eventually(lambda: (acl_query.OwnToken(), "") not in agent.cluster.subscribed)
