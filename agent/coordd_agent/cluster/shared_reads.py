"""Coalesces concurrent identical reads with the same token.

A read that is sent after a request arrived is a correct response to it at any consistency level,
because it reflects every earlier acknowledged write. So while a read is in flight, later callers
share the next one. If 100 clients query the same service at once, the servers get only a few reads.
Linearizable reads of keys are answered from a replica if there is one (`keys/replicas.py`).
"""

import asyncio
import time
from collections import Counter, deque
from functools import partial
from typing import NamedTuple

from coordd.client import request_types
from coordd.client.procedures.pages import Pages
from coordd.errors import ConflictError, CoorddError, InvalidError
from coordd.messages.client import Consistency, Read, ReadResult, ReplyBody
from coordd.messages.query import Query
from coordd_agent.cluster_client import ClusterClient
from coordd_agent.future import Future
from coordd_agent.internal_errors import to_client_error
from coordd_agent.keys.replicas import Replicas

COALESCE_WAIT_S = 0.001
"""How long a read waits for the previous one before it is sent anyway. On a busy machine, most of
that time is spent waiting for a CPU."""
LONGER_S = 0.02
"""The wait once two reads are in flight. A slower read may be waiting for a leader, and must not
delay the next."""
MAX_WOKEN = 256
"""Maximum concurrent reads for callers woken by a change, which can be thousands. Servers answer a
connection's requests in order, so these reads would block all others."""

_MIN_S = 0.001
_MIN_REPLICA_BUDGET_S = 4.0
"""If a replica's sync fails, enough time must be left to ask the servers."""


class _Key(NamedTuple):
    query: Query
    token: str
    consistency: Consistency
    max_stale_ms: int
    direct: bool


class _SharedRead:
    """A read, from its first caller until it is answered."""

    __slots__ = ("answer", "begun", "budget_s", "key", "pages", "woken")

    def __init__(self, key: _Key, budget_s: float, woken: bool) -> None:
        self.key, self.budget_s, self.woken = key, budget_s, woken
        self.begun = time.monotonic()
        self.answer: Future[ReadResult | CoorddError] = Future()
        self.pages = Pages(key.query, key.consistency) if getattr(key.query, "after", None) is None else None
        """None if the caller asks for the pages one by one."""


class SharedReads:
    def __init__(self, cluster: ClusterClient, replicas: Replicas | None = None) -> None:
        self._replicas = replicas
        self._cluster = cluster
        self._next: dict[_Key, _SharedRead] = {}
        """Reads that are not sent yet."""
        self._sent: dict[_Key, _SharedRead] = {}
        """The last read of each kind that was sent and is not answered yet."""
        self._in_flight: Counter[_Key] = Counter()
        self._all = 0
        """How many reads of all kinds are sent and not answered yet."""
        self._woken = 0
        self._queued_woken: deque[_SharedRead] = deque()
        """Reads of woken callers that wait until another one has ended."""

    def __len__(self) -> int:
        return len(self._next) + self._all

    def join(
        self, body: Read, token: str, budget_s: float, *, woken: bool = False, direct: bool = False
    ) -> Future[ReadResult | CoorddError]:
        """Return the next read of this kind. `woken` says that the caller has waited for a change.
        A `direct` read bypasses replicas, whose indexes ignore changes of the token's permissions."""
        key = _Key(body.query, token, body.consistency, body.max_stale_ms, direct)
        read = self._next.get(key)
        if read is None:
            read = self._next[key] = _SharedRead(key, budget_s, woken)
            if woken and self._woken >= MAX_WOKEN:
                self._queued_woken.append(read)
            else:
                self._woken += woken
                self._send_soon(read)
        return read.answer

    def _send_soon(self, read: _SharedRead) -> None:
        """Send a read once the previous one completes or the wait expires."""
        loop = asyncio.get_running_loop()
        if (before := self._sent.get(read.key)) is None:
            loop.call_soon(self._send, read)
        else:
            loop.call_later(COALESCE_WAIT_S if self._in_flight[read.key] < 2 else LONGER_S, self._send, read)
            before.answer.then(lambda _: self._send(read))

    def _send(self, read: _SharedRead) -> None:
        if self._next.get(read.key) is not read:
            return  # it was sent already
        del self._next[read.key]
        self._sent[read.key] = read
        self._in_flight[read.key] += 1
        self._all += 1
        key = read.key
        if (
            self._replicas is None
            or key.direct
            or key.consistency != "default"
            or read.budget_s < _MIN_REPLICA_BUDGET_S
            or not self._replicas.read(key.query, key.token, partial(self._on_replica_result, read))
        ):
            self._ask(read)

    def _on_replica_result(self, read: _SharedRead, result: ReadResult | None) -> None:
        if result is None:
            read.budget_s = max(_MIN_S, read.budget_s - (time.monotonic() - read.begun))
            self._ask(read)
        else:
            self._end(read, result)

    def _ask(self, read: _SharedRead) -> None:
        """Ask for the result, or for its next page."""
        query = read.key.query if read.pages is None else read.pages.query
        body = Read(query, read.key.consistency, read.key.max_stale_ms)
        try:
            self._cluster.post(body, partial(self._answered, read), token=read.key.token, timeout=read.budget_s)
        except Exception as error:
            self._end(read, to_client_error(error))

    def _answered(self, read: _SharedRead, reply: ReplyBody | CoorddError) -> None:
        pages = read.pages
        result: ReadResult | CoorddError
        try:
            if pages is not None and isinstance(reply, ConflictError | InvalidError):
                pages.refused(reply)
            elif isinstance(reply, CoorddError):
                result, pages = reply, None
            else:
                result = request_types.expect(reply, ReadResult)
                if pages is not None:
                    pages.add(result)
            if pages is not None:
                if not pages.complete:
                    self._ask(read)
                    return
                result = pages.result
        except Exception as error:
            result = to_client_error(error)
        self._end(read, result)

    def _end(self, read: _SharedRead, result: ReadResult | CoorddError) -> None:
        self._all -= 1
        self._in_flight[read.key] -= 1
        if not self._in_flight[read.key]:
            del self._in_flight[read.key]
        if self._sent.get(read.key) is read:
            del self._sent[read.key]
        if read.woken and self._queued_woken:
            following = self._queued_woken.popleft()
            following.budget_s = max(_MIN_S, following.budget_s - (time.monotonic() - following.begun))
            self._send_soon(following)
        else:
            self._woken -= read.woken
        read.answer.set_result(result)
