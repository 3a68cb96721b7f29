"""One HTTP/2 stream (`http2.py`), with flow control.

Sending is limited by the stream's window and the connection's window. Data that does not fit is
buffered in the `Stream` and charged to the client's memory quota.
"""

import asyncio
import math
import struct
import time
from collections.abc import Mapping
from typing import Protocol

import msgspec

from coordd.quotas import Held
from coordd_agent.httpserver.protocol import HIGH_LOAD
from coordd_agent.runtime.future import Future

STREAM_WINDOW = 65_535
"""The flow-control window of a stream for incoming data."""
MAX_WINDOW = (1 << 31) - 1
HIGH_WATER_BYTES = 64 * 1024
DATA, HEADERS, RESET, WINDOW = 0, 1, 3, 8
END_STREAM, END_HEADERS = 0x1, 0x4
INTERNAL, FLOW_CONTROL, CANCEL = 2, 3, 8
FRAME_HEADER = struct.Struct(">IBI")
"""The size and, in the lowest byte, the type of a frame; its flags; its stream."""
REQUEST_TIMEOUT_S = 60.0
"""Timeout for receiving a unary request."""


class Http2ConnectionError(Exception):
    """An HTTP/2 connection error caused by the client. The connection is closed with this code."""

    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code


class Receiver(Protocol):
    """Consumes the data of a stream: a gRPC call, or another HTTP request."""

    def received(self, data: bytes, ended: bool) -> None:
        """Handle received data. Once the initial window is used up, the client sends more only
        after `Stream.replenish_window`."""
        ...

    def received_whole(self, data: bytes, overhead: int) -> bool:
        """Handle a request that has arrived in one piece, and charge it and the stream's `overhead`
        to the memory quota. Return False, having done nothing, to get it through `received`."""
        ...

    def gone(self) -> None:
        """Stop, because the reply was sent or the client has disconnected."""
        ...


class Connection(Protocol):
    """The interface that a stream needs from its connection. Implemented by `http2.Http2`."""

    loop: asyncio.AbstractEventLoop
    address: str
    host: str
    """The client's address, or "" if the client runs on this host."""
    user: str
    """The common name in the client's certificate, or ""."""
    window: int
    """The connection's remaining send window."""
    stream_window: int
    """The initial send window of a stream."""
    max_frame: int
    is_slow: bool
    """Whether the client is too slow to read its replies."""

    def write(self, data: bytes) -> None: ...

    def complete(self, stream: Stream, data: bytes) -> None:
        """Send the final frames of a stream, and remove the stream."""
        ...

    def finish(self, stream: Stream) -> None: ...

    def may_upload(self, stream: Stream) -> bool:
        """Return whether a unary request may get a window update. If not, the connection calls
        `replenish_window` later."""
        ...

    def add_backlog(self, stream: Stream, size: int) -> None:
        """Count a complete request that will end without further input from the client. The
        connection stops reading while it has too many of these."""
        ...

    def try_acquire_range_slot(self, stream: Stream) -> bool:
        """Like `acquire_range_slot`, but return False if none is free."""
        ...

    def acquire_range_slot(self, stream: Stream) -> Future[None] | None:
        """Take one of the connection's slots for unsent range responses, until the stream ends.
        Return a future to wait for if none is free."""
        ...

    def set_blocked(self, stream: Stream, *, blocked: bool) -> None:
        """Record whether the stream has data that waits for flow control."""
        ...


