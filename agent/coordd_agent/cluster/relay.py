"""Relays the subscriptions of local clients to the cluster, with each client's own token.

A client sees one continuous stream of results with its own ordering and flow-control credits, even
if the agent moves the subscription to another server. A subscription ends when its client
disconnects. A client that asks for deltas gets the differences between the agent's results.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable
from typing import TypeAlias

from coordd.backoff import time_to_work
from coordd.client.deltas import split_changes
from coordd.errors import BusyError, CoorddError, NotFoundError, RequestError
from coordd.messages.client import Credit, Error, Ok, ReplyBody, Subscribe, Unsubscribe, View
from coordd.messages.query import QueryResult
from coordd.messages.stream import Delta, has_deltas
from coordd.quotas import Share
from coordd_agent.cluster.subscriptions import StartTask, Subscriptions
from coordd_agent.internal_errors import to_client_error
from coordd_agent.limits import LoggedQuota

MAX_SUBSCRIPTIONS = 1024
"""Limit for all programs together."""
_OF_PROGRAM = Share(1 / 2, "of this program", binds_trusted=True)
_MAX_CREDIT = 64

Send: TypeAlias = Callable[[ReplyBody], bool]
"""Sends a reply to the client. Returns False if the send buffer is full."""
Key: TypeAlias = tuple[bytes, int]
"""The connection, and the number of the subscription on it."""


def error_reply(error: CoorddError) -> Error:
    if isinstance(error, RequestError):
        return Error(error.code, error.text, error.hint)
    return Error("no-leader", f"the agent can't reach a server: {error}")


def without_way_back(budget_s: float) -> float:
    """Shorten a client's timeout, so that an error still reaches the client before its deadline."""
    return time_to_work(budget_s, maximum=0.25)


class _Relayed:
    def __init__(self, body: Subscribe, send: Send) -> None:
        self._number = body.subscription
        self._send = send
        self._credit = min(body.credit, _MAX_CREDIT)
        self._sent = 0
        """The index of the last view, or the sequence number of the last delta."""
        self._has_deltas = body.deltas and has_deltas(body.query)
        self._deltas: deque[Delta] = deque()
        """The unsent deltas that lead to the result `_value`."""
        self._value: QueryResult | None = None
        self._held: View | Error | None = None
        """The latest result or the final error, while it waits for credit or buffer space."""
        self.error_sent = asyncio.Event()
        """Set when the program has received the final error."""
        self.task: asyncio.Task[None] | None = None

    def view(self, view: View) -> None:
        self._held = view
        self.flush()

    def credit(self, credit: int) -> None:
        self._credit = min(self._credit + max(0, credit), _MAX_CREDIT)
        self.flush()

    def fail(self, error: CoorddError) -> None:
        self._held = error_reply(error)
        self.flush()

    def flush(self) -> None:
        """Send the pending reply. If the buffer is full, it waits for the client's next credit or
        keepalive."""
        match self._held:
            case View() | None if self._has_deltas:
                self._flush_deltas()
            case View() as view if self._credit > 0:
                if self._send(View(self._number, view.index, self._sent, view.value, view.filtered)):
                    self._held = None
                    self._credit -= 1
                    self._sent = view.index
            case Error() as error:
                self._deltas.clear()
                if self._send(error):
                    self._held = None
                    self.error_sent.set()

    def _flush_deltas(self) -> None:
        while self._credit > 0:
            if not self._deltas and isinstance(view := self._held, View):
                self._held = None
                self._queue_deltas(view)
            if not (self._deltas and self._send(self._deltas[0])):
                return
            self._sent = self._deltas.popleft().sequence
            self._credit -= 1

    def _queue_deltas(self, view: View) -> None:
        parts = split_changes(self._value, view.value)
        for number, (value, removed) in enumerate(parts, 1):
            sequence, more = self._sent + number, number < len(parts)
            self._deltas.append(
                Delta(self._number, sequence, view.index, 0, value, removed, sequence == 1, more, view.filtered)
            )
        self._value = view.value


class Relay:
    def __init__(self, cluster: Subscriptions, start_task: StartTask) -> None:
        self._cluster = cluster
        self._start_task = start_task
        self._subscriptions: dict[Key, _Relayed] = {}
        self._quota = LoggedQuota("local_subscriptions", MAX_SUBSCRIPTIONS, "subscriptions")

    @property
    def programs(self) -> set[bytes]:
        return {connection for connection, _ in self._subscriptions}

    async def keepalive(self, connection: bytes, budget_s: float) -> Ok:
        """Confirm with a server that the client's subscriptions are current. After an Ok the client
        trusts its results, even if it has seen a newer state. Raises: RequestError."""
        own = [relayed for key, relayed in self._subscriptions.items() if key[0] == connection]
        if not own:
            raise NotFoundError("no subscription of this program lives here: subscribe again")
        for relayed in own:
            relayed.flush()
        await self._cluster.keepalive(budget_s)
        return Ok()

    def subscribe(self, connection: bytes, body: Subscribe, token: str, send: Send) -> None:
        self._end((connection, body.subscription))
        try:
            self._quota.acquire(((_OF_PROGRAM, connection),), trusted=True)
        except BusyError as error:
            send(error_reply(error))
            return
        relayed = _Relayed(body, send)
        self._subscriptions[connection, body.subscription] = relayed
        relayed.task = self._start_task(self._follow((connection, body.subscription), relayed, body, token))

    def credit(self, connection: bytes, body: Credit) -> None:
        if relayed := self._subscriptions.get((connection, body.subscription)):
            relayed.credit(body.credit)

    def unsubscribe(self, connection: bytes, body: Unsubscribe) -> None:
        self._end((connection, body.subscription))

    def gone(self, connection: bytes) -> None:
        for key in [key for key in self._subscriptions if key[0] == connection]:
            self._end(key)

    def close(self) -> None:
        for key in list(self._subscriptions):
            self._end(key)

    async def _follow(self, key: Key, relayed: _Relayed, body: Subscribe, token: str) -> None:
        try:
            async with contextlib.aclosing(self._cluster.subscribe(body.query, token=token)) as views:
                async for view in views:
                    relayed.view(view)
        except Exception as error:
            relayed.fail(to_client_error(error))
            await relayed.error_sent.wait()
        if self._subscriptions.get(key) is relayed:
            self._forget(key)

    def _end(self, key: Key) -> None:
        if key in self._subscriptions and (task := self._forget(key).task) is not None:
            task.cancel()

    def _forget(self, key: Key) -> _Relayed:
        self._quota.release(((_OF_PROGRAM, key[0]),))
        return self._subscriptions.pop(key)
