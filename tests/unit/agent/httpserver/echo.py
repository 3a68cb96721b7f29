"""A handler for tests of the HTTP server."""

import asyncio
from collections.abc import AsyncGenerator

from coordd_agent.future import Future
from coordd_agent.httpserver.reply import PendingReply, Reply, plain
from coordd_agent.httpserver.request import Incoming

LIMIT = 1000


class Echo:
    """Answers with what was asked; `/slow` waits, `/later` needs no task for that, `/stream` answers in parts."""

    def __init__(self) -> None:
        self.seen: list[Incoming] = []
        self.waiting = self.cancelled = 0
        self.go = asyncio.Event()
        self.later = Future[Reply]()

    def answer(self, incoming: Incoming) -> PendingReply:
        self.seen.append(incoming)
        if incoming.path == b"/slow":
            return self._slow(incoming)
        if incoming.path == b"/later":
            return self.later
        if incoming.path == b"/stream":
            return Reply(200, self._parts())
        return Reply(200, b"%b %b" % (incoming.path, incoming.body), {"X-Method": incoming.method})

    async def _slow(self, incoming: Incoming) -> Reply:
        self.waiting += 1
        try:
            await self.go.wait()
        except asyncio.CancelledError:
            self.cancelled += 1
            raise
        finally:
            self.waiting -= 1
        return Reply(200, b"at last")

    async def _parts(self) -> AsyncGenerator[bytes]:
        try:
            yield b"one"
            await self.go.wait()
            yield b"two"
        finally:
            self.cancelled += 1

    def body_limit(self, incoming: Incoming) -> int:
        return LIMIT

    def refuse_body(self, incoming: Incoming, size: int) -> Reply:
        return plain(413, f"{size} bytes")
