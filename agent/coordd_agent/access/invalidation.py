"""Invalidates cached permissions when the servers report a change. Neither subscription needs a token.

- `ResolveToken` sends a view when a token is deleted or its permissions change, and names the token.
- Creating a token only concerns an agent that has cached its secret as unknown. So the agent
  subscribes to every ACL change (`OwnToken`) only while it has such entries.

Invalidated permissions remain the fallback in an outage, so the agent looks them up without waiting
for a request. Named tokens are looked up at once. The others, and failed lookups, are paced: the
first view of every subscription names no tokens, and a whole fleet may subscribe at the same time.
"""

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable

from coordd.access.token_changes import changed_since
from coordd.backoff import Backoff
from coordd.errors import CoorddError
from coordd.messages import acl_query
from coordd.messages.query import ResolveToken, TokenRules
from coordd.types import Index
from coordd_agent.access.authorizers import Authorizers
from coordd_agent.access.tokens import OwnToken
from coordd_agent.cluster_client import ClusterClient

LAG_S = 0.5
"""Entries are invalidated again after this time: the next server to be queried may not have applied
the change yet."""
UNKNOWN_TOKENS_S = 30.0
"""How long new tokens are followed after a secret was unknown."""
_MIN_RETRY_S, _MAX_RETRY_S = 0.5, 30.0
_FLEET_LOOKUPS_PER_S, _AGENT_LOOKUPS_PER_S = 500, 50
"""The maximum average rates of paced lookups."""
_PASS_DELAY_S = 1.0
"""The wait before each pass over the outdated tokens. It exceeds `LAG_S`, so a change causes one pass."""


class Invalidator:
    def __init__(
        self,
        cluster: ClusterClient,
        authorizers: Authorizers,
        own: OwnToken,
        on_change: Callable[[], Awaitable[None]],
        fleet_size: Callable[[], int] = lambda: 0,
    ) -> None:
        """`on_change` is called after cached permissions were invalidated."""
        self._cluster = cluster
        self._authorizers = authorizers
        self._own = own
        self._on_change = on_change
        self._fleet_size = fleet_size
        self._has_outdated = asyncio.Event()
        self._has_unknown = asyncio.Event()
        authorizers.on_unknown = own.on_unknown = self._has_unknown.set

    async def run(self) -> None:
        await asyncio.gather(self._follow_changes(), self._follow_new_tokens(), self._revalidate())

    async def _follow_changes(self) -> None:
        backoff = Backoff(_MIN_RETRY_S, _MAX_RETRY_S)
        while True:
            seen: Index | None = None
            with contextlib.suppress(CoorddError):
                subscription = self._cluster.subscribe(ResolveToken(with_changes=True, without_rules=True), token="")
                async with contextlib.aclosing(subscription) as views:
                    async for view in views:
                        backoff.reset()
                        if isinstance(rules := view.value, TokenRules):
                            if rules.enabled:  # this server may lag, so only a lookup turns it off
                                self._authorizers.enabled = True
                            # A first view may be from another server, or another cluster.
                            await self._invalidate(changed_since(rules.changes, seen if view.previous else None))
                            seen = rules.changes.until if rules.changes is not None else None
            await asyncio.sleep(backoff.next_with_jitter())

    async def _invalidate(self, tokens: frozenset[int] | None) -> None:
        was_cached = self._forget(tokens)
        asyncio.get_running_loop().call_later(LAG_S, self._forget, tokens)
        if tokens is None or self._own.may_be_among(tokens):
            self._own.look_soon()
        if tokens is None or was_cached:
            await self._on_change()

    def _forget(self, tokens: frozenset[int] | None) -> bool:
        was_cached = self._authorizers.forget(tokens)
        if tokens:
            self._authorizers.start_lookups(tokens)
        self._has_outdated.set()
        return was_cached

    async def _revalidate(self) -> None:
        backoff = Backoff(_MIN_RETRY_S, _MAX_RETRY_S)
        while True:
            await self._has_outdated.wait()
            await asyncio.sleep(_PASS_DELAY_S)
            if not (secrets := self._authorizers.outdated()):
                self._has_outdated.clear()
            for secret in secrets:
                interval_s = max(self._fleet_size() / _FLEET_LOOKUPS_PER_S, 1 / _AGENT_LOOKUPS_PER_S)
                await asyncio.sleep(interval_s * random.uniform(0.5, 1.5))  # noqa: S311  no secret
                try:
                    await self._authorizers.revalidate(secret)
                    backoff.reset()
                except CoorddError:
                    await asyncio.sleep(backoff.next_with_jitter())

    async def _follow_new_tokens(self) -> None:
        while True:
            await self._has_unknown.wait()
            try:
                async with (
                    asyncio.timeout(UNKNOWN_TOKENS_S),
                    contextlib.aclosing(self._cluster.subscribe(acl_query.OwnToken(), token="")) as views,
                ):
                    async for _ in views:
                        self._forget_unknown()
                        await self._on_change()
            except TimeoutError:
                pass
            except CoorddError:
                await asyncio.sleep(_MIN_RETRY_S)
            self._has_unknown.clear()
            self._forget_unknown()

    def _forget_unknown(self) -> None:
        self._authorizers.forget_unknown()
        if self._own.state == "denied":
            self._own.look_soon()
