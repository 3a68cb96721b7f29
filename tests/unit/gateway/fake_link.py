"""A fake WAN link for tests of the stale cache."""

import asyncio
from collections.abc import AsyncGenerator
from typing import Any, ClassVar

from coordd.client.freshness import Freshness
from coordd.errors import CoorddError
from coordd.gateway.stale_cache import StaleCache
from coordd.messages import gateway as g
from coordd.messages.client import Read, ReadResult, View
from coordd.messages.query import KvGet, KvPair, KvPairs, Query

READ = Read(KvGet("a"), "stale")


def view(index: int, value: bytes = b"1") -> View:
    return View(1, index, 0, KvPairs((KvPair("a", value, 0, 1, index, 0, 1),)))


class FakeLink:
    """A `WanLink` whose remote end the test controls."""

    instances: ClassVar[list[FakeLink]] = []
    """Keeps a replaced cache's tasks alive until their event loop cancels them."""

    def __init__(self) -> None:
        self.instances.append(self)
        self.joined = g.Joined("dc2", "c2", (), "")
        self.up = True
        self.silence = 0.0
        self.client = self
        self.requests: list[tuple[Query, str]] = []
        self.views: list[asyncio.Queue[View | CoorddError]] = []

    async def subscribe(self, query: Query, *, token: str, freshness: Freshness | None = None) -> AsyncGenerator[View]:
        self.freshness = freshness or Freshness()
        self.requests.append((query, token))
        queue: asyncio.Queue[View | CoorddError] = asyncio.Queue()
        self.views.append(queue)
        while True:
            item = await queue.get()
            if isinstance(item, CoorddError):
                raise item
            yield item

    async def settled(self, budget: float) -> None:
        pass

    async def unless_down(self, reply: asyncio.Future[Any], *, has_effect: bool) -> Any:
        return await reply

    async def send(self, item: View | CoorddError, number: int = -1) -> None:
        await settle()
        self.views[number].put_nowait(item)
        await settle()

    def partition(self, silence: float) -> None:
        self.up, self.silence = False, silence


async def settle() -> None:
    """Run every task that is ready."""
    for _ in range(5):
        await asyncio.sleep(0)


async def read(cache: StaleCache, link: FakeLink, body: Read = READ, token: str = "t") -> ReadResult:
    return await cache.read(link, body, token, 10)
