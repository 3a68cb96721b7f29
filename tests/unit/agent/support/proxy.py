"""A proxy between a real client and the simulated servers. It records requests, and injects what a
healthy server of this version does not produce:

    proxy.error = NoLeaderError("no quorum")                  # fail every request
    proxy.on_request = lambda request: DeniedError("no")      # answer in place of the server
    proxy.on_request = lambda request: replace(request, …)    # change a request
    proxy.on_reply = lambda request, reply: replace(reply, …)
    proxy.intercept(Read, handler)                            # delay or reorder, in a coroutine

The proxy forwards each write of a batch as a request of its own.
"""

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, cast

from msgspec.structs import replace

from coordd.errors import DeniedError, RequestError
from coordd.messages import write_batch
from coordd.messages.client import (
    Body,
    Credit,
    Error,
    Keepalive,
    Ok,
    Read,
    RemoveServersRequest,
    Reply,
    ReplyBody,
    Request,
    ServersRequest,
    Subscribe,
    TransferRequest,
    Unsubscribe,
    Write,
)
from coordd.messages.codec import decode_reply, decode_request, encode_reply, encode_request
from coordd.messages.command import Command, RegisterClient, command_decoder
from coordd.messages.query import Query
from coordd.messages.reasons import error_of
from coordd.server.rpc.replies import error_body
from coordd.transport.clients import Connection, Context
from coordd.transport.security import KeyPair
from tests.correctness.sim.agents.connections import VirtualConnector
from tests.correctness.sim.agents.loop import running_loop

RequestHook = Callable[[Request], Request | ReplyBody | RequestError | None]
"""Returns the request to forward, a reply or an error for the client, or None to change nothing."""
ReplyHook = Callable[[Request, ReplyBody], ReplyBody | RequestError | None]
"""Returns the reply for the client, or None to drop it."""
Forward = Callable[[Body], Awaitable[ReplyBody]]
Handler = Callable[[Any, Forward], Awaitable[ReplyBody]]
"""Returns the reply to a request's body, or raises its error. It may wait, and may forward a body."""


def command_of(request: Request) -> Command | None:
    return command_decoder.decode(request.body.command) if isinstance(request.body, Write) else None


def query_of(request: Request) -> Query | None:
    return request.body.query if isinstance(request.body, Read | Subscribe) else None


def accept_membership_changes(request: Request, reply: ReplyBody) -> ReplyBody:
    """Report success for an authorized removal or leadership transfer, which a single server rejects."""
    is_denied = isinstance(reply, Error) and reply.code == DeniedError.code
    return Ok() if isinstance(request.body, RemoveServersRequest | TransferRequest) and not is_denied else reply


def _is_housekeeping(request: Request) -> bool:
    kinds = Credit | Keepalive | ServersRequest | Subscribe | Unsubscribe
    return isinstance(request.body, kinds) or isinstance(command_of(request), RegisterClient)


class Proxy:
    """The `Connector` of one client."""

    def __init__(self, connector: VirtualConnector) -> None:
        self.requests: list[Request] = []
        """Each attempt of each call, without the client's housekeeping and subscriptions."""
        self.error: RequestError | None = None
        self.on_request: RequestHook | None = None
        self.on_reply: ReplyHook | None = None
        self._handlers: dict[type, Handler] = {}
        self._connector = connector
        self._connections: list[_ProxiedConnection] = []
        self._held: list[tuple[_ProxiedConnection, Request]] | None = None

    @property
    def bodies(self) -> list[Body]:
        return [request.body for request in self.requests]

    @property
    def commands(self) -> list[Command]:
        return [command for request in self.requests if (command := command_of(request)) is not None]

    @property
    def queries(self) -> list[Query]:
        return [query for request in self.requests if (query := query_of(request)) is not None]

    @property
    def subscriptions(self) -> list[tuple[Query, str]]:
        """The query and token of each subscription that the client has not ended."""
        return [(cast(Subscribe, request.body).query, request.token) for _, request in self._subscriptions()]

    def fail_subscription(self, query: Query, error: RequestError) -> None:
        for connection, request in self._subscriptions():
            if query_of(request) == query:
                connection.reply(request, error)

    def _subscriptions(self) -> list[tuple[_ProxiedConnection, Request]]:
        connections = (connection for connection in self._connections if connection.up)
        return [(connection, request) for connection in connections for request in connection.subscriptions.values()]

    def intercept(self, kind: type, handler: Handler | None) -> None:
        """Pass the requests with this type of body to a handler, or to the server again with None."""
        if handler is None:
            del self._handlers[kind]
        else:
            self._handlers[kind] = handler

    def pause(self) -> None:
        """Hold requests back until `resume`, so that the server seems to hang."""
        self._held = self._held or []

    def resume(self) -> None:
        held, self._held = self._held or [], None
        for connection, request in held:
            self._forward(connection, request)

    def to_server(
        self, context: Context, address: str, server_key: str, pair: KeyPair, max_backoff: float = 0.0
    ) -> Connection:
        return self._wrap(self._connector.to_server(context, address, server_key, pair, max_backoff))

    def to_path(self, context: Context, path: Path) -> Connection:
        return self._wrap(self._connector.to_path(context, path))

    def _wrap(self, connection: Connection) -> Connection:
        self._connections.append(_ProxiedConnection(self, connection))
        return cast(Connection, self._connections[-1])

    def _send(self, connection: _ProxiedConnection, request: Request) -> None:
        if not _is_housekeeping(request):
            self.requests.append(request)
        if self._held is None:
            self._forward(connection, request)
        else:
            self._held.append((connection, request))

    def _forward(self, connection: _ProxiedConnection, request: Request) -> None:
        if isinstance(request.body, Credit | Unsubscribe):
            connection.forward(request)
            return
        outcome = self.error or (self.on_request and self.on_request(request)) or request
        if not isinstance(outcome, Request):
            connection.reply(request, outcome)
        elif handler := self._handlers.get(type(outcome.body)):
            connection.handle(outcome, handler)
        else:
            connection.forward(outcome)


