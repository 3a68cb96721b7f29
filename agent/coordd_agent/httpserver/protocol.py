"""One HTTP connection: parses requests with httptools, and answers them in order.

A request passes through three steps:

1. `data_received` feeds the parser, whose `on_…` callbacks build an `Incoming`.

2. `on_message_complete` appends the complete request to the queue `_ready`.

3. Once the previous reply is written, `_answer_next` passes the next request to the `Handler` (the
   `Application`).

Memory per client is bounded: the request head and body have size limits and timeouts, and reading
pauses while a request is queued or an upload is being authorized. If the client disconnects, a GET in
progress is cancelled. A write continues, so that it is not left half applied.
"""

import asyncio
import contextlib
import math
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable, Container, Coroutine
from copy import copy
from typing import Protocol, cast

import httptools

from coordd import limits
from coordd.errors import BusyError
from coordd.quotas import OverShareError
from coordd_agent.access.quotas import memory_caller
from coordd_agent.httpserver.paths import NATIVE_PATH, path_of, with_ascii_line
from coordd_agent.httpserver.rate_limit import other_host
from coordd_agent.httpserver.reply import LazyReply, PendingReply, Reply, plain
from coordd_agent.httpserver.request import Incoming
from coordd_agent.metrics.api_requests import CLIENT_CLOSED
from coordd_agent.runtime.eager_task import EagerTask
from coordd_agent.runtime.future import Future
from coordd_agent.runtime.internal_errors import to_client_error
from coordd_agent.runtime.limits import LoggedQuota

MAX_HEAD_BYTES = limits.HTTP_HEAD.size
MAX_HEADERS = limits.HTTP_HEADERS.size
HEAD_S = 10.0
"""Timeout for the request head, counted from its first byte."""
BODY_S, MIN_BYTES_PER_S = 60.0, 16 * 1024
"""Timeout for a body: 60 s, plus one second for each 16 KiB received."""
WRITE_S = 60.0
"""A client that does not read is disconnected after this time. For a whole reply it has this time, plus
one second for each `MIN_BYTES_PER_S` sent."""
OUTAGE_S = 15 * 60.0
"""How long an etcd stream waits for an unreachable client: about as long as Linux retransmits. A client
that is disconnected during a network outage may never notice, and then waits for its watches forever."""
HIGH_LOAD = 1 / 4
"""Fraction of the etcd API's memory quota from which connections apply stronger backpressure, and don't
wait for unreachable clients."""
_OUTAGE_CHECK_S = 20.0
_SLICE_BYTES = 256 * 1024
"""A larger body is written in slices, because a transport does not report how much the client has read."""
HALF_CLOSED_S = 2.0
"""Time allowed for answering a client that has half-closed the connection. A client that has
disconnected looks the same."""
_NATIVE_PATH = NATIVE_PATH.encode()
_CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"
_SINGLE_HEADERS = frozenset({"host", "transfer-encoding"})
"""Headers that must not be repeated, because a proxy and this agent might each use a different
value."""
MAX_CACHED_REQUEST_BYTES = 1024
"""Size of the largest request whose parsed form is cached for reuse."""
LARGE_REPLY_BYTES = 64 * 1024
"""Replies that are larger count against `BodyMemory` until the client has read them."""
PIPELINED_BYTES = 1024
"""Memory charged for a queued pipelined request, in addition to its head. One read from a socket
can contain thousands of requests."""
_HEAD_COPIES, _HEAD_ITEM_BYTES = 8, 160
"""The memory of a parsed head: for each of its bytes, which may take four in a string, and for each
header and parameter."""
_FREE_HEAD_MEMORY = 16 * 1024
"""The limit on connections covers this much. A larger head counts against `BodyMemory`."""
MAX_IGNORED_BYTES = 8 * 1024 * 1024
"""How many bytes beyond the limit are read and discarded from a rejected body. Many clients do not
read the reply until they have sent the whole request."""


