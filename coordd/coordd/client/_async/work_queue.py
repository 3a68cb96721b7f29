"""A work queue. Each job is done by one worker, and by another one if that worker dies.

    queue = AsyncWorkQueue(client, "mail")
    await queue.put("to: anna")
    async with await queue.take() as job:    # on any host
        deliver(job.value)

A worker holds a lock for its job. `jobs.py` describes the keys of a queue.
"""

import random
import time
import uuid
from contextlib import suppress
from typing import Self

from coordd.client import jobs, request_types
from coordd.client._async.lock import AsyncLock
from coordd.client._async.requests import AsyncRequests
from coordd.client._async.shell import run_to_completion
from coordd.client.settings import clock
from coordd.errors import ConflictError, CoorddError, DeniedError, InvalidError, LockLostError, NoJobError
from coordd.messages.query import Keys, KvList

_MAX_WAIT_S, _MIN_WAIT_S = 30.0, 0.01
_MAX_NAME_LENGTH = 98
"""Longest name of a queue. The key of each job contains it and is also the name of a lock, which
has up to 128 characters."""
_SHUFFLE_WINDOW = 16
"""A worker first tries this many of the oldest jobs in random order, so that concurrent workers
rarely collide."""


class AsyncJob:
    """A job that this worker has taken, for a `with` block. The job is done when the block ends
    without an error.

    If the block ends with an error, the job is tried again after a pause. If it is interrupted, for
    example by KeyboardInterrupt, the next worker gets the job at once.
    """

    def __init__(
        self,
        client: AsyncRequests,
        lock: AsyncLock,
        value: bytes,
        failures: int = 0,
        queue: "AsyncWorkQueue | None" = None,
    ) -> None:
        self.lock = lock
        """The lock of the job. `lock.check` tells whether the job still belongs to this worker.
        With `lock.fence`, writes are refused if it does not."""
        self.value = value
        self.failures = failures
        """How often the job has failed before."""
        self._client = client
        self._queue = queue

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: object, trace: object) -> None:
        try:
            if kind is None:
                await self._client.kv_delete(self.lock.name, fence=self.lock.fence)
            elif self._queue is not None and issubclass(kind, Exception):
                with suppress(CoorddError):  # if this fails, the next worker gets the job at once
                    await self._queue.put_back(self)
        except ConflictError as lost:
            raise LockLostError(f"job {self.lock.name!r} was lost before it was done; another worker does it") from lost
        finally:
            await self.lock.__aexit__(kind, error, trace)


class AsyncWorkQueue:
    """A queue for a few thousand jobs and a few hundred workers, in roughly FIFO order.

    - `ttl`: if a worker dies, its job is reassigned after this time.
    - `backoff`: delay before a failed job is retried. It doubles with each failure, up to five
      minutes.
    - `tries`: after this many failures a job moves to the dead-letter queue `failed`. None: never.
      With the defaults this takes about eight hours.
    """

    def __init__(
        self, client: AsyncRequests, name: str, *, ttl: float = 15.0, tries: int | None = 100, backoff: float = 1.0
    ) -> None:
        if len(name) > _MAX_NAME_LENGTH:
            raise InvalidError(f"a queue name must have at most {_MAX_NAME_LENGTH} characters, not {len(name)}")
        if tries is not None and tries < 1:
            raise InvalidError(f"queue {name!r}: tries must be at least 1, not {tries}")
        if not 0 <= backoff <= jobs.MAX_PAUSE_S:
            raise InvalidError(f"queue {name!r}: backoff must be 0 to {jobs.MAX_PAUSE_S:g} s, not {backoff} s")
        self.name = name
        self._client = client
        self._ttl = ttl
        self._tries = tries
        self._backoff = backoff

    @property
    def failed(self) -> "AsyncWorkQueue":
        """The dead-letter queue NAME.failed. Raises: InvalidError if its name would be too long;
        failed jobs then stay in this queue and are retried forever."""
        return AsyncWorkQueue(self._client, f"{self.name}.failed", ttl=self._ttl, tries=None, backoff=self._backoff)

    async def put(self, value: bytes | str) -> None:
        await self._client.kv_put(jobs.new_key(self.name, time.time_ns(), uuid.uuid4().hex), value, cas=0)

    async def take(self, wait: float | None = None) -> AsyncJob:
        """Wait for a job. Raises: NoJobError after `wait` seconds; NoAnswerError or NoLeaderError
        if the cluster can't be reached."""
        deadline = None if wait is None else clock() + wait
        index, delay = 0, _MAX_WAIT_S
        while True:
            left = _MAX_WAIT_S if deadline is None else deadline - clock()
            longest = max(min(left, delay, _MAX_WAIT_S), _MIN_WAIT_S)
            query = KvList(f"{self.name}/", keys_only=True)
            result = await self._client.read(query, index=index, wait=longest if index else 0.0)
            free, delay = jobs.ready(self.name, set(request_types.expect(result.value, Keys).keys), time.time_ns())
            for key in _shuffled(free):
                if job := await self._try(key):
                    return job
            if left <= 0:
                raise NoJobError(f"queue {self.name!r} had no job within {wait} s")
            index = result.index

    async def put_back(self, job: AsyncJob) -> None:
        """Postpone a failed job, or move it to the queue `failed`. Raises: a RequestError. The job
        is then unchanged."""
        key, fence, failures = job.lock.name, job.lock.fence, job.failures + 1
        if self._tries is not None and failures >= self._tries:
            with suppress(DeniedError, InvalidError):  # no permission for the queue `failed`, or its name is too long
                await self._client.transact(jobs.dead_letter(self.failed.name, key, job.value, fence))
                return
        again = jobs.try_again(self.name, key, job.value, fence, failures, self._backoff, time.time_ns())
        await self._client.transact(again)

    async def _try(self, key: str) -> AsyncJob | None:
        lock = self._client.lock(key, ttl=self._ttl, wait=0)
        try:
            await lock.acquire()
        except ConflictError:  # another worker was faster
            return None
        try:
            pair = await self._client.kv_get(key)
        except BaseException as error:  # otherwise the job would stay locked
            await run_to_completion(lock.__aexit__, type(error), error, None)
            raise
        if pair is None:  # another worker has already done the job
            await lock.release()
            return None
        return AsyncJob(self._client, lock, pair.value or b"", pair.flags, self)


def _shuffled(keys: list[str]) -> list[str]:
    first = keys[:_SHUFFLE_WINDOW]
    return random.sample(first, len(first)) + keys[_SHUFFLE_WINDOW:]
