"""gRPC over HTTP/2, where each stream is one call.

A unary call runs as an `EagerTask`. One that needs nothing from the servers is answered while its last
frame is handled, and any other as soon as the servers' reply is. The usual Range, Put and Txn need no
task at all: they take the fast path (`method.py`).
"""

import asyncio
import struct
import time
import weakref
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import aclosing
from functools import partial
from typing import NoReturn
from urllib.parse import quote

import msgspec
from google.protobuf.message import DecodeError

from coordd import limits
from coordd.errors import BusyError
from coordd.quotas import Held
from coordd_agent.access.budget import COPY_DIVISOR, SLICE_BYTES
from coordd_agent.etcd.caller import Backend, Caller
from coordd_agent.etcd.chunks import Chunk, encode
from coordd_agent.etcd.connection.message_size import has_more_fields
from coordd_agent.etcd.connection.stream import REQUEST_TIMEOUT_S, Receiver, Stream, head, header
from coordd_agent.etcd.connection.web import Exchange
from coordd_agent.etcd.connection.wire import Message, message_class
from coordd_agent.etcd.errors import (
    CANCELLED,
    EXHAUSTED,
    INTERNAL,
    INVALID,
    NO_LEADER,
    TOO_MANY_OPERATIONS,
    UNAVAILABLE,
    UNIMPLEMENTED,
    EtcdError,
    status_of,
)
from coordd_agent.etcd.method import FastCall, Method, UnaryHandler
from coordd_agent.httpserver.protocol import Handler
from coordd_agent.metrics.api_requests import ETCD_REQUESTS
from coordd_agent.runtime.eager_task import EagerTask
from coordd_agent.runtime.limits import record_refusal

MAX_MESSAGE_BYTES = limits.ETCD_MESSAGE.size
_MAX_FIELDS = limits.ETCD_MESSAGE_FIELDS.size
_TOO_MANY_FIELDS = f"coordd: {limits.ETCD_MESSAGE_FIELDS.too_large}"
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
_UNKNOWN_METHOD = Method(name="", path="", request="", run=None)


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
        headers, connection, cluster = stream.headers, stream.connection, self.cluster
        if not headers.get("content-type", "").startswith("application/grpc") or "origin" in headers:
            return Exchange(stream, self.answers, cluster.memory)
        method = self.by_path.get(headers[":path"], _UNKNOWN_METHOD)
        token = (
            headers.get("token")
            or headers.get("authorization", "")
            or (cluster.token_of(connection.user) if connection.user else "")
        )
        held = stream.held = cluster.hold(token, connection.host, method.name)
        call = GrpcCall(stream, cluster, method, token, held, time.monotonic())
        call.open()
        return call


