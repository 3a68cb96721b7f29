"""A client for asyncio that reaches its agent over HTTP, for programs that can't open the agent's
socket. `http_base.py` lists the differences to `AsyncClient`."""

import asyncio
import http.client
import io
import socket
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import replace
from typing import Any, Self, TypeVar, cast
from urllib.parse import urlsplit

from coordd import limits
from coordd.client import forks, request_types
from coordd.client._async.following import results
from coordd.client._async.renewer import AsyncRenewer
from coordd.client._async.requests import AsyncRequests
from coordd.client.http_base import ANSWER_S, Attempts, HttpAgent, Tls
from coordd.client.renewals import watched
from coordd.client.request_types import ClientRequest
from coordd.client.settings import seconds
from coordd.client.token_rotation import TokenFile
from coordd.errors import BusyError, ConflictError, RequestError, TransportError
from coordd.messages.client import Error, ReplyBody, View
from coordd.messages.lock import ListSessionLocks
from coordd.messages.query import Query
from coordd.messages.reasons import error_of

T = TypeVar("T")

_MAX_CONNECTIONS = 32
"""Further requests wait for a connection. Renewals and blocking requests don't count."""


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

    async def subscribe(self, query: Query, *, token: str | None = None) -> AsyncGenerator[View]:
        """Yield the query's result, and again after each change. It continues after a restart of
        the agent. Raises: a permanent RequestError, or TransportError if the client was closed."""
        previous = 0
        async with aclosing(results(lambda read: self.ask(replace(read, token=token)), query)) as changed:
            async for result in changed:
                yield View(1, result.index, previous, result.value, result.filtered, result.index)
                previous = result.index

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
        message = _http_request(self._http, *self._http.encode(ask, seconds_left))
        try:
            async with asyncio.timeout_at(deadline):
                reader, writer = await _open_connection(self._http)
        except OSError as error:
            raise self._http.connect_error(error) from error
        self._writers.add(writer)
        try:
            self._require_open()
            writer.write(message)
            async with asyncio.timeout_at(deadline):
                status, content = await _read_response(reader)
        except (OSError, http.client.HTTPException) as error:
            self._require_open()
            raise self._http.response_error(ask, error) from error
        finally:
            self._writers.discard(writer)
            writer.transport.abort()
        return self._http.decode(ask, status, content)


async def _open_connection(agent: HttpAgent) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    url = urlsplit(agent.address)
    if agent.context is None:
        return await asyncio.open_connection(url.hostname, url.port or http.client.HTTP_PORT)
    name = agent.tls.server_name or url.hostname
    port = url.port or http.client.HTTPS_PORT
    return await asyncio.open_connection(url.hostname, port, ssl=agent.context, server_hostname=name)


def _http_request(agent: HttpAgent, headers: dict[str, str], body: bytes) -> bytes:
    """Return a POST request after which the agent closes the connection."""
    host = agent.netloc if agent.netloc.isascii() else agent.netloc.encode("idna").decode()
    fields = {"Host": host, "Connection": "close", "Content-Length": str(len(body)), **headers}
    lines = [f"POST {agent.path} HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items()), "", ""]
    return "\r\n".join(lines).encode("latin-1") + body


class _Received(io.BytesIO):
    """Received bytes, in place of the socket from which `HTTPResponse` reads."""

    def makefile(self, mode: str) -> Self:
        return self


async def _read_response(reader: asyncio.StreamReader) -> tuple[int, bytes]:
    """Read until the connection is closed, and return the status and the body. Raises: OSError,
    HTTPException."""
    received = _Received()
    while chunk := await reader.read(1 << 16):
        received.write(chunk)
        if received.tell() > limits.AGENT_RESPONSE.size:
            raise http.client.HTTPException(limits.AGENT_RESPONSE.too_large)
    received.seek(0)
    with http.client.HTTPResponse(cast(socket.socket, received)) as response:
        response.begin()
        return response.status, response.read()
