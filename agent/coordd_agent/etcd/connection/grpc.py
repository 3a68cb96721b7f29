"""gRPC over HTTP/2, where each stream is one call.

A unary call runs as an `EagerTask`. One that needs nothing from the servers is answered while its last
frame is handled, and any other as soon as the servers' reply is.
"""

import asyncio
import struct
import time
from collections import deque
from collections.abc import AsyncIterator, Mapping
from contextlib import aclosing
from urllib.parse import quote

from google.protobuf.message import DecodeError

from coordd.errors import BusyError
from coordd_agent.eager_task import EagerTask
from coordd_agent.etcd.caller import Backend, Caller
from coordd_agent.etcd.chunks import Chunk, encode
from coordd_agent.etcd.connection.stream import REQUEST_TIMEOUT_S, Receiver, Stream, head, header
from coordd_agent.etcd.connection.web import Exchange
from coordd_agent.etcd.connection.wire import Message, message_class
from coordd_agent.etcd.errors import EXHAUSTED, INTERNAL, NO_LEADER, UNAVAILABLE, UNIMPLEMENTED, EtcdError, status_of
from coordd_agent.etcd.method import Method
from coordd_agent.httpserver.protocol import Handler
from coordd_agent.limits import record_refusal

MAX_MESSAGE_BYTES = 2 * 1024 * 1024
"""Maximum message size, as in etcd: a 1.5 MiB request plus overhead."""
STREAM_BYTES = 4 * 1024
"""Memory charged for a streaming call, on top of the charge for every HTTP/2 stream."""
_MAX_ERROR_LENGTH = 1024
"""Longest error message, in characters. Its header must fit into one frame."""
MAX_WAITING = 16
"""Number of unread requests on a stream at which backpressure starts."""
_SLICE_BYTES = 256 * 1024


_RESPONSE_HEADERS = head(200) + header(b"content-type", b"application/grpc")
_OK = header(b"grpc-status", b"0")
_PREFIX = struct.Struct(">BI")
"""Precedes each message: whether it is compressed, and its size."""
_UNITS = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}


class Calls:
    """Starts a call for each new stream."""

    def __init__(self, cluster: Backend, methods: Mapping[str, Method], answers: Handler) -> None:
        """`answers` handles all non-gRPC requests."""
        self.cluster = cluster
        self.by_path = {f"/{name}": method for name, method in methods.items()}
        self.answers = answers

    def begin(self, stream: Stream) -> Receiver:
        """Return the receiver of a stream's data. Requests with an `Origin` go to the gateway,
        which checks the origin."""
        headers = stream.headers
        if headers.get("content-type", "").startswith("application/grpc") and "origin" not in headers:
            return GrpcCall(stream, self)
        return Exchange(stream, self.answers, self.cluster.memory)