class BodyMemory(LoggedQuota):
    """A memory quota for request bodies, and for large heads and replies, shared by all connections.

    Bodies are charged before the request is authenticated, so only a token that is already in
    `accepted` gets its own share.
    """

    def __init__(
        self,
        unbounded: Callable[[str], bool] = lambda token: False,
        maximum: int = 256 * 1024 * 1024,
        accepted: Container[str] = (),
    ) -> None:
        super().__init__("http_memory", maximum, "bytes of requests and replies")
        self._unbounded = unbounded
        self._accepted = accepted

    def hold(self, incoming: Incoming, size: int) -> Reply | None:
        """Charge `size` more bytes to the request. Return an error reply if the quota is
        exhausted."""
        if not incoming.held:
            incoming.holder = memory_caller(incoming.token, other_host(incoming.address), self._accepted)
        try:
            self.acquire(incoming.holder, size, trusted=self._unbounded(incoming.token))
        except BusyError as error:
            return plain(429 if isinstance(error, OverShareError) else 503, error.text)
        incoming.held += size
        return None

    def free(self, incoming: Incoming | None) -> None:
        """Release all memory charged to the request. This is idempotent."""
        if incoming is not None and incoming.held:
            self.release(incoming.holder, incoming.held)
            incoming.held = 0


class Handler(Protocol):
    """The request handler that a connection calls, such as Consul's `Application`."""

    def answer(self, incoming: Incoming) -> PendingReply: ...

    def body_limit(self, incoming: Incoming) -> int: ...

    def refuse_body(self, incoming: Incoming, size: int) -> Reply: ...