class Stream(msgspec.Struct, eq=False):
    """One request and its reply. It is a Struct because a Struct is initialized in C."""

    connection: Connection
    id: int
    headers: Mapping[str, str]
    receiver: Receiver | None = None
    ended: bool = False
    """Whether the client has sent the whole request."""
    due: float = math.inf
    """Monotonic deadline for receiving the whole request."""
    held: Held | None = None
    """This request's account in the shared memory quota."""
    _stuck: float = math.inf
    """When the client stopped reading the buffered data."""
    _taken: int = 0
    """Bytes received since the last WINDOW_UPDATE."""
    _widened: int = 0
    """The remaining send window, relative to `stream_window`."""
    _unsent: bytearray = msgspec.field(default_factory=bytearray)
    _counted: int = 0
    """Bytes of `_unsent` that are counted in `held`."""
    _end: bytes = b""
    """The reply's final frame, held back until all data is sent."""
    _writable: asyncio.Event | None = None

    def __repr__(self) -> str:
        return f"<Stream {self.id}>"  # the default would show a token in the headers

    @property
    def is_memory_scarce(self) -> bool:
        return self.held is not None and self.held.load > HIGH_LOAD

    def consume_window(self, size: int) -> None:
        """Charge received data to the window. Raises: Http2ConnectionError if it exceeds the
        window."""
        self._taken += size
        if self._taken > STREAM_WINDOW:
            raise Http2ConnectionError(FLOW_CONTROL)

    def replenish_window(self) -> None:
        """Replenish the client's window."""
        if self._taken < STREAM_WINDOW // 2 or self.ended:
            return
        if self.due == math.inf or self.connection.may_upload(self):
            self.connection.write(frame(WINDOW, 0, self.id, self._taken.to_bytes(4, "big")))
            self._taken = 0

    def send(self, data: bytes, head: bytes = b"") -> None:
        """Send the header block `head`, if any, and then `data`. Data that must be buffered is
        charged to the client's memory quota. Raises: BusyError, in which case nothing is sent."""
        if self.held is not None and not self._can_send_now(len(data)):
            self.held.acquire(len(data))
            self._counted += len(data)
        if head:
            self.connection.write(frame(HEADERS, END_HEADERS, self.id, head))
        self._unsent += data
        self.flush()

    def try_send(self, data: bytes) -> bool:
        """Send `data` as one frame. Return False, having sent nothing, if it is larger or must wait."""
        size, connection = len(data), self.connection
        if size > connection.max_frame or not self._can_send_now(size):
            return False
        self._widened -= size
        connection.window -= size
        connection.write(FRAME_HEADER.pack(size << 8 | DATA, 0, self.id) + data)
        return True

    def reply(self, head: bytes, data: bytes, trailers: bytes) -> None:
        """Send a whole reply: headers, data and trailers. Raises: BusyError; then nothing is sent."""
        size, connection, pack = len(data), self.connection, FRAME_HEADER.pack
        if not self._can_send_now(size):
            self.send(data, head)
            self.end(trailers)
            return
        connection.window -= size
        frames: list[bytes | memoryview] = [pack(len(head) << 8 | HEADERS, END_HEADERS, self.id), head]
        if size <= connection.max_frame:
            frames += pack(size << 8 | DATA, 0, self.id), data
        else:
            for start in range(0, size, connection.max_frame):
                part = memoryview(data)[start : start + connection.max_frame]
                frames += pack(len(part) << 8 | DATA, 0, self.id), part
        frames += pack(len(trailers) << 8 | HEADERS, END_HEADERS | END_STREAM, self.id), trailers
        connection.complete(self, b"".join(frames))

    def _can_send_now(self, size: int) -> bool:
        connection = self.connection
        allowed = min(connection.stream_window + self._widened, connection.window, HIGH_WATER_BYTES)
        return not self._unsent and not connection.is_slow and size <= allowed

    def end(self, trailers: bytes) -> None:
        """End the reply with these trailers, once all data is sent."""
        self._end = frame(HEADERS, END_HEADERS | END_STREAM, self.id, trailers)
        self.flush()

    def end_data(self) -> None:
        """End a reply without trailers."""
        self._end = frame(DATA, END_STREAM, self.id, b"")
        self.flush()

    def reset(self) -> None:
        """Reset the stream, so that the client does not mistake a partial reply for a complete
        one."""
        self._unsent.clear()
        self.ended = True  # prevents a second RST_STREAM
        self.connection.write(frame(RESET, 0, self.id, INTERNAL.to_bytes(4, "big")))
        self.connection.finish(self)

    async def drain(self) -> None:
        """Wait until at most 64 KiB remain buffered."""
        while self.connection.is_slow or len(self._unsent) > HIGH_WATER_BYTES:
            self._writable = self._writable or asyncio.Event()
            await self._writable.wait()

    def grow_window(self, size: int) -> None:
        self._widened += size
        self.require_window()

    def require_window(self) -> None:
        """Validate the send window. Raises: Http2ConnectionError if it exceeds HTTP/2's maximum."""
        if self.connection.stream_window + self._widened > MAX_WINDOW:
            raise Http2ConnectionError(FLOW_CONTROL)

    def has_timed_out(self, now: float, timeout_s: float) -> bool:
        """Return whether receiving the request or sending the reply has timed out."""
        return self._stuck + timeout_s < now if self.ended or self._end else self.due < now

    def flush(self) -> None:
        """Send as much as the windows allow."""
        connection, unsent = self.connection, self._unsent
        initial_size = len(unsent)
        while unsent and not connection.is_slow:
            allowed = min(connection.stream_window + self._widened, connection.window, connection.max_frame)
            if (size := min(len(unsent), allowed)) <= 0:
                break
            connection.write(frame(DATA, 0, self.id, bytes(unsent[:size])))
            del unsent[:size]
            self._widened -= size
            connection.window -= size
        if bool(unsent) != (self._stuck < math.inf):
            connection.set_blocked(self, blocked=bool(unsent))
        if not unsent:
            self._stuck = math.inf
        elif len(unsent) < initial_size or self._stuck == math.inf:
            self._stuck = time.monotonic()
        if self._counted > len(unsent) and self.held is not None:
            self.held.release(self._counted - len(unsent))
            self._counted = len(unsent)
        if not unsent and self._end:
            connection.write(self._end)
            self._end = b""
            connection.finish(self)
        self.wake()

    def wake(self) -> None:
        if self._writable is not None and not self.connection.is_slow and len(self._unsent) <= HIGH_WATER_BYTES:
            self._writable.set()
            self._writable = None

    def abandon(self) -> None:
        """Drop the rest of the reply, which the client no longer reads."""
        self._unsent.clear()
        self._end = b""
        if self._writable is not None:
            self._writable.set()
        if self.receiver is not None:
            self.receiver.gone()


def frame(kind: int, flags: int, stream: int, content: bytes) -> bytes:
    return FRAME_HEADER.pack(len(content) << 8 | kind, flags, stream) + content


def head(status: int) -> bytes:
    """Return the start of a reply's header block. Its first byte sets the HPACK dynamic table size
    to 0, which HTTP/2 requires if the client has reduced its limit."""
    return b"\x20" + (b"\x88" if status == 200 else header(b":status", b"%d" % status))


def header(name: bytes, value: bytes) -> bytes:
    """Encode a header as an HPACK literal, without compression."""
    return b"\0" + _length(len(name)) + name + _length(len(value)) + value


def _length(size: int) -> bytes:
    if size < 127:
        return bytes((size,))
    size, encoded = size - 127, bytearray(b"\x7f")
    while size >= 128:
        encoded.append(size & 127 | 128)
        size >>= 7
    return bytes((*encoded, size))