class GrpcCall:
    """One gRPC call. Implements `stream.Receiver`."""

    __slots__ = (
        "_buffer",
        "_cluster",
        "_data_ready",
        "_ended",
        "_headers_sent",
        "_held",
        "_leader_loss_task",
        "_messages",
        "_method",
        "_stream",
        "_task",
        "_token",
    )

    def __init__(self, stream: Stream, calls: Calls) -> None:
        headers, connection = stream.headers, stream.connection
        self._stream = stream
        self._buffer = bytearray()
        """Received bytes that do not form a complete message yet."""
        self._messages: deque[bytes] = deque()
        self._ended = False
        self._data_ready: asyncio.Event | None = None
        self._task: EagerTask | asyncio.Task[None] | None = None
        self._cluster = cluster = calls.cluster
        self._headers_sent = False
        """Whether the reply's headers were sent."""
        self._method = method = calls.by_path.get(headers[":path"])
        self._token = token = (
            headers.get("token")
            or headers.get("authorization", "")
            or (cluster.token_of(connection.user) if connection.user else "")
        )
        self._leader_loss_task: asyncio.Task[None] | None = None
        self._held = stream.held = cluster.hold(token, connection.host, method.name if method is not None else "")
        if method is None:
            self._end(EtcdError(UNIMPLEMENTED, f"unknown method {headers[':path'][:100]}"))
        elif method.is_stream:
            self._task = connection.loop.create_task(self._run_stream(method))
        else:
            stream.due = time.monotonic() + REQUEST_TIMEOUT_S

    # --- requests -----------------------------------------------------------------------------------------------------

    def received(self, data: bytes, ended: bool) -> None:
        method = self._method
        if method is None or self._ended:
            return
        self._ended = ended
        try:
            self._held.acquire(len(data))
            self._split(data)
        except (EtcdError, BusyError) as error:
            self.gone()
            self._end(status_of(error))
            return
        if not ended and len(self._messages) < MAX_WAITING:
            self._stream.replenish_window()
        if self._data_ready is not None:
            self._data_ready.set()
        elif ended and not method.is_stream:
            task = self._task = EagerTask(self._run(method), self._stream.connection.loop)
            task.resume()
            if not task.done() and not method.waits:
                self._stream.connection.add_backlog(self._stream, self._held.count)

    def _split(self, data: bytes) -> None:
        """Extract the complete messages from the received data. Raises: EtcdError."""
        buffer = self._buffer
        if not buffer and len(data) >= 5 and _PREFIX.unpack_from(data) == (0, len(data) - 5):
            self._messages.append(data[5:])  # a frame is smaller than the largest message
            return
        buffer += data
        while len(buffer) >= 5:
            is_compressed, size = _PREFIX.unpack_from(buffer)
            if is_compressed:
                raise EtcdError(UNIMPLEMENTED, "coordd: compressed messages are not supported")
            if size > MAX_MESSAGE_BYTES:
                raise too_large(size)
            if len(buffer) < 5 + size:
                break
            self._messages.append(bytes(buffer[5 : 5 + size]))
            del buffer[: 5 + size]

    async def _requests(self, method: Method) -> AsyncIterator[Message]:
        """Yield the requests of a streaming call as they arrive. Raises: EtcdError."""
        count = 0
        while True:
            while self._messages:
                data = self._messages.popleft()
                self._held.release(5 + len(data))
                message = _decoded(method.request, data)
                if len(self._messages) < MAX_WAITING:
                    self._stream.replenish_window()
                yield message
                count += 1
                if not count % method.burst:
                    await asyncio.sleep(0)  # yield to the event loop: thousands of messages may arrive at once
            if self._ended:
                return
            self._data_ready = asyncio.Event()
            await self._data_ready.wait()

    # --- replies ------------------------------------------------------------------------------------------------------

    async def _require_leader(self, method: Method) -> None:
        """Fail the call if there is no leader, so that the client fails over to another endpoint. A
        long call also fails once the leader is lost. Raises: EtcdError."""
        health = self._cluster.health
        if method.is_stream or method.waits:
            self._leader_loss_task = self._stream.connection.loop.create_task(health.wait_for_leader_loss())
            self._leader_loss_task.add_done_callback(self._on_leader_lost)
        if not await health.has_leader():
            raise NO_LEADER()

    def _on_leader_lost(self, lost: "asyncio.Task[None]") -> None:
        if not lost.cancelled() and (task := self._task) is not None:
            self._end(NO_LEADER())
            task.cancel()

    def _caller(self, method: Method) -> Caller:
        stream = self._stream
        timeout_s = _timeout_s(stream.headers.get("grpc-timeout"), method.seconds)
        return Caller(self._cluster, self._token, timeout_s, stream.connection.address, method.name)

    async def _run(self, method: Method) -> None:
        stream = self._stream
        try:
            if stream.headers.get("hasleader") == "true":
                await self._require_leader(method)
            if not self._messages:
                raise EtcdError(INTERNAL, "the request has no message")
            if method.request == "RangeRequest" and (slot := stream.connection.acquire_range_slot(stream)):
                await slot
            response = await method.answer(self._caller(method), self._messages.popleft(), _decoded)
            if type(response) is Chunk:
                async with aclosing(encode(response, self._held, self._cluster.memory)) as pieces:
                    async for piece in pieces:
                        await self._send_slices(piece)
            elif len(reply := _framed(response)) <= MAX_MESSAGE_BYTES:
                self._task, self._ended = None, True
                stream.reply(_RESPONSE_HEADERS, reply, _OK)
                return
            else:
                del response
                await self._send_message(reply)
            self._end(None)
        except Exception as error:
            self._end(status_of(error))

    async def _run_stream(self, method: Method) -> None:
        try:
            if self._stream.headers.get("hasleader") == "true":
                await self._require_leader(method)
        except EtcdError as error:
            self._end(error)
            return
        caller = self._caller(method)
        caller.user_agent = self._stream.headers.get("user-agent", "")
        try:
            await caller.require_admission()
            self._held.acquire(STREAM_BYTES)
            async with aclosing(method.run(caller, self._requests(method))) as responses:
                async for response in responses:
                    try:
                        await self._send_message(_framed(response))
                    except BusyError as error:  # clients resume a stream after UNAVAILABLE only
                        self._end(EtcdError(UNAVAILABLE, status_of(error).text))
                        return
                    await self._stream.drain()
        except Exception as error:
            self._end(await method.failure(caller, error))
        else:
            self._end(None)

    async def _send_message(self, framed: bytes) -> None:
        """Send a message of any size. A large one counts as at most half of the memory quota, so
        that it can always be sent eventually. Raises: BusyError."""
        if len(framed) <= MAX_MESSAGE_BYTES:
            self._send(framed)
            return
        charged = min(len(framed), self._cluster.memory.maximum // 2)
        self._held.acquire(charged)
        await self._send_slices(framed)
        self._held.release(charged)

    async def _send_slices(self, data: bytes) -> None:
        """Send a part of a message as fast as the client reads it. Raises: BusyError."""
        for start in range(0, len(data), _SLICE_BYTES):
            self._send(data[start : start + _SLICE_BYTES])
            await asyncio.sleep(0)
            await self._stream.drain()

    def _send(self, data: bytes) -> None:
        """Send data, preceded by the headers on the first call. Raises: BusyError."""
        self._stream.send(data, b"" if self._headers_sent else _RESPONSE_HEADERS)
        self._headers_sent = True

    def _end(self, error: EtcdError | None) -> None:
        self._task, self._ended = None, True
        trailers = _OK
        if error is not None:
            text = quote(error.text[:_MAX_ERROR_LENGTH], safe=" !\"#$&'()*+,-./:;<=>?@[\\]^_`{|}~").encode()
            trailers = header(b"grpc-status", str(error.code).encode()) + header(b"grpc-message", text)
        self._stream.end(trailers if self._headers_sent else _RESPONSE_HEADERS + trailers)

    def gone(self) -> None:
        self._ended = True
        self._buffer.clear()
        self._messages.clear()
        self._held.release(self._held.count)
        if self._task is not None:
            self._task.cancel()
        if self._leader_loss_task is not None:
            self._leader_loss_task.cancel()


def _timeout_s(header_value: str | None, maximum: float) -> float:
    """Return the timeout that a `grpc-timeout` header sets, or `maximum` if that is shorter or the
    header is invalid."""
    if header_value is None:
        return maximum
    digits, unit = header_value[:-1], _UNITS.get(header_value[-1:])
    if unit is None or len(digits) > 8 or not (digits.isascii() and digits.isdigit()):
        return maximum
    return min(maximum, int(digits) * unit)


def too_large(size: int) -> EtcdError:
    """Record that a request exceeded the size limit, and return the error."""
    record_refusal("request_bytes", f"request exceeds {MAX_MESSAGE_BYTES} bytes")
    return EtcdError(EXHAUSTED, f"grpc: received message larger than max ({size} vs. {MAX_MESSAGE_BYTES})")


def _framed(message: Message | bytes) -> bytes:
    """Return a message in encoded form, with gRPC's prefix."""
    encoded: bytes = message if isinstance(message, bytes) else message.SerializeToString()
    return _PREFIX.pack(0, len(encoded)) + encoded


def _decoded(kind: str, data: bytes) -> Message:
    """Parse a message. Raises: EtcdError."""
    try:
        return message_class(kind).FromString(data)
    except DecodeError as error:
        raise EtcdError(INTERNAL, f"the request is not a valid {kind}: {error}") from error
