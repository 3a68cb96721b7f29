"""A client for asyncio that reaches its agent over HTTP, for programs that can't open the agent's
socket. `http_base.py` lists the differences to `AsyncClient`."""

import asyncio
import http.client
import io
import re
import socket
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from typing import Any, Self, TypeAlias, TypeVar, cast
from urllib.parse import urlsplit

from coordd import limits
from coordd.client import request_types, settings
from coordd.client._async.following import views
from coordd.client._async.renewer import AsyncRenewer
from coordd.client._async.requests import AsyncRequests
from coordd.client.connections import forks
from coordd.client.connections.http_base import ANSWER_S, Attempts, HttpAgent, Tls
from coordd.client.freshness import Freshness
from coordd.client.protocol.blocking_query import BlockingQuery, QueryLog
from coordd.client.recipes.renewals import watched
from coordd.client.request_types import ClientRequest
from coordd.client.settings import seconds
from coordd.client.token_rotation import TokenFile
from coordd.errors import (
    BusyError,
    ConflictError,
    CoorddError,
    NoLeaderError,
    RequestError,
    TransportError,
)
from coordd.messages.client import Error, Read, ReadResult, ReplyBody, View
from coordd.messages.lock import ListSessionLocks
from coordd.messages.query import Query
from coordd.messages.reasons import error_of

T = TypeVar("T")

_Streams: TypeAlias = tuple[asyncio.StreamReader, asyncio.StreamWriter]

_MAX_CONNECTIONS = 32
"""Further requests wait for a connection. Renewals and blocking requests don't count."""
_BLANK_LINE = b"\r\n\r\n"
_CONTENT_LENGTH = re.compile(rb"\ncontent-length:[ \t]*(\d{1,18})", re.IGNORECASE)


class AsyncHttpClient(AsyncRequests):
    """An asyncio client that asks an agent over HTTP or HTTPS. It has the arguments of `HttpClient`.

    Raises: ConfigError.
    """

    def __init__(
        self,
        address: str,
        *,
        token: str = "",
        token_file: TokenFile | None = None,
        timeout: float = 10.0,
        tls: Tls | None = None,
        auth: str = "",
        datacenter: str = "",
    ) -> None:
        self.timeout = seconds(timeout, "timeout")
        self._http = HttpAgent(address, token, tls, auth, datacenter, token_file)
        self.agent = self.address = self._http.address
        self._datacenter = datacenter
        self._loop: asyncio.AbstractEventLoop | None = None
        self._slots = asyncio.Semaphore(_MAX_CONNECTIONS)
        self._writers: set[asyncio.StreamWriter] = set()
        self._kept: list[_Streams] = []
        """The connection of a poll that found no change. The next poll takes it in the same step of its task."""
        self._connected: frozenset[str] = frozenset()
        self._query_log = QueryLog()
        self._closed = self._is_inherited = False
        self.renewer = AsyncRenewer(
            lambda ask: self._begin().create_task(self._ask(ask, ask.total_timeout(self.timeout)))
        )
        forks.register(self)

    async def __aenter__(self) -> Self:
        self._begin()
        return self

    async def __aexit__(self, *exception: object) -> None:
        self.close()

    @property
    def connected(self) -> frozenset[str]:
        """Return the agent's address if it has answered the last request, otherwise empty."""
        return frozenset() if self._closed else self._connected

    def close(self) -> None:
        """Close the connections. Pending calls and subscriptions fail with TransportError."""
        if not self._closed and self._loop is not None and not self._loop.is_closed():
            for writer in self._writers:
                writer.transport.abort()
        self._closed = True

    def after_fork(self) -> None:
        """Refuse all requests in this child process if the parent's event loop uses the client."""
        if self._loop is not None and not self._loop.is_closed():
            self._closed = self._is_inherited = True

    async def ask(self, ask: ClientRequest[T]) -> T:
        """Send a request and return its result. Raises: a RequestError, or TransportError if the
        client was closed, or the agent can't be reached or does not answer as an agent would."""
        loop, timeout = self._begin(), ask.total_timeout(self.timeout)
        if ask.wait:
            return await self._ask(ask, timeout)
        deadline, slots = loop.time() + timeout, self._slots
        try:
            async with asyncio.timeout_at(deadline):
                await slots.acquire()
        except TimeoutError:
            raise BusyError(f"all {_MAX_CONNECTIONS} connections to the agent were in use until the deadline") from None
        try:
            return await self._ask(ask, max(0.001, deadline - loop.time()))
        finally:
            slots.release()

    async def subscribe(
        self, query: Query, *, token: str | None = None, freshness: Freshness | None = None
    ) -> AsyncGenerator[View]:
        """Yield the query's result, and again after each change. It continues after a restart of
        the agent. `freshness.age()` is the age of the last view. Raises: a permanent RequestError,
        or TransportError if the client was closed."""
        token = request_types.subscription_token(query, token, freshness)
        state = BlockingQuery(query, settings.clock(), token=token, freshness=freshness, log=self._query_log)
        async with aclosing(views(self.ask, state)) as changed:
            async for view in changed:
                yield view

    async def _find_agent_current(self) -> bool:
        """Return whether the agent knows feature level 5, by the same query as `HttpClient`."""
        try:
            await self.ask(request_types.read(ListSessionLocks("")))
        except ConflictError:
            return False
        except RequestError:
            pass
        return True

    def _require_open(self) -> None:
        if self._closed:
            raise forks.inherited_error() if self._is_inherited else TransportError("this client was closed")

    def _begin(self) -> asyncio.AbstractEventLoop:
        """Return the running event loop, and move to it if the previous one is closed. Raises:
        TransportError."""
        self._require_open()
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            if self._loop is not None and not self._loop.is_closed():
                raise TransportError("this client belongs to another event loop: create one client per loop")
            self._loop, self._slots, self._writers = loop, asyncio.Semaphore(_MAX_CONNECTIONS), set()
            self.renewer.resume()
        return loop

    async def _ask(self, ask: ClientRequest[T], seconds_left: float) -> T:
        attempts = Attempts(ask, seconds_left, self._http.rotation)
        while attempts.should_repeat(reply := await self._post(attempts.ask, attempts.timeout)):
            pass
        if isinstance(reply, Error):
            raise error_of(reply)
        return watched(ask, self.renewer.refused).result(reply)

    async def _post(self, ask: ClientRequest[Any], seconds_left: float) -> ReplyBody:
        deadline = self._begin().time() + seconds_left + ANSWER_S
        is_poll = type(ask.body) is Read and ask.body.seen is not None
        message = _http_request(self._http, *self._http.encode(ask, seconds_left), keep_alive=is_poll)
        try:
            if is_poll and self._kept:
                try:
                    return await self._exchange(self._kept.pop(), ask, message, deadline)
                except NoLeaderError as error:  # a proxy may close a persistent connection
                    if isinstance(error.__cause__, TimeoutError):
                        raise
            try:
                async with asyncio.timeout_at(deadline):
                    streams = await _open_connection(self._http)
            except OSError as error:
                raise self._http.connect_error(error) from error
            return await self._exchange(streams, ask, message, deadline)
        except CoorddError as error:
            self._connected = frozenset((self.address,) if isinstance(error, ConflictError) else ())
            raise

    async def _exchange(self, streams: _Streams, ask: ClientRequest[Any], message: bytes, deadline: float) -> ReplyBody:
        reader, writer = streams
        self._writers.add(writer)
        is_kept = False
        try:
            self._require_open()
            writer.write(message)
            async with asyncio.timeout_at(deadline):
                status, content, stays_open = await _read_response(reader)
            reply = self._http.decode(ask, status, content)
            self._connected = frozenset((self.address,))
            is_kept = stays_open and type(reply) is ReadResult and reply.view is not None and reply.view.unchanged
            return reply
        except (OSError, http.client.HTTPException) as error:
            self._require_open()
            raise self._http.response_error(ask, error) from error
        finally:
            if is_kept:
                self._kept.append(streams)
            else:
                self._writers.discard(writer)
                writer.transport.abort()


