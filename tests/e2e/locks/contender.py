"""A program that repeatedly acquires locks of all kinds, and records a history for `history.py` to check."""

import asyncio
import itertools
import random
from contextlib import suppress
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from coordd.client import AsyncClient, Fence, WantedLock
from coordd.client._async.lock import AsyncLock
from coordd.client.request_types import ClientRequest
from coordd.client.settings import clock
from coordd.errors import CoorddError
from coordd.messages.client import Write as WriteRequest
from coordd.messages.command import command_decoder
from coordd.messages.lock import AcquiredLocks, AcquireLocks
from tests.e2e.locks.history import Claim, HistoryWriter, Write

TTL = 3.0
TASKS = 10
"""The number of concurrent lock attempts in one program."""
SEMAPHORE_LIMIT = 2
NAMES = "abcdef"
"""The names of the exclusive, shared and multi-lock acquisitions."""
KINDS = ("alone", "shared", "shared", "upgraded", "counted", "several", "elected")


class QueuingClient(AsyncClient):
    """Records for each session the indexes of its first and last lock request, and the time of the last reply."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.queued: dict[str, tuple[int, int, float]] = {}

    async def ask[T](self, ask: ClientRequest[T]) -> T:
        command = command_decoder.decode(ask.body.command) if isinstance(ask.body, WriteRequest) else None
        if not isinstance(command, AcquireLocks):
            return await super().ask(ask)
        is_first = command.session not in self.queued
        first, *_ = self.queued.setdefault(command.session, (0, 0, clock()))
        reply = await super().ask(ask)
        assert isinstance(reply, AcquiredLocks)
        self.queued[command.session] = reply.index if is_first else first, reply.index, clock()
        return reply


class Acquisition:
    """One use of a lock or of several locks, from the first request to the release."""

    def __init__(self, client: QueuingClient, history: HistoryWriter, name: str, rng: random.Random) -> None:
        self._client, self._history, self._name, self._rng = client, history, name, rng
        self._kind = rng.choice(KINDS)
        first, second = rng.sample(NAMES, 2)
        self._wanted: tuple[WantedLock, ...] = {
            "counted": (WantedLock("counted", places=SEMAPHORE_LIMIT),),
            "elected": (WantedLock("elected"),),
            "several": (WantedLock(first), WantedLock(second, shared=True)),
        }.get(self._kind, (WantedLock(first, shared=self._kind != "alone"),))
        self._claims: list[Claim] = []

    async def run_once(self) -> None:
        """Acquire, hold and release, and retry after errors. The waiting time counts from the first attempt."""
        requested_at = clock()
        for attempt in itertools.count():
            lock = self._lock()
            with suppress(CoorddError):
                await lock.acquire()
                await self._hold(lock, f"{self._name}.{attempt}", requested_at)
                return
            await asyncio.sleep(0.1)

    def _lock(self) -> AsyncLock:
        client, (first, *more) = self._client, self._wanted
        if self._kind == "elected":
            return client.election(first.name, self._name, ttl=TTL)
        if more:
            return client.locks(self._wanted, ttl=TTL)
        return client.lock(first.name, ttl=TTL, shared=first.shared, limit=first.places or 1, fenced=True)

    async def _hold(self, lock: AsyncLock, name: str, requested_at: float) -> None:
        try:
            self._begin(lock, f"{name}/", requested_at)
            await self._work(lock)
            if self._kind == "upgraded":
                with suppress(CoorddError):  # another holder may be upgrading too
                    await self._upgrade_and_downgrade(lock, name)
        finally:
            self._end(lock)
            await lock.release()
        await self._write(after_release=True)

    async def _upgrade_and_downgrade(self, lock: AsyncLock, name: str) -> None:
        shared, requested_at = self._wanted, clock()
        await lock.upgrade(wait=TTL)
        self._end(lock)
        self._wanted = (WantedLock(lock.name),)
        self._begin(lock, f"{name}/alone/", requested_at)
        await self._work(lock)
        self._end(lock)
        await lock.downgrade()
        self._wanted = shared
        self._begin(lock, f"{name}/again/", requested_at)

    # --- the history ---

    def _begin(self, lock: AsyncLock, name: str, requested_at: float) -> None:
        now = clock()
        until, tokens = now + lock.left, lock.tokens
        queued = self._client.queued[lock.session]
        self._claims = [
            Claim(
                name + wanted.name,
                wanted.name,
                tokens[wanted.name],
                wanted.shared,
                wanted.places,
                requested_at,
                now,
                until,
                *queued,
            )
            for wanted in self._wanted
        ]
        self._record()

    def _extend(self, lock: AsyncLock) -> None:
        """Record the later deadline after a renewal."""
        now = clock()
        if left := lock.left:
            self._claims = [replace(claim, until=now + left) for claim in self._claims]
            self._record()

    def _end(self, lock: AsyncLock) -> None:
        """End the claims before the release is sent. The claim on a lost lock has already ended at its deadline."""
        now = clock()
        self._claims = [replace(claim, until=min(claim.until, now)) for claim in self._claims]
        self._record()

    def _record(self) -> None:
        for claim in self._claims:
            self._history.write(claim)

    # --- work under the lock ---

    async def _work(self, lock: AsyncLock) -> None:
        """Write under the lock, sometimes after longer than the TTL. The holder relies on fencing, and never checks
        the lock.
        """
        if self._rng.random() < 0.01:
            for _ in range(self._rng.randrange(20)):
                await asyncio.sleep(TTL / 10)
                self._extend(lock)
        await self._write()

    async def _write(self, *, after_release: bool = False) -> None:
        for claim in self._claims:
            with suppress(CoorddError):
                fence = Fence(claim.lock, claim.token)
                done = await self._client.kv_put(f"written/{claim.lock}", claim.id, fence=fence)
                self._history.write(Write(claim.id, done.index, after_release))


async def _run(path: Path, name: str) -> None:
    history, rng = HistoryWriter(path), random.Random(name)

    async def contend(client: QueuingClient, task: int) -> None:
        for number in itertools.count():
            await Acquisition(client, history, f"{name}.{task}.{number}", rng).run_once()

    async with QueuingClient.from_environment(timeout=5) as client:
        await asyncio.gather(*(contend(client, task) for task in range(TASKS)))


def run(path: str, name: str) -> None:
    """Contend until killed, and record the history at `path`. The environment names the cluster."""
    asyncio.run(_run(Path(path), name))
