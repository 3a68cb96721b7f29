"""Relays the subscriptions of local clients to the cluster, with each client's own token.

A client sees one continuous stream of results with its own ordering and flow-control credits, even
if the agent moves the subscription to another server. A subscription ends when its client
disconnects. A client that asks for deltas gets the differences between the agent's results.

The agent reports its progress to a client as a server does, with the age of each of its views. After
a new bootstrap the next result has `reset`, so that the client accepts its lower index.
"""

import asyncio
import contextlib
import math
from collections import deque
from collections.abc import Callable
from typing import TypeAlias

from msgspec.structs import replace

from coordd.backoff import time_to_work
from coordd.client import settings
from coordd.client.freshness import Freshness
from coordd.client.protocol.deltas import split_changes
from coordd.errors import BusyError, CoorddError, NoLeaderError, NotFoundError, RequestError
from coordd.messages.client import Credit, Error, Keepalive, Ok, Progress, ReplyBody, Subscribe, Unsubscribe, View
from coordd.messages.query import QueryResult
from coordd.messages.reasons import reply_of
from coordd.messages.stream import Delta, has_deltas
from coordd.quotas import Share
from coordd_agent.runtime.future import StartTask
from coordd_agent.runtime.internal_errors import to_client_error
from coordd_agent.runtime.limits import LoggedQuota
from coordd_agent.views.table import Subscriptions

MAX_SUBSCRIPTIONS = 1024
"""Limit for all programs together."""
_OF_PROGRAM = Share(1 / 2, "of this program", binds_trusted=True)
_MAX_CREDIT = 64
_MAX_GRACE_S = 30.0

Send: TypeAlias = Callable[[ReplyBody], bool]
"""Sends a reply to the client. Returns False if the send buffer is full."""
Key: TypeAlias = tuple[bytes, int]
"""The connection, and the number of the subscription on it."""


def error_reply(error: CoorddError) -> Error:
    if isinstance(error, RequestError):
        return reply_of(error)
    return Error("no-leader", f"the agent can't reach a server: {error}")


def forwarding_timeout(budget_s: float) -> float:
    """Shorten a client's timeout, so that an error still reaches the client before its deadline."""
    return time_to_work(budget_s, maximum=0.25)


class _Relayed:
    def __init__(self, request: int, body: Subscribe, send: Send) -> None:
        self.request = request
        self.freshness = Freshness()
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

    def view(self, view: View, freshness: Freshness) -> None:
        skips_reset = isinstance(self._held, View) and self._held.reset
        self._held, self.freshness = replace(view, reset=True) if skips_reset else view, freshness
        self.flush()

    def age_ms(self) -> int:
        """Return how long ago the last result that was sent was current, or -1 if that is unknown."""
        if not self.freshness.is_confirmed or self._held is not None or self._deltas:
            return -1
        return math.ceil((settings.clock() - self.freshness.current_at) * 1000)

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
                if self._send(View(self._number, view.index, self._sent, view.value, view.filtered, reset=view.reset)):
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
            delta = Delta(self._number, sequence, view.index, 0, value, removed, sequence == 1, more, view.filtered)
            self._deltas.append(replace(delta, reset=True) if view.reset else delta)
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

    def keepalive(self, connection: bytes, body: Keepalive) -> Ok:
        """Resend results that did not fit the send buffer, and report how current the client's
        subscriptions are. Raises: NotFoundError or NoLeaderError, as `Keepalive` describes."""
        own = {key[1]: relayed for key, relayed in self._subscriptions.items() if key[0] == connection}
        for relayed in own.values():
            relayed.flush()
        if body.progress:
            first_request = min((relayed.request for relayed in own.values()), default=0)
            ages = tuple((number, relayed.age_ms()) for number, relayed in own.items())
            grace_s = min(max([0.0, *(relayed.freshness.grace_s for relayed in own.values())]), _MAX_GRACE_S)
            return Ok(progress=Progress("", -1, first_request, ages, int(grace_s * 1000)))
        if not own:
            raise NotFoundError("this agent has no subscription of this client: subscribe again")
        if not all(relayed.freshness.is_current() for relayed in own.values()):
            raise NoLeaderError("no server with a leader has confirmed this agent's views")
        return Ok()

    def subscribe(self, connection: bytes, body: Subscribe, token: str, send: Send, request: int = 1) -> None:
        self._end((connection, body.subscription))
        try:
            self._quota.acquire(((_OF_PROGRAM, connection),), trusted=True)
        except BusyError as error:
            send(error_reply(error))
            return
        relayed = _Relayed(request, body, send)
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
                async for view, freshness in views:
                    relayed.view(view, freshness)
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