class _ProxiedConnection:
    def __init__(self, proxy: Proxy, connection: Connection) -> None:
        self.subscriptions: dict[int, Request] = {}
        self._proxy = proxy
        self._connection = connection
        self._loop = running_loop()
        self._forwarded: dict[int, Request] = {}
        """The requests that may still get a reply, by id."""
        self._handlers: set[asyncio.Task[None]] = set()
        self._awaited: dict[int, asyncio.Future[ReplyBody]] = {}
        """The replies that go to a handler instead of the client, by id."""
        self._injected: deque[bytes] = deque()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)

    def send(self, frame: bytes) -> bool:
        if not self._connection.up:
            return False
        if frame[1:4] == write_batch.TAG:
            batch = write_batch.decode_batch(frame)
            for write in batch.writes:
                self._proxy._send(self, batch.request(write))
            return True
        request = decode_request(frame)
        if isinstance(request.body, Subscribe):
            self.subscriptions[request.body.subscription] = request
        elif isinstance(request.body, Unsubscribe):
            self.subscriptions.pop(request.body.subscription, None)
        self._proxy._send(self, request)
        return True

    def send_all(self, messages: list[bytes]) -> list[int]:
        return [position for position, message in enumerate(messages) if not self.send(message)]

    def forward(self, request: Request) -> None:
        self._forwarded[request.id] = request
        self._connection.send(encode_request(request))

    def handle(self, request: Request, handler: Handler) -> None:
        async def forward(body: Body) -> ReplyBody:
            future = self._awaited[request.id] = self._loop.create_future()
            self.forward(replace(request, body=body))
            if isinstance(reply := await future, Error):
                raise error_of(reply)
            return reply

        async def run() -> None:
            try:
                self.reply(request, await handler(request.body, forward))
            except RequestError as error:
                self.reply(request, error)

        task = self._loop.create_task(run())
        self._handlers.add(task)
        task.add_done_callback(self._handlers.discard)

    def reply(self, request: Request, reply: ReplyBody | RequestError) -> None:
        self._injected.append(_encode(request, reply))
        self._loop.notify(cast(int, self._connection.poll_target))

    def silence_s(self) -> float:
        return math.inf  # a reply that the proxy drops must not count as a sign of life

    def receive(self, max_messages: int, max_bytes: float = math.inf) -> list[bytes]:
        frames = [self._injected.popleft() for _ in range(min(max_messages, len(self._injected)))]
        while len(frames) < max_messages and sum(map(len, frames)) < max_bytes:
            if not (received := self._connection.receive(1)):
                break
            frames += self._intercept(received[0])
        return frames

    def _intercept(self, frame: bytes) -> list[bytes]:
        reply = decode_reply(frame)
        request = self._forwarded.get(reply.id)
        if request is not None and not isinstance(request.body, Subscribe):
            del self._forwarded[reply.id]
        if (future := self._awaited.pop(reply.id, None)) is not None:
            future.set_result(reply.body)
            return []
        if request is None or self._proxy.on_reply is None:
            return [frame]
        changed = self._proxy.on_reply(request, reply.body)
        if changed is None and isinstance(request.body, Subscribe):  # the client can't return this credit
            self._connection.send(encode_request(replace(request, id=0, body=Credit(request.body.subscription))))
        return [] if changed is None else [_encode(request, changed)]

    def close(self) -> None:
        for task in self._handlers:
            task.cancel()
        self._proxy._connections.remove(self)
        self._connection.close()


def _encode(request: Request, reply: ReplyBody | RequestError) -> bytes:
    return encode_reply(Reply(request.id, error_body(reply) if isinstance(reply, RequestError) else reply))