class Connection(asyncio.Protocol):
    def __init__(
        self,
        answers: Handler,
        idle_s: float,
        on_begin: Callable[[Connection], None] = lambda connection: None,
        on_end: Callable[[Connection], None] = lambda connection: None,
        memory: BodyMemory | None = None,
    ) -> None:
        self.deadline = 0.0
        """The monotonic time at which the server must call `expire`."""
        self.address = ""
        self.crowded: Reply | None = None
        """The value of `Incoming.crowded` for all requests of this connection."""
        self.on_pooled: Callable[[Connection], None] = lambda connection: None
        """Called after each reply to `coordd.client`, which loses no call if its idle connection is closed."""
        self.on_background: Callable[[Connection], None] = lambda connection: None
        """Called when the connection begins to answer a background request."""
        self._answers = answers
        self._idle_s = idle_s
        self._on_begin = on_begin
        self._on_end = on_end
        self._memory = BodyMemory() if memory is None else memory
        self._transport: asyncio.Transport | None = None
        self._parser = httptools.HttpRequestParser(self)
        self._head_bytes = 0
        """Bytes received of an incomplete head. During a body: bytes of chunk lengths and trailers.
        """
        self._url = b""
        self._plain_head = b""
        """The last head without its `Upgrade` header, to be parsed again. See `_ignore_upgrade`."""
        self._kept_bytes = 0
        """Bytes of URL and headers stored for the current head."""
        self._incoming: Incoming | None = None
        self._unread: Incoming | None = None
        """The last request whose reply the client has not read yet."""
        self._between = True
        """Whether the parser is between two requests."""
        self._headers: dict[str, str] = {}
        self._chunks: list[bytes] = []
        """The parts of the body in the data that is being parsed."""
        self._body: bytes | bytearray = b""
        self._upload_check: asyncio.Task[None] | None = None
        self._size = self._limit = 0
        self._refusal: Reply | None = None
        """The error reply for the request being received. The rest of that request is discarded."""
        self._half_closed = self._discarding = self._paused = False
        """`_half_closed`: the client has closed its sending side. `_discarding`: further input is
        ignored. `_paused`: reading is paused."""
        self._last: tuple[bytes, Incoming] | None = None
        """The last request that came in one piece without a body, with its bytes. Most clients send
        the same bytes again, which then need not be parsed."""
        self._ready: deque[Incoming] = deque()
        self._answering: Incoming | None = None
        self._answering_since = 0.0
        self._task: EagerTask | None = None
        self._writable: asyncio.Event | None = None
        """Exists while the write buffer is full (backpressure), and is set once the buffer
        drains."""
        self._write_deadline = 0.0
        self._part_bytes = 0
        """The size of the latest part of a streamed reply."""

    @property
    def is_idle(self) -> bool:
        """Return whether no request is being received or answered, and the last reply is sent."""
        is_busy = self._answering is not None or self._ready or self._head_bytes or not self._between
        return not is_busy and self._transport is not None and not self._transport.get_write_buffer_size()

    # --- asyncio ------------------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        peer = transport.get_extra_info("peername")
        self.address = str(peer[0]) if peer else ""
        self.deadline = time.monotonic() + self._idle_s
        self._on_begin(self)

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        if self._writable is not None:
            self._writable.set()
        # A write is not cancelled, because that could leave it half applied.
        request = self._answering
        if self._task is not None and request is not None and (request.method == "GET" or request.cancel_on_disconnect):
            request.record(CLIENT_CLOSED, time.monotonic() - self._answering_since)
            self._cancel()
        for incoming in (*self._ready, self._incoming, self._unread):
            self._memory.free(incoming)
        self._ready.clear()
        self._end_upload_check()
        self._on_end(self)

    def data_received(self, data: bytes) -> None:
        if self._discarding:
            return
        if self._between and not (data := data.lstrip(b"\r\n")):  # RFC 9112, section 2.2
            return
        alone = self._between and self._answering is None and not self._ready
        if alone and self._last is not None and data == self._last[0]:
            incoming = copy(self._last[1])
            incoming.held = 0  # the earlier request releases its own memory
            self._ready.append(incoming)
            self._answer_next()
            return
        if begins := self._between:
            self.deadline = time.monotonic() + HEAD_S
        self._head_bytes += len(data)
        try:
            self._parse(with_ascii_line(data) if begins and not data.isascii() else data)
            if (
                alone
                and self._between
                and len(self._ready) == 1
                and not (self._ready[0].body or self._ready[0].held)
                and len(data) <= MAX_CACHED_REQUEST_BYTES
            ):
                self._last = data, self._ready[0]
        except httptools.HttpParserError:
            self._refuse(plain(400, "400 Bad Request"))
        if self._chunks:
            self._take_chunks()
        if self._incoming is not None and (authorize := self._incoming.authorize_upload) is not None:
            self._incoming.authorize_upload = None
            self._upload_check = asyncio.get_running_loop().create_task(self._check_upload(self._incoming, authorize))
        if self._head_bytes > MAX_HEAD_BYTES:
            self._refuse(plain(431, "the head of the request is too large"))
        self._answer_next()

    def eof_received(self) -> bool:
        """Return whether the connection stays open for the reply under way. A TLS connection can't."""
        request, transport = self._answering, self._transport
        if (
            request is None
            or request.cancel_on_disconnect
            or transport is None
            or transport.get_extra_info("sslcontext")
        ):
            return False
        self._half_closed = True
        if self._writable is None:
            self.deadline = time.monotonic() + HALF_CLOSED_S
        return True

    def pause_writing(self) -> None:
        self._writable = asyncio.Event()
        self.deadline = self._write_deadline = time.monotonic() + WRITE_S

    def resume_writing(self) -> None:
        if self._writable is not None:
            self._writable.set()
            self._writable = None
        self._memory.free(self._unread)
        self._release_unsent()
        self._answer_next()

    # --- the parser ---------------------------------------------------------------------------------------------------

    def _parse(self, data: bytes) -> None:
        """Feed the parser. Raises: HttpParserError."""
        while data:
            try:
                self._parser.feed_data(data)
                return
            except httptools.HttpParserUpgrade as stop:
                if not self._plain_head:  # CONNECT: what follows is for another host
                    self._discarding = True
                    if self._ready:
                        self._ready[-1].keep_alive = False
                    return
                # After `Connection: close` the old parser accepts no more data.
                self._parser = httptools.HttpRequestParser(self)
                data = self._plain_head + data[stop.args[0] :]
                self._plain_head = b""

    def on_message_begin(self) -> None:
        self._between = False

    def on_url(self, url: bytes) -> None:
        self._url += url
        self._kept_bytes = len(self._url)

    def on_header(self, name: bytes, value: bytes) -> None:
        if self._incoming is not None:
            # This is a trailer. No endpoint uses any, and it must not become a header of the next request. If it is a
            # `Connection`, the parser may take no further request, so the connection ends.
            self._incoming.keep_alive &= name.lower() != b"connection"
            return
        self._kept_bytes += len(name) + len(value)
        key = name.decode("latin-1").lower()
        if len(self._headers) >= MAX_HEADERS or self._kept_bytes >= MAX_HEAD_BYTES:
            self._refusal = plain(431, "the head of the request is too large")
        elif key in _SINGLE_HEADERS and key in self._headers:
            self._refusal = self._refusal or plain(400, f"400 Bad Request: too many {key} headers")
        else:
            self._headers.setdefault(key, value.decode("latin-1").rstrip(" \t"))

    def on_headers_complete(self) -> None:
        if "upgrade" in self._headers and self._parser.should_upgrade() and self._parser.get_method() != b"CONNECT":
            self._ignore_upgrade()
            return
        path, _, query = self._url.partition(b"?")
        if not path.startswith(b"/"):
            path = path_of(path)
        version = self._parser.get_http_version()
        if version not in ("1.0", "1.1"):
            self._refusal = self._refusal or plain(505, "505 HTTP Version Not Supported")
        in_chunks = "transfer-encoding" in self._headers
        incoming = self._incoming = Incoming(
            self._parser.get_method().decode("latin-1"),
            path,
            query,
            self._headers,
            # A proxy that forwarded chunks from an HTTP/1.0 client may disagree on where the body
            # ends.
            keep_alive=self._parser.should_keep_alive() and not (in_chunks and version == "1.0"),
            chunked=version != "1.0",
            address=self.address,
            crowded=self.crowded,
        )
        headers, self._headers, self._url, self._head_bytes = self._headers, {}, b"", 0
        memory = _HEAD_COPIES * self._kept_bytes + _HEAD_ITEM_BYTES * (len(headers) + query.count(b"&"))
        if memory > _FREE_HEAD_MEMORY and not self._discarding:
            incoming.head_memory = memory
            self._refusal = self._refusal or self._memory.hold(incoming, memory)
        if headers.get("transfer-encoding", "chunked").lower() != "chunked":
            self._refusal = self._refusal or plain(501, "Unsupported transfer encoding")
        length = headers.get("content-length", "0")
        if length == "0" and not in_chunks:
            return
        self.deadline = time.monotonic() + BODY_S
        self._limit = self._answers.body_limit(incoming)
        if int(length) > self._limit:
            self._refusal = self._refusal or self._answers.refuse_body(incoming, int(length))
        if headers.get("expect", "").lower() == "100-continue" and version == "1.1":
            if self._refusal is not None:
                self._refuse(self._refusal)
            elif self._answering is None and not self._ready:
                self._send(_CONTINUE)
            else:
                incoming.expects_continue = True

    def _ignore_upgrade(self) -> None:
        """Prepare the same head without its `Upgrade` header for `_parse`. The parser would take
        the body for data of the other protocol."""
        headers, self._headers = self._headers, {}
        del headers["upgrade"]
        headers["connection"] = "keep-alive" if self._parser.should_keep_alive() else "close"
        lines = "".join([f"{name}: {value}\r\n" for name, value in headers.items()]).encode("latin-1")
        version = self._parser.get_http_version().encode()
        self._plain_head = b"%b %b HTTP/%b\r\n%b\r\n" % (self._parser.get_method(), self._url, version, lines)
        self._url = b""

    def on_body(self, body: bytes) -> None:
        self._head_bytes = 0
        self._chunks.append(body)  # one read may have tens of thousands

    def _take_chunks(self) -> None:
        incoming, data = self._incoming, b"".join(self._chunks)
        self._chunks.clear()
        if incoming is None:
            return
        self._size += len(data)
        self.deadline += len(data) / MIN_BYTES_PER_S
        if self._refusal is None and self._size > self._limit:
            self._refusal = self._answers.refuse_body(incoming, self._size)
        if self._refusal is None and not incoming.ignores_body:
            self._refusal = self._memory.hold(incoming, len(data))
        if self._refusal is not None:
            self._drop_body(incoming)
            if self._size > self._limit + MAX_IGNORED_BYTES:
                self._refuse(self._refusal)
        elif not incoming.ignores_body:
            # A list of small parts would take many times the memory that they are charged.
            if self._body and type(self._body) is bytes:
                self._body = bytearray(self._body)
            self._body += data

    def _drop_body(self, incoming: Incoming | None) -> None:
        self._memory.free(incoming)
        self._body = b""

    async def _check_upload(
        self, incoming: Incoming, authorize: Callable[[], Coroutine[None, None, Reply | None]]
    ) -> None:
        """Discard the body of a denied request. Its reply follows the body, as for any other request."""
        if (denial := await authorize()) is not None:
            incoming.denial, incoming.ignores_body = denial, True
            self._drop_body(incoming)
        self._upload_check = None
        self._update_flow_control()

    def _end_upload_check(self) -> None:
        if self._upload_check is not None:
            self._upload_check.cancel()
            self._upload_check = None

    def on_message_complete(self) -> None:
        if self._chunks:
            self._take_chunks()
        if self._upload_check is not None:
            self._end_upload_check()
        incoming, self._incoming = self._incoming, None
        self._between, self._head_bytes = True, 0
        if incoming is None:
            return
        if self._body:
            incoming.body, self._body = bytes(self._body), b""
            incoming.authorize_upload = None  # it refers to the request, which would be a cycle
        self._size = 0
        if self._ready and self._refusal is None and not self._discarding:
            self._refusal = self._memory.hold(incoming, PIPELINED_BYTES + self._kept_bytes)
        if self._refusal is not None:
            self._memory.free(incoming)
            self._refuse(self._refusal)
        elif self._discarding:
            self._memory.free(incoming)
        else:
            self._ready.append(incoming)
            self._discarding = not incoming.keep_alive

    # --- answers ------------------------------------------------------------------------------------------------------

    def _answer_next(self) -> None:
        """Answer the next requests, unless a reply is under way or the client reads too slowly."""
        while self._ready and self._answering is None and self._transport is not None and self._writable is None:
            incoming = self._answering = self._ready.popleft()
            self._answering_since = time.monotonic()
            try:
                answer = incoming.refusal or self._answers.answer(incoming)
            except Exception as error:
                answer = plain(500, str(to_client_error(error)))
            if isinstance(answer, Reply) and _is_small(answer):
                self._write(answer, incoming)
                self._done()
            elif isinstance(answer, Future):
                answer.then(self._answered)
            else:
                if incoming.is_background:
                    self.on_background(self)
                loop = asyncio.get_running_loop()
                self._task = EagerTask(self._wait_for(answer, incoming), loop)
                if self._ready:  # pipelined requests take turns with other connections
                    loop.call_soon(self._task.resume)
                else:
                    self._task.resume()
        self._update_flow_control()

    def _answered(self, reply: Reply | LazyReply) -> None:
        if (incoming := self._answering) is None:
            return
        if type(reply) is Reply and _is_small(reply):
            self._write(reply, incoming)
            self._done()
            self._answer_next()
        elif self._transport is None:
            incoming.record(CLIENT_CLOSED, time.monotonic() - self._answering_since)
            self._done()
        else:
            answer = reply if isinstance(reply, Reply) else reply()
            self._task = EagerTask(self._wait_for(answer, incoming), asyncio.get_running_loop())
            self._task.resume()

    def _done(self) -> None:
        self._release_unsent()
        if self._writable is None or self._transport is None:
            self._memory.free(self._answering)
        else:
            self._unread = self._answering
        self._answering = self._task = None

    async def _wait_for(self, answer: Reply | Coroutine[None, None, Reply], incoming: Incoming) -> None:
        try:
            reply = answer if isinstance(answer, Reply) else await answer
            if _is_small(reply):
                self._write(reply, incoming)
            elif isinstance(reply.body, bytes):
                await self._write_in_slices(reply, reply.body, incoming)
            else:
                await self._stream(reply, incoming)
        except Exception as error:
            to_client_error(error)
            self.close()
        finally:
            self._done()
        self._answer_next()

    def _write(self, reply: Reply, incoming: Incoming) -> None:
        if isinstance(reply.body, bytes) and len(reply.body) > LARGE_REPLY_BYTES:
            reply = self._memory.hold(incoming, len(reply.body)) or reply
        incoming.record(reply.status, time.monotonic() - self._answering_since)
        self._send(reply.packed(connection=_connection_header(incoming), body=incoming.method != "HEAD"))
        self._end_reply(incoming)

    async def _write_in_slices(self, reply: Reply, body: bytes, incoming: Incoming) -> None:
        if (refusal := self._memory.hold(incoming, len(body))) is not None:
            self._write(refusal, incoming)
            return
        incoming.record(reply.status, time.monotonic() - self._answering_since)
        incoming.is_background = False  # an eviction would write its reply into this one
        due = time.monotonic() + WRITE_S
        self._send(reply.packed(connection=_connection_header(incoming), body=False))
        for start in range(0, 0 if incoming.method == "HEAD" else len(body), _SLICE_BYTES):
            if start:
                await (asyncio.sleep(0) if self._writable is None else self._writable.wait())
            if self._transport is None or self._transport.is_closing():
                return
            self._send(body[start : start + _SLICE_BYTES])
            if self._writable is not None:
                self.deadline = self._write_deadline = min(self._write_deadline, due + start / MIN_BYTES_PER_S)
        self._end_reply(incoming)

    def _end_reply(self, incoming: Incoming) -> None:
        if not incoming.keep_alive:
            self.close()
        elif incoming.path == _NATIVE_PATH:
            self.on_pooled(self)

    def _send(self, data: bytes) -> None:
        if self._transport is not None:
            self._transport.write(data)

    async def _stream(self, reply: Reply, incoming: Incoming) -> None:
        """Send a reply part by part. If the client disconnects, this task is cancelled, which closes the stream."""
        incoming.record(reply.status, None)
        close = not (incoming.keep_alive and incoming.chunked)
        self._send(reply.head(close=close, chunked=incoming.chunked))
        async with contextlib.aclosing(cast(AsyncGenerator[bytes], reply.body)) as parts:
            async for part in parts:
                self._part_bytes = len(part)
                if self._writable is not None:
                    await self._writable.wait()
                if part:
                    self._send(b"%x\r\n%b\r\n" % (len(part), part) if incoming.chunked else part)
        if incoming.chunked:
            self._send(b"0\r\n\r\n")
        if close:
            self.close()

    def _update_flow_control(self) -> None:
        """Pause or resume reading, and set the deadline for what comes next."""
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        if self._half_closed:
            if self._answering is None and not self._ready:
                self.close()
            return
        # Keep reading while a request is being answered, to detect a disconnect. Pause once another
        # request is queued.
        if self._paused != bool(self._ready or self._upload_check):
            self._paused = not self._paused
            (transport.pause_reading if self._paused else transport.resume_reading)()
        if self._writable is not None:
            self.deadline = self._write_deadline
            return
        if self._answering is not None:
            self.deadline = math.inf
        elif self._between and not self._head_bytes:
            self.deadline = time.monotonic() + self._idle_s
        elif self.deadline == math.inf:  # this request has begun to come in while another one was answered
            self.deadline = time.monotonic() + (HEAD_S if self._incoming is None else BODY_S)
        if self._answering is None and self._incoming is not None and self._incoming.expects_continue:
            self._incoming.expects_continue = False
            self._send(_CONTINUE)

    # --- the end ------------------------------------------------------------------------------------------------------

    def expire(self) -> None:
        """Close the connection after its deadline. A client with an incomplete request gets a
        408."""
        if self._try_wait_for_outage():
            self.deadline = time.monotonic() + _OUTAGE_CHECK_S
        elif self._writable is not None or (self._transport is not None and self._transport.is_closing()):
            self.abort()
        elif not self._half_closed and (not self._between or self._head_bytes):
            self._refuse(plain(408, "timed out reading the request"))
            self._answer_next()
        elif self.crowded is not None and not self._half_closed:
            self.refuse(self.crowded)
        else:
            self.close()

    def _try_wait_for_outage(self) -> bool:
        """Charge what a blocked stream has not sent to `Incoming.unsent_memory`. Return False if the
        request has none, memory is scarce, or the socket has been full for `OUTAGE_S`."""
        self._release_unsent()
        held, transport = self._answering.unsent_memory if self._answering else None, self._transport
        if held is None or self._writable is None or transport is None or transport.is_closing():
            return False
        if time.monotonic() >= self._write_deadline - WRITE_S + OUTAGE_S:
            return False
        with contextlib.suppress(BusyError):
            # The handler also keeps the message from which it has encoded the part.
            held.acquire(transport.get_write_buffer_size() + 2 * self._part_bytes)
            if held.load <= HIGH_LOAD:
                return True
        self._release_unsent()
        return False

    def _release_unsent(self) -> None:
        if self._answering is not None and (held := self._answering.unsent_memory) is not None:
            held.release(held.count)

    def is_silent(self) -> bool:
        """Return whether a stream is waiting for the end of an outage."""
        held = self._answering.unsent_memory if self._answering else None
        return held is not None and held.count > 0

    def close(self) -> None:
        """Close the connection once all replies are sent. Queued requests are dropped: the client
        has been notified of the close, and may have retried them on another connection."""
        self.deadline = time.monotonic() + WRITE_S
        self._discarding = True
        while self._ready:
            self._memory.free(self._ready.popleft())
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        self._cancel()
        if self._transport is not None:
            self._transport.abort()

    def evict(self, reply: Reply) -> bool:
        """Close the connection if it is idle or silent, or if it answers a background request, which
        then gets `reply`. Return whether it was closed."""
        if self.is_idle or self.is_silent():
            self.abort()
            return True
        if (request := self._answering) is None or not request.is_background:
            return False
        self._cancel()
        request.keep_alive = False
        self._write(reply, request)
        asyncio.get_running_loop().call_soon(self.abort)  # the client may not be reading
        return True

    def _cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()
            self._memory.free(self._answering)  # a task that has not started yet never reaches `_done`

    def refuse(self, reply: Reply) -> None:
        """Send this reply and close the connection, regardless of the request."""
        self._refuse(reply)
        self._answer_next()

    def _refuse(self, reply: Reply) -> None:
        """Queue an error reply, after which the connection is closed."""
        if not self._discarding:
            self._discarding = True
            self._drop_body(self._incoming)
            self._end_upload_check()
            self._incoming, self._refusal, self._head_bytes = None, None, 0
            self._ready.append(Incoming(method="", path=b"", query=b"", refusal=reply, keep_alive=False))


def _is_small(reply: Reply) -> bool:
    return isinstance(reply.body, bytes) and len(reply.body) <= _SLICE_BYTES


def _connection_header(incoming: Incoming) -> str:
    # An HTTP/1.0 client waits for the connection to close unless the reply says keep-alive.
    return "close" if not incoming.keep_alive else "" if incoming.chunked else "keep-alive"
