"""gRPC over HTTP/2, where each stream is one call."""

import asyncio
import re
import time
from collections import deque
from collections.abc import AsyncIterator, Coroutine, Mapping
from contextlib import aclosing
from urllib.parse import quote

from google.protobuf.message import DecodeError

from coordd.errors import BusyError
from coordd_agent.etcd.caller import Backend, Caller
from coordd_agent.etcd.chunks import Chunk, encode
from coordd_agent.etcd.connection.stream import REQUEST_TIMEOUT_S, Receiver, Stream, head, header
from coordd_agent.etcd.connection.web import Exchange
from coordd_agent.etcd.connection.wire import Message, message_class
from coordd_agent.etcd.errors import EXHAUSTED, INTERNAL, NO_LEADER, UNAVAILABLE, UNIMPLEMENTED, EtcdError, status_of
from coordd_agent.etcd.method import Method
from coordd_agent.httpserver.protocol import Handler
from coordd_agent.httpserver.rate_limit import other_host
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
_UNITS = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}


class Calls:
    """Starts a call for each new stream."""

    def __init__(self, cluster: Backend, methods: Mapping[str, Method], answers: Handler) -> None:
        """`answers` handles all non-gRPC requests."""
        self.cluster = cluster
        self.methods = methods
        self.answers = answers

    def begin(self, stream: Stream) -> Receiver:
        """Return the receiver of a stream's data. Requests with an `Origin` go to the gateway,
        which checks the origin."""
        if stream.headers.get("content-type", "").startswith("application/grpc") and "origin" not in stream.headers:
            return GrpcCall(stream, self)
        return Exchange(stream, self.answers, self.cluster.memory)