async def _open_connection(agent: HttpAgent) -> _Streams:
    url = urlsplit(agent.address)
    if agent.context is None:
        return await asyncio.open_connection(url.hostname, url.port or http.client.HTTP_PORT)
    name = agent.tls.server_name or url.hostname
    port = url.port or http.client.HTTPS_PORT
    return await asyncio.open_connection(url.hostname, port, ssl=agent.context, server_hostname=name)


def _http_request(agent: HttpAgent, headers: dict[str, str], body: bytes, *, keep_alive: bool = False) -> bytes:
    host = agent.netloc if agent.netloc.isascii() else agent.netloc.encode("idna").decode()
    connection = "keep-alive" if keep_alive else "close"
    fields = {"Host": host, "Connection": connection, "Content-Length": str(len(body)), **headers}
    lines = [f"POST {agent.path} HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items()), "", ""]
    return "\r\n".join(lines).encode("latin-1") + body


class _Received(io.BytesIO):
    """Received bytes, in place of the socket from which `HTTPResponse` reads."""

    def makefile(self, mode: str) -> Self:
        return self


async def _read_response(reader: asyncio.StreamReader) -> tuple[int, bytes, bool]:
    """Return the status, the body, and whether the connection stays open. Raises: OSError,
    HTTPException."""
    received, size = bytearray(), 0
    while chunk := await reader.read(1 << 16):
        received += chunk
        if len(received) > limits.AGENT_RESPONSE.size:
            raise http.client.HTTPException(limits.AGENT_RESPONSE.too_large)
        if not size and _BLANK_LINE in received:
            size = _announced_size(received)
        if 0 < size <= len(received) or (size < 0 and received.endswith(_BLANK_LINE)):
            with suppress(http.client.IncompleteRead):  # a chunk may end like the last
                if (response := _parse(received))[2] or size > 0:
                    return response
    return *_parse(received)[:2], False


def _announced_size(received: bytearray) -> int:
    """Return the bytes of a response with its headers, or -1 if they don't say."""
    head = received[: received.index(_BLANK_LINE) + len(_BLANK_LINE)]
    length = _CONTENT_LENGTH.search(head)
    return len(head) + int(length[1]) if length else -1


def _parse(received: bytearray) -> tuple[int, bytes, bool]:
    with http.client.HTTPResponse(cast(socket.socket, _Received(received))) as response:
        response.begin()
        return response.status, response.read(), not response.will_close
