"""Local copies of a service's instances and of keys, which a subscription keeps current.

    async with AsyncServiceCache(client, "stock") as stock, AsyncKvCache(client, "shop/") as settings:
        instance = random.choice(stock.instances)
        limit = int(settings.values.get("limit", "10"))

Reading a cache costs no request, and works during an outage.
"""

import os
from abc import ABC, abstractmethod
from collections.abc import Mapping
from types import MappingProxyType
from typing import Self

from coordd.backoff import RetryPolicy
from coordd.client import request_types
from coordd.client._async.requests import AsyncRequests, as_client, healthy_instances
from coordd.client._async.shell import Event, Worker, start, subscribe, wait
from coordd.client.arguments import as_seconds, as_str, optional
from coordd.client.background import TaskStatus
from coordd.client.freshness import Freshness
from coordd.client.protocol.progress import UNCONFIRMED, is_overdue
from coordd.errors import CoorddError, DeniedError, InvalidError, NoAnswerError, NoLeaderError
from coordd.messages.client import View
from coordd.messages.query import HealthEntry, KvList, KvPairs, Query, ServiceHealth


class _AsyncCache(ABC):
    """Follows a query during one `with` block."""

    def __init__(self, client: AsyncRequests, query: Query, subject: str, wait: float | None) -> None:
        self._client = as_client(client)
        self._query, self._subject = query, subject
        self._wait = optional(as_seconds, "wait", wait)
        self._status = TaskStatus(f"following {subject}")
        self._retry = RetryPolicy(DeniedError)  # an operator may yet replace the token
        self._is_filled = False
        self._answered, self._interrupted, self._closed = Event(), Event(), Event()
        self._worker: Worker | None = None
        self._process = 0
        self.freshness = Freshness()
        """`freshness.age()` is 0 while the cache is current, and otherwise the seconds for which it
        may have missed changes."""

    @property
    def error(self) -> CoorddError | None:
        """Return the error that has stopped the updates, or a NoLeaderError in an outage, or None.
        After a DeniedError the cache keeps its content, and subscribes again until the token is accepted."""
        if self._status.error is None and self._is_filled and not self._closed.is_set() and is_overdue(self.freshness):
            return NoLeaderError(UNCONFIRMED)
        return self._status.error

    async def __aenter__(self) -> Self:
        """Wait for the first result. Raises: NoAnswerError after `wait` seconds; a permanent
        error, such as DeniedError."""
        if self._worker is not None:
            raise InvalidError(f"the cache of {self._subject} was already used: create a new one")
        self._process = os.getpid()
        self._worker = start(self._follow, "coordd-cache")
        try:
            if self._wait is None:
                await self._answered.wait()
            else:
                await wait(self._answered, self._wait)
            if not self._is_filled:
                raise self.error or NoAnswerError(f"{self._subject} could not be read within {self._wait:g} s")
        except BaseException:
            self._close()
            raise
        return self

    async def __aexit__(self, *exception: object) -> None:
        if self._process == os.getpid():  # a forked child has no worker
            self._close()

    @abstractmethod
    def _store(self, view: View) -> None: ...

    def _close(self) -> None:
        self._closed.set()
        self._interrupted.set()
        self.freshness = _lapsed(self.freshness)

    async def _follow(self) -> None:
        while not self._closed.is_set():
            unsubscribe = subscribe(self._client, self._query, self._receive)
            try:
                await self._interrupted.wait()
            finally:
                unsubscribe()
            self._interrupted.clear()
            if (error := self._status.error) is None or not self._retry.retries(error):
                return
            await wait(self._closed, self._retry.delay_after(error))

    def _receive(self, view: View | CoorddError, freshness: Freshness) -> None:
        if self._closed.is_set():
            return
        if isinstance(view, View):
            self._store(view)
            self.freshness, self._is_filled = freshness, True
            self._status.succeeded()
            self._retry.reset()
        else:
            self.freshness = _lapsed(self.freshness)
            self._status.failed(view)
            self._interrupted.set()
        self._answered.set()


def _lapsed(freshness: Freshness) -> Freshness:
    """Return a copy that ages from the last confirmation on, whatever its subscription still reports."""
    return Freshness(freshness.current_at)


class AsyncServiceCache(_AsyncCache):
    """The healthy instances of a service, kept current during a `with` block.

    The block begins with the first result, for which it waits up to `wait` seconds, by default
    forever. The token sees only instances whose service and node it may read.
    """

    def __init__(self, client: AsyncRequests, service: str, *, wait: float | None = None) -> None:
        service = as_str("service", service)
        super().__init__(client, ServiceHealth(service), f"service {service!r}", wait)
        self.instances: tuple[HealthEntry, ...] = ()
        """The instances without a critical check, as in DNS."""

    def _store(self, view: View) -> None:
        self.instances = healthy_instances(view.value)


class AsyncKvCache(_AsyncCache):
    """The keys below a prefix, kept current during a `with` block.

    The block begins with the first result, for which it waits up to `wait` seconds, by default
    forever. The token sees only keys that it may read.
    """

    def __init__(self, client: AsyncRequests, prefix: str, *, wait: float | None = None) -> None:
        self._prefix = as_str("prefix", prefix)
        super().__init__(client, KvList(self._prefix), f"prefix {self._prefix!r}", wait)
        self.values: Mapping[str, str] = MappingProxyType({})
        """The values as text, by their keys without the prefix. Each change replaces the whole
        mapping, so keep it in a variable to read several keys from one state. Bytes that are not
        UTF-8 are decoded with `surrogateescape`."""

    def _store(self, view: View) -> None:
        pairs = request_types.expect(view.value, KvPairs).pairs
        self.values = MappingProxyType(
            {
                pair.key.removeprefix(self._prefix): (pair.value or b"").decode(errors="surrogateescape")
                for pair in pairs
            }
        )
