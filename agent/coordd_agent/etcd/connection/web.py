"""Serves non-gRPC requests over HTTP/2, which many HTTP clients, such as Go's, use with TLS."""

import asyncio
import time
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import cast

from coordd.errors import BusyError
from coordd.quotas import Held, Quota
from coordd_agent.access.quotas import memory_caller
from coordd_agent.etcd.connection.stream import REQUEST_TIMEOUT_S, Stream, head, header
from coordd_agent.httpserver.protocol import Handler
from coordd_agent.httpserver.reply import Reply, await_reply, plain
from coordd_agent.httpserver.request import Incoming
from coordd_agent.runtime.internal_errors import to_client_error


class Exchange:
    """One request and its reply. Implements `stream.Receiver`."""

    def __init__(self, stream: Stream, answers: Handler, memory: Quota) -> None:
        request_headers = stream.headers
        path, _, query = request_headers.get(":path", "").encode("latin-1", "replace").partition(b"?")
        headers = {name: text for name, text in request_headers.items() if not name.startswith(":")}
        headers["host"] = request_headers.get(":authority") or headers.get("host", "")
        self._incoming = Incoming(
            request_headers.get(":method", ""), path, query, headers, address=stream.connection.address
        )
        self._stream = stream
        self._answers = answers
        self._limit = answers.body_limit(self._incoming)
        self._body = bytearray()
        self._held = stream.held = Held(memory, memory_caller("", stream.connection.host, ()))
        self._task: asyncio.Task[None] | None = None
        self._is_dispatched = False
        """Whether the request was passed on or refused. Further data is ignored."""
        self._headers_sent = False
        """Whether the headers of a streamed reply were sent."""
        self._is_gone = False
        """Whether the client has stopped accepting a reply."""
        stream.due = time.monotonic() + REQUEST_TIMEOUT_S

    def received_whole(self, data: bytes, overhead: int) -> bool:
        return False

    def received(self, data: bytes, ended: bool) -> None:
        if self._is_dispatched:
            return
        self._body += data
        refused = None
        if len(self._body) > self._limit:
            refused = self._answers.refuse_body(self._incoming, len(self._body))
        else:
            try:
                self._held.acquire(len(data))
            except BusyError as error:
                refused = plain(503, error.text)
        self._stream.replenish_window()
        if ended or refused is not None:
            self._is_dispatched = True
            self._incoming.body = bytes(self._body)
            self._body.clear()
            self._task = asyncio.get_running_loop().create_task(self._answer(refused))

    async def _answer(self, refused: Reply | None) -> None:
        began = time.monotonic()
        try:
            reply = refused or await await_reply(self._answers.answer(self._incoming))
        except Exception as error:
            reply = plain(500, str(to_client_error(error)))
        self._incoming.record(reply.status, time.monotonic() - began)
        if self._is_gone:
            return
        try:
            await self._send(reply)
        except Exception as error:
            failure = to_client_error(error)
            if self._headers_sent:
                self._task = None
                self._stream.reset()
                return
            await self._send(plain(503, str(failure)))
        self._task = None
        self._stream.end_data()

    async def _send(self, reply: Reply) -> None:
        """Send a reply. Raises: BusyError if there is no memory for data that must wait."""
        headers = [(name.lower().encode(), text.encode("latin-1", "replace")) for name, text in reply.headers.items()]
        header_block = head(reply.status) + b"".join([header(name, text) for name, text in headers])
        if isinstance(reply.body, bytes):
            self._stream.send(reply.body if self._incoming.method != "HEAD" else b"", header_block)
            return
        self._stream.send(b"", header_block)
        self._headers_sent = True
        async with aclosing(cast(AsyncGenerator[bytes], reply.body)) as parts:
            async for part in parts:
                self._stream.send(part)
                await self._stream.drain()

    def gone(self) -> None:
        """Cancel a read. A write continues, so that it is not left half done."""
        self._is_gone = True
        if self._task is None or self._task.done():
            self._held.release(self._held.count)
            return
        self._task.add_done_callback(lambda _: self._held.release(self._held.count))
        if self._headers_sent or self._incoming.method == "GET" or self._incoming.cancel_on_disconnect:
            self._task.cancel()