class GrpcCall:
    """One gRPC call. Implements `stream.Receiver`."""

    def __init__(self, stream: Stream, calls: Calls) -> None:
        self._stream = stream
        self._buffer = bytearray()
        """Received bytes that do not form a complete message yet."""
        self._messages: deque[bytes] = deque()
        self._ended = False
        self._data_ready: asyncio.Event | None = None
        self._task: asyncio.Task[None] | None = None
        self._cluster = calls.cluster
        self._headers_sent = False
        """Whether the reply's headers were sent."""
        self._method = calls.methods.get(stream.headers.get(":path", "")[1:])
        self._token = (
            stream.headers.get("token")
            or stream.headers.get("authorization", "")
            or (calls.cluster.token_of(stream.user) if stream.user else "")
        )
        self._needs_leader = stream.headers.get("hasleader") == "true"
        """Whether the call fails without a leader, so that the client fails over to another
        endpoint."""
        self._leader_loss_task: asyncio.Task[None] | None = None
        host = other_host(stream.address)
        self._held = stream.held = calls.cluster.hold(self._token, host)
        if self._method is None:
            self._end(EtcdError(UNIMPLEMENTED, f"unknown method {stream.headers.get(':path', '')[:100]}"))
        elif self._method.is_stream:
            self._start(self._run_stream(self._method))
        else:
            stream.due = time.monotonic() + REQUEST_TIMEOUT_S

    # --- requests -----------------------------------------------------------------------------------------------------

    def received(self, data: bytes, ended: bool) -> None:
        if self._method is None or self._ended:
            return
        self._ended = ended
        try:
            self._held.acquire(len(data))
            self._buffer += data
            self._split()
        except (EtcdError, BusyError) as error:
            self.gone()
            self._end(status_of(error))
            return
        if self._data_ready is not None:
            self._data_ready.set()
        elif ended and not self._method.is_stream and self._task is None:
            if not self._method.waits:
                self._stream.add_backlog(self._held.count)
            self._start(self._run(self._method))

    def _split(self) -> None:
        """Extract the complete messages from the received data. Raises: EtcdError."""
        while len(self._buffer) >= 5:
            size = int.from_bytes(self._buffer[1:5], "big")
            if self._buffer[0]:
                raise EtcdError(UNIMPLEMENTED, "coordd: compressed messages are not taken")
            if size > MAX_MESSAGE_BYTES:
                raise too_large(size)
            if len(self._buffer) < 5 + size:
                break
            self._messages.append(bytes(self._buffer[5 : 5 + size]))
            del self._buffer[: 5 + size]
        if len(self._messages) < MAX_WAITING:
            self._stream.replenish_window()

    async def _requests(self, kind: str) -> AsyncIterator[Message]:
        """Yield the requests of a streaming call as they arrive. Raises: EtcdError."""
        while True:
            while self._messages:
                data = self._messages.popleft()
                self._held.release(5 + len(data))
                message = _decoded(kind, data)
                if len(self._messages) < MAX_WAITING:
                    self._stream.replenish_window()
                yield message
                await asyncio.sleep(0)  # yield to the event loop: thousands of messages may arrive at once
            if self._ended:
                return
            self._data_ready = asyncio.Event()
            await self._data_ready.wait()

    # --- replies ------------------------------------------------------------------------------------------------------

    def _start(self, work: Coroutine[None, None, None]) -> None:
        loop = asyncio.get_running_loop()
        self._task = loop.create_task(self._run_if_leader(work) if self._needs_leader else work)
        if self._needs_leader:
            self._task.add_done_callback(lambda _: work.close())  # in case `_run_if_leader` never awaits it
        if self._needs_leader and self._method is not None and (self._method.is_stream or self._method.waits):
            self._leader_loss_task = loop.create_task(self._cluster.health.wait_for_leader_loss())
            self._leader_loss_task.add_done_callback(self._on_leader_lost)

    def _on_leader_lost(self, lost: "asyncio.Task[None]") -> None:
        if not lost.cancelled() and (task := self._task) is not None:
            self._end(NO_LEADER())
            task.cancel()

    async def _run_if_leader(self, work: Coroutine[None, None, None]) -> None:
        """Run the work if there is a leader; otherwise fail the call."""
        if await self._cluster.health.has_leader():
            await work
        else:
            self._end(NO_LEADER())

    def _caller(self, method: Method) -> Caller:
        return Caller(self._cluster, self._token, self._timeout_s(method), self._stream.address, method.name)

    def _timeout_s(self, method: Method) -> float:
        """Return the call's timeout: the smaller of the client's and the method's."""
        if (timeout_header := self._stream.headers.get("grpc-timeout")) is None:
            return method.seconds
        parsed = re.fullmatch(r"(\d{1,8})([HMSmun])", timeout_header)
        return min(method.seconds, int(parsed[1]) * _UNITS[parsed[2]]) if parsed else method.seconds

    async def _run(self, method: Method) -> None:
        try:
            if not self._messages:
                raise EtcdError(INTERNAL, "the request has no message")
            if method.request == "RangeRequest":
                await self._stream.acquire_range_slot()
            caller = self._caller(method)
            await admit(caller, method)
            request = _decoded(method.request, self._messages.popleft())
            response = await method.answer(caller, request)
            if isinstance(response, Chunk):
                async with aclosing(encode(response, self._held, self._cluster.memory)) as pieces:
                    async for piece in pieces:
                        await self._send_slices(piece)
            elif len(reply := _framed(response.SerializeToString())) <= MAX_MESSAGE_BYTES:
                self._task, self._ended = None, True
                self._stream.reply(_RESPONSE_HEADERS, reply, _OK)
                return
            else:
                del response
                await self._send_message(reply)
            self._end(None)
        except Exception as error:
            self._end(status_of(error))

    async def _run_stream(self, method: Method) -> None:
        caller = self._caller(method)
        try:
            await caller.require_admission()
            self._held.acquire(STREAM_BYTES)
            async with aclosing(method.run(caller, self._requests(method.request))) as responses:
                async for response in responses:
                    try:
                        await self._send_message(_framed(response.SerializeToString()))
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
        for task in (self._task, self._leader_loss_task):
            if task is not None:
                task.cancel()


async def admit(caller: Caller, method: Method) -> None:
    """Check the rate limit before a request is parsed, which may take long. Raises: EtcdError."""
    try:
        await caller.require_admission()
    except Exception as error:
        raise await method.failure(caller, error) from error


def too_large(size: int) -> EtcdError:
    """Record that a request exceeded the size limit, and return the error."""
    record_refusal("request_bytes", f"request exceeds {MAX_MESSAGE_BYTES} bytes")
    return EtcdError(EXHAUSTED, f"grpc: received message larger than max ({size} vs. {MAX_MESSAGE_BYTES})")


def _framed(message: bytes) -> bytes:
    """Add gRPC's length prefix to an uncompressed message."""
    return b"\0" + len(message).to_bytes(4, "big") + message


def _decoded(kind: str, data: bytes) -> Message:
    """Parse a message. Raises: EtcdError."""
    try:
        return message_class(kind).FromString(data)
    except DecodeError as error:
        raise EtcdError(INTERNAL, f"the request is not a valid {kind}: {error}") from error
