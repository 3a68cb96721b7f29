"""A program that takes locks of all kinds again and again, and keeps a diary, by which `lock_diary` judges what it relied on."""

import asyncio
import itertools
import random
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

from msgspec.structs import replace

from coordd.client import AsyncClient, Fence, WantedLock
from coordd.client._async.lock import AsyncLock
from coordd.client.request_types import ClientRequest
from coordd.client.settings import clock
from coordd.errors import CoorddError
from coordd.messages.client import Write as WriteRequest
from coordd.messages.command import command_decoder
from coordd.messages.lock import AcquiredLocks, AcquireLocks
from tests.e2e.locks.lock_diary import Claim, Diary, Write

T = TypeVar("T")

TTL = 3.0
HANDS = 10
"""Locks that one program wants at a time."""
PLACES = 2
NAMES = "abcdef"
"""Of the locks that are taken alone, shared and several at once."""
KINDS = ("alone", "shared", "shared", "upgraded", "counted", "several", "elected")


class QueuingClient(AsyncClient):
    """Knows of each session the indexes of its first and its last request for a lock, and when the last one was answered."""

    def __init__(self, *given: Any, **named: Any) -> None:
        super().__init__(*given, **named)
        self.queued: dict[str, tuple[int, int, float]] = {}

    async def ask(self, ask: ClientRequest[T]) -> T:
        answer = await super().ask(ask)
        if isinstance(answer, AcquiredLocks) and isinstance(ask.body, WriteRequest):
            command = command_decoder.decode(ask.body.command)
            assert isinstance(command, AcquireLocks)
            first, *_ = self.queued.get(command.session, (answer.index,))
            self.queued[command.session] = first, answer.index, clock()
        return answer


class Turn:
    """One lock, or several together, from the first request until they were held once."""

    def __init__(self, client: QueuingClient, diary: Diary, name: str, rng: random.Random) -> None:
        self._client, self._diary, self._name, self._rng = client, diary, name, rng
        self._kind = rng.choice(KINDS)
        first, second = rng.sample(NAMES, 2)
        self._wanted: tuple[WantedLock, ...] = {
            "counted": (WantedLock("counted", places=PLACES),),
            "elected": (WantedLock("elected"),),
            "several": (WantedLock(first), WantedLock(second, shared=True)),
        }.get(self._kind, (WantedLock(first, shared=self._kind != "alone"),))
        self._claims: list[Claim] = []

    async def take(self) -> None:
        """Errors are passed over: it asks again, and has waited since the first time."""
        asked = clock()
        for attempt in itertools.count():
            lock = self._lock()
            with suppress(CoorddError):
                await lock.acquire()
                await self._hold(lock, f"{self._name}.{attempt}", asked)
                return
            await asyncio.sleep(0.1)

    def _lock(self) -> AsyncLock:
        client, (first, *more) = self._client, self._wanted
        if self._kind == "elected":
            return client.election(first.name, self._name, ttl=TTL)
        if more:
            return client.locks(self._wanted, ttl=TTL)
        return client.lock(first.name, ttl=TTL, shared=first.shared, limit=first.places or 1, fenced=True)

    async def _hold(self, lock: AsyncLock, name: str, asked: float) -> None:
        try:
            self._begin(lock, f"{name}/", asked)
            await self._work(lock)
            if self._kind == "upgraded":
                with suppress(CoorddError):  # another one wants the same
                    await self._hold_alone(lock, name)
        finally:
            self._end(lock)
            await lock.release()
        await self._write(given_back=True)

    async def _hold_alone(self, lock: AsyncLock, name: str) -> None:
        shared, asked = self._wanted, clock()
        await lock.upgrade(wait=TTL)
        self._end(lock)
        self._wanted = (WantedLock(lock.name),)
        self._begin(lock, f"{name}/alone/", asked)
        await self._work(lock)
        self._end(lock)
        await lock.downgrade()
        self._wanted = shared
        self._begin(lock, f"{name}/again/", asked)

    # --- the diary ----------------------------------------------------------------------------------------------------

    def _begin(self, lock: AsyncLock, name: str, asked: float) -> None:
        now = clock()
        until, tokens = now + lock.left, lock.tokens
        queued = self._client.queued[lock.session]
        self._claims = [
            Claim(name + one.name, one.name, tokens[one.name], one.shared, one.places, asked, now, until, *queued)
            for one in self._wanted
        ]
        self._note()

    def _resume(self, lock: AsyncLock) -> None:
        """Until when it may rely on the lock now."""
        now = clock()
        if left := lock.left:
            self._claims = [replace(claim, until=now + left) for claim in self._claims]
            self._note()

    def _end(self, lock: AsyncLock) -> None:
        """Before anybody is told that the lock is given back. One that was lost was relied on as long as was promised."""
        now = clock()
        self._claims = [replace(claim, until=min(claim.until, now)) for claim in self._claims]
        self._note()

    def _note(self) -> None:
        for claim in self._claims:
            self._diary.write(claim)

    # --- what it does with the lock -------------------------------------------------------------------------------------

    async def _work(self, lock: AsyncLock) -> None:
        """Now and then for longer than the TTL. It does not look whether it has the lock still: that is for the fence."""
        if self._rng.random() < 0.01:
            for _ in range(self._rng.randrange(20)):
                await asyncio.sleep(TTL / 10)
                self._resume(lock)
        await self._write()

    async def _write(self, *, given_back: bool = False) -> None:
        for claim in self._claims:
            with suppress(CoorddError):
                fence = Fence(claim.lock, claim.token)
                done = await self._client.kv_put(f"written/{claim.lock}", claim.id, fence=fence)
                self._diary.write(Write(claim.id, done.index, given_back))


async def _run(path: Path, name: str) -> None:
    diary, rng = Diary(path), random.Random(name)

    async def go_on(client: QueuingClient, hand: int) -> None:
        for number in itertools.count():
            await Turn(client, diary, f"{name}.{hand}.{number}", rng).take()

    async with QueuingClient.from_environment(timeout=5) as client:
        await asyncio.gather(*(go_on(client, hand) for hand in range(HANDS)))


def run(path: str, name: str) -> None:
    """Until it is killed. `path`: the diary. Finds the cluster by its environment."""
    asyncio.run(_run(Path(path), name))