class GrpcCall(msgspec.Struct, eq=False, weakref=True):
    """One gRPC call. Implements `stream.Receiver` and `method.FastCall`. It is a Struct because a
    Struct is initialized in C."""

    _stream: Stream
    _cluster: Backend
    _method: Method
    _token: str
    _held: Held
    _began: float
    code: int = CANCELLED
    """The status code. It is final when `gone` is called."""
    _buffer: bytearray = msgspec.field(default_factory=bytearray)
    """Received bytes that are not in `_messages` yet."""
    _messages: deque[bytes] = msgspec.field(default_factory=deque)
    _ended: bool = False
    _is_gone: bool = False
    _headers_sent: bool = False
    """Whether the reply's headers were sent."""
    _data_ready: asyncio.Event | None = None
    _task: EagerTask | asyncio.Task[None] | None = None
    _leader_loss_task: asyncio.Task[None] | None = None
    _admitted: tuple[Caller, Message] | None = None
    """The caller and the request, while the call is on the fast path."""

    def __repr__(self) -> str:
        return f"<GrpcCall {self._method.name}>"  # the default would show the token

    def open(self) -> None:
        """Handle the request's headers."""
        stream, method = self._stream, self._method
        if method is _UNKNOWN_METHOD:
            self._end(EtcdError(UNIMPLEMENTED, f"unknown method {stream.headers[':path'][:100]}"))
        elif method.is_stream:
            self._task = stream.connection.loop.create_task(self._run_stream(method))
        else:
            stream.due = self._began + REQUEST_TIMEOUT_S

    # --- requests -----------------------------------------------------------------------------------------------------

    def received_whole(self, data: bytes, overhead: int) -> bool:
        size = len(data)
        if self._ended or self._method.is_stream or size < 5 or _PREFIX.unpack_from(data) != (0, size - 5):
            return False
        try:
            self._held.acquire(overhead + size)
        except BusyError:
            return False
        self._ended = self._stream.ended = True
        self._messages.append(data[5:])
        self._start()
        return True

    def received(self, data: bytes, ended: bool) -> None:
        if self._ended:
            return
        self._ended = ended
        try:
            self._held.acquire(len(data))
            self._split(data)
        except (EtcdError, BusyError) as error:
            self._stop()
            self._end(status_of(error, self._method.name))
            return
        if not ended and len(self._messages) < MAX_WAITING:
            self._stream.replenish_window()
        if self._data_ready is not None:
            self._data_ready.set()
        elif ended and not self._method.is_stream:
            self._start()

    def _start(self) -> None:
        """Start a unary call whose request is complete."""
        stream, cluster, method = self._stream, self._cluster, self._method
        if (
            method.start is not None
            and cluster.audit is None
            and self._messages
            and cluster.is_fresh
            and (stream.headers.get("hasleader") != "true" or cluster.health.is_leader_confirmed)
            and cluster.budget.try_acquire(len(self._messages[0]))
            and (method.request != "RangeRequest" or stream.connection.try_acquire_range_slot(stream))
        ):
            self._start_fast(method.start)
        else:
            self._spawn(self._answer)
        if self.code == CANCELLED and not method.waits:
            stream.connection.add_backlog(stream, self._held.count)

    def _split(self, data: bytes) -> None:
        """Extract complete messages until more than `MAX_WAITING` wait: a frame may hold thousands.
        Raises: EtcdError."""
        buffer = self._buffer
        if not buffer and len(data) >= 5 and _PREFIX.unpack_from(data) == (0, len(data) - 5):
            self._messages.append(data[5:])  # a frame is smaller than the largest message
            return
        buffer += data
        while len(buffer) >= 5 and len(self._messages) <= MAX_WAITING:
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
        count = kept = 0
        while True:
            while self._messages:
                if self._buffer:
                    self._split(b"")
                await self._cluster.budget.acquire(len(self._messages[0]), self._token)
                if not self._messages:  # the call has ended meanwhile
                    return
                data = self._messages.popleft()
                # The handler refers to a message until the next one arrives, so a large one stays charged.
                size, released = 5 + len(data), kept
                kept = size if size > STREAM_BYTES else 0
                self._held.release(released + size - kept)
                message = _decoded(method.request, data)
                del data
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

    def _on_leader_lost(self, lost: asyncio.Task[None]) -> None:
        if not lost.cancelled() and (task := self._task) is not None:
            self._end(NO_LEADER())
            task.cancel()

    def _caller(self, method: Method) -> Caller:
        stream = self._stream
        timeout_s = _timeout_s(stream.headers.get("grpc-timeout"), method.seconds)
        return Caller(self._cluster, self._token, timeout_s, stream.connection.address, method.name)

    async def _answer(self) -> Message:
        """Return the response to a unary call that has not taken the fast path."""
        stream, method = self._stream, self._method
        if stream.headers.get("hasleader") == "true":
            await self._require_leader(method)
        if not self._messages:
            raise EtcdError(INTERNAL, "the request has no message")
        if method.request == "RangeRequest" and (slot := stream.connection.acquire_range_slot(stream)):
            await slot
        return await method.answer(self._caller(method), self._messages.popleft(), _decoded)

    def _spawn(self, answer: Callable[[], Awaitable[Message]]) -> None:
        task = self._task = EagerTask(self._run(answer), self._stream.connection.loop)
        task.resume()

    async def _run(self, answer: Callable[[], Awaitable[Message]]) -> None:
        """Send the response that `answer` returns, or its error."""
        try:
            response = await answer()
            del answer  # it may refer to a large response
            if type(response) is Chunk:
                async with aclosing(encode(response, self._held, self._cluster.memory)) as pieces:
                    async for piece in pieces:
                        await self._send_slices(piece)
            elif len(reply := _framed(response)) <= MAX_MESSAGE_BYTES:
                self._end(None, reply)
                return
            else:
                del response
                await self._send_message(reply)
            self._end(None)
        except Exception as error:
            self._end(status_of(error, self._method.name))

    async def _run_stream(self, method: Method) -> None:
        try:
            if self._stream.headers.get("hasleader") == "true":
                await self._require_leader(method)
        except EtcdError as error:
            self._end(error)
            return
        caller = self._caller(method)
        caller.user_agent = self._stream.headers.get("user-agent", "")
        caller.try_send = self._try_send
        try:
            await caller.require_admission()
            self._held.acquire(STREAM_BYTES)
            async with aclosing(method.run(caller, self._requests(method))) as responses:
                async for response in responses:
                    if type(response) is bytes and len(response) > SLICE_BYTES:  # an event that many watches share
                        await self._cluster.budget.acquire(len(response) // COPY_DIVISOR, self._token)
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
        finally:
            caller.try_send = None

    def _try_send(self, response: bytes) -> bool:
        is_open = self._headers_sent and self._task is not None and not self._is_gone
        return is_open and self._stream.try_send(_PREFIX.pack(0, len(response)) + response)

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
            await self._cluster.budget.next_slice(self._token, _SLICE_BYTES // COPY_DIVISOR)
            await self._stream.drain()

    def _send(self, data: bytes) -> None:
        """Send data, preceded by the headers on the first call. Raises: BusyError."""
        self._stream.send(data, b"" if self._headers_sent else _RESPONSE_HEADERS)
        self._headers_sent = True

    # --- the fast path ------------------------------------------------------------------------------------------------

    def _start_fast(self, start: Callable[[FastCall, Caller, Message], None]) -> None:
        """Take the first steps of `Method.answer` without a task, and then call `start`."""
        method, message = self._method, self._messages.popleft()
        caller = self._caller(method)
        if not caller.try_admit():
            self._spawn(partial(method.answer, caller, message, _decoded, admitted=False))
            return
        try:
            request = _decoded(method.request, message)
        except EtcdError as error:
            self._end(error)
            return
        self._admitted = caller, request
        try:
            start(self, caller, request)
        except Exception as error:
            self.continue_in_task(partial(_raise, [error]))

    def callback[T](self, step: Callable[[FastCall, Caller, Message, T], None]) -> Callable[[T], None]:
        reference = weakref.ref(self)  # a cancelled call no longer counts against the memory quota

        def run_step(result: T) -> None:
            if (call := reference()) is not None and (admitted := call._admitted) is not None:
                try:
                    step(call, admitted[0], admitted[1], result)
                except Exception as error:
                    call.continue_in_task(partial(_raise, [error]))

        return run_step

    def respond(self, response: bytes) -> None:
        if _PREFIX.size + len(response) > MAX_MESSAGE_BYTES:
            self.continue_in_task(partial(_return, response))
            return
        try:
            self._end(None, _PREFIX.pack(0, len(response)) + response)
        except BusyError as error:
            self._end(status_of(error, self._method.name))

    def continue_in_task(self, rest: UnaryHandler) -> None:
        admitted, self._admitted = self._admitted, None
        if admitted is not None:
            self._spawn(partial(self._method.answer, *admitted, admitted=True, rest=rest))

    # --- the end of a call --------------------------------------------------------------------------------------------

    def _end(self, error: EtcdError | None, reply: bytes | None = None) -> None:
        """Send the status, after `reply` if that is the whole response. Raises: BusyError if `reply`
        can't be buffered; then nothing is sent."""
        self._task, self._ended = None, True
        if self._is_gone:  # the handler has outlived its cancellation
            self._stop()
            return
        self.code, trailers = 0, _OK
        if reply is not None:
            self._stream.reply(_RESPONSE_HEADERS, reply, trailers)
            return
        if error is not None:
            text = quote(error.text[:_MAX_ERROR_LENGTH], safe=" !\"#$&'()*+,-./:;<=>?@[\\]^_`{|}~").encode()
            trailers = header(b"grpc-status", b"%d" % error.code) + header(b"grpc-message", text)
            self.code = error.code
        self._stream.end(trailers if self._headers_sent else _RESPONSE_HEADERS + trailers)

    def gone(self) -> None:
        """Release the call. Every call ends here exactly once, on either path, whether its status
        was sent or its client has left."""
        self._is_gone = True
        method = self._method
        seconds = None if method.is_stream or method.waits else time.monotonic() - self._began
        ETCD_REQUESTS[method.name].record(self.code, seconds)
        self._stream.receiver = None  # without the cycle, reference counting frees both
        self._stop()

    def _stop(self) -> None:
        self._ended, self._admitted = True, None
        self._buffer.clear()
        self._messages.clear()
        self._held.release(self._held.count)
        if self._task is not None:
            self._task.cancel()
        if self._leader_loss_task is not None:
            self._leader_loss_task.cancel()


async def _return(response: bytes, caller: Caller, request: Message) -> bytes:
    return response


async def _raise(errors: list[Exception], caller: Caller, request: Message) -> NoReturn:
    raise errors.pop()  # a frame that still referred to the error would form a cycle with its traceback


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
    if len(data) > _MAX_FIELDS and has_more_fields(kind, data, _MAX_FIELDS):
        raise TOO_MANY_OPERATIONS() if kind == "TxnRequest" else EtcdError(INVALID, _TOO_MANY_FIELDS)
    try:
        return message_class(kind).FromString(data)
    except DecodeError as error:
        depth = limits.ETCD_MESSAGE_FIELDS.depth
        reason = f"it is malformed, or nested more than {depth} messages deep (two for each transaction): {error}"
        raise EtcdError(INTERNAL, f"the request is not a valid {kind}: {reason}") from error
