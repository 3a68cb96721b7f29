"""The subset of HTTP/2 that a gRPC server needs: frames, streams and flow control on one
connection.

`headers.py` decodes headers. The package `h2` could do all this, but a call would take six
times as much CPU time, as it does with `grpcio` (agent/DESIGN.md has the benchmarks).

The agent limits the size of headers and frames, and the data on each stream (`stream.py`). It does
not limit the number of streams, because clients would then block new calls for as long as their
watches last. Instead, each stream is charged to the API's memory quota.

Backpressure keeps a busy client below that quota. The connection stops reading

- while the client does not read its replies,
- while it has a large backlog of unanswered calls, and
- for one loop iteration for each `FRAMES_PER_ITERATION`, so a flood of resets delays only its sender.
  A frame that makes the connection visit many streams counts once for each.

While memory is scarce, only a few large requests at a time receive window updates.
"""

import asyncio
import math
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import cast

import hpack

from coordd import limits
from coordd.errors import BusyError
from coordd_agent.etcd.connection.headers import HeaderBlock, Headers
from coordd_agent.etcd.connection.stream import (
    CANCEL,
    END_HEADERS,
    END_STREAM,
    FLOW_CONTROL,
    FRAME_HEADER,
    HIGH_WATER_BYTES,
    MAX_WINDOW,
    REQUEST_TIMEOUT_S,
    STREAM_WINDOW,
    Http2ConnectionError,
    Receiver,
    Stream,
    frame,
)
from coordd_agent.etcd.errors import RECONNECT_METHODS
from coordd_agent.httpserver.protocol import OUTAGE_S
from coordd_agent.httpserver.rate_limit import other_host
from coordd_agent.httpserver.reply import Reply
from coordd_agent.httpserver.tls import common_name
from coordd_agent.runtime.future import Future
from coordd_agent.runtime.limits import record_refusal

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
STREAM_BYTES = 4 * 1024
"""Memory charged for each stream, in addition to its headers and data."""
_FIELD_BYTES = 96
"""Memory for the objects of a header field, beyond the size that HPACK counts."""
MAX_BACKLOG, MAX_BACKLOG_IF_SCARCE = 1024, 16
"""Unanswered calls at which a connection stops reading, normally and while memory is scarce."""
_BACKLOG_BYTES = 16 * 1024
"""Each multiple of this request size adds one to a call's backlog weight."""
MAX_UPLOADS = 8
"""Maximum unary requests per connection that receive window updates while memory is scarce."""
MAX_RANGES = 128
"""Maximum concurrent range calls per connection; further ones wait, because responses would pile up
at a slow client. This many maximum-size values fit in the memory quota."""
FRAMES_PER_ITERATION = 1024
_BYTES_PER_FRAME = 16
"""Parsing this many bytes of headers or settings costs about as much as handling one frame."""
MAX_FRAME = 16 * 1024
MAX_HEAD_BYTES = limits.HTTP_HEAD.size
CONNECTION_WINDOW = 4 * 1024 * 1024
"""The connection's flow-control window for incoming data."""
WRITE_S = 60.0
"""Time for a client to read a reply. With full buffers, a connection may be evicted after this time."""
KEEPALIVE_S = 20.0
"""Keepalive interval of a connection with streams. A client that was silent for one interval gets a
PING, which also keeps idle watches open through proxies."""

_DATA, _HEADERS, _PRIORITY_FRAME, _RESET, _SETTINGS, _PUSH, _PING, _GOAWAY, _WINDOW, _CONTINUATION = range(10)
_ACK = 0x1
_PADDED, _PRIORITY = 0x8, 0x20
_ENABLE_PUSH, _INITIAL_WINDOW, _MAX_FRAME_SIZE, _MAX_HEAD = 2, 4, 5, 6
_PROTOCOL_ERROR, _STREAM_CLOSED, _FRAME_SIZE, _COMPRESSION, _ENHANCE_YOUR_CALM = 1, 5, 6, 9, 11
_REFUSED_STREAM = 7
_FIXED_SIZES = {_PRIORITY_FRAME: 5, _RESET: 4, _PING: 8, _WINDOW: 4}


class Http2(asyncio.Protocol):
    def __init__(
        self,
        on_request: Callable[[Stream], Receiver],
        idle_s: float,
        on_begin: Callable[[Http2], None] = lambda connection: None,
        on_end: Callable[[Http2], None] = lambda connection: None,
    ) -> None:
        self.loop = asyncio.get_running_loop()
        self.address = self.host = self.user = ""
        self.deadline = math.inf
        """Monotonic time at which the server must call `expire`."""
        self.crowded: Reply | None = None
        """The error reply if the connection limit is exceeded. The connection is then closed
        immediately."""
        self.window = STREAM_WINDOW
        """The connection's remaining send window."""
        self.stream_window = STREAM_WINDOW
        self.max_frame = MAX_FRAME
        self.is_slow = False
        """Whether the client is too slow to read its replies."""
        self._slow_since = 0.0
        self._on_request = on_request
        self._idle_s = idle_s
        self._on_begin = on_begin
        self._on_end = on_end
        self._transport: asyncio.Transport | None = None
        self._buffer = b""
        self._prefaced = self._has_settings = False
        self._headers = Headers(MAX_HEAD_BYTES)
        self._block: tuple[int, int, bytes] | None = None
        """Stream, flags and content of a header block that continues in the next frame."""
        self._streams: dict[int, Stream] = {}
        self._blocked: dict[int, Stream] = {}
        """Streams blocked by flow control, in round-robin order."""
        self._backlog: dict[int, int] = {}
        """The weight of each unanswered call, by stream."""
        self._backlog_weight = 0
        self._max_backlog = MAX_BACKLOG
        self._ranges: set[int] = set()
        self._queued_ranges: OrderedDict[int, Future[None]] = OrderedDict()
        self._uploads: set[int] = set()
        self._queued_uploads: dict[int, Stream] = {}
        self._budget = FRAMES_PER_ITERATION
        """Frames that may still be handled before yielding to other connections. Later iterations repay an
        overdraft."""
        self._is_paused = self._will_resume = False
        self._last_stream_id = 0
        self._window_grew = self._initial_window_grew = False
        """Whether a shared window has grown. All streams are flushed once the received data is
        processed."""
        self._closed = False
        self._received_at = self._pinged_at = 0.0
        """When data was last received, and when the last period of silence got its first PING."""
        self._received = 0
        self._out: list[bytes] = []
        """Frames that are written together at the end of this loop iteration. One system call per
        frame would be a fifth of a call's cost."""
        self._out_bytes = 0
        self._is_reading = False
        """Whether `data_received` is running. It writes all frames when it ends."""

    # --- asyncio ------------------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        peer = transport.get_extra_info("peername")
        self.address = str(peer[0]) if peer else ""
        self.host = other_host(self.address)
        self.user = common_name(transport)
        self._reset_idle_deadline()
        self.write(frame(_SETTINGS, 0, 0, _MAX_HEAD.to_bytes(2, "big") + MAX_HEAD_BYTES.to_bytes(4, "big")))
        self.write(frame(_WINDOW, 0, 0, (CONNECTION_WINDOW - STREAM_WINDOW).to_bytes(4, "big")))
        self._on_begin(self)
        if self.crowded is not None:
            self.close(_ENHANCE_YOUR_CALM)

    def connection_lost(self, error: Exception | None) -> None:
        self._transport, self._closed = None, True
        for stream in list(self._streams.values()):
            self._remove_stream(stream)
            stream.abandon()
        self._on_end(self)

    def data_received(self, data: bytes) -> None:
        if self._closed:
            return
        self._received_at = time.monotonic()
        self._is_reading = True
        try:
            self._read(self._buffer + data if self._buffer else data)
            if self._window_grew:
                self._flush_all()
        except Http2ConnectionError as error:
            reason = f"headers exceed {MAX_HEAD_BYTES} bytes" if error.code == _ENHANCE_YOUR_CALM else ""
            if reason:
                record_refusal("header_bytes", reason)
            self.close(error.code, reason)
        finally:
            self._is_reading = False
        self._write_out()

    def pause_writing(self) -> None:
        self.is_slow, self._slow_since = True, time.monotonic()
        self.deadline = self._slow_since + WRITE_S
        self._pause()

    def resume_writing(self) -> None:
        self.is_slow = False
        self.deadline = time.monotonic() + KEEPALIVE_S
        self._reset_idle_deadline()
        self._flush_blocked()
        for stream in self._streams.values():
            stream.wake()
        self._resume_soon()

    # --- backpressure -------------------------------------------------------------------------------------------------

    @property
    def _is_congested(self) -> bool:
        """Whether reading must wait. A blocked stream needs a WINDOW_UPDATE that may be behind
        further requests, so only the memory quota limits the backlog then."""
        return self.is_slow or (self._backlog_weight >= self._max_backlog and not self._blocked)

    def _pause(self) -> None:
        if not self._is_paused and not self._closed and self._transport is not None:
            self._is_paused = True
            self._transport.pause_reading()

    def _resume_soon(self) -> None:
        if self._is_paused and not self._will_resume and not self._is_congested:
            self._will_resume = True
            self.loop.call_soon(self._resume)

    def _resume(self) -> None:
        """Handle the buffered frames, and resume reading unless backpressure still applies."""
        self._will_resume = False
        self._budget = min(self._budget, 0) + FRAMES_PER_ITERATION
        self.data_received(b"")
        if self._closed or self._will_resume or self._is_congested or self._transport is None:
            return
        self._is_paused = False
        self._transport.resume_reading()

    def add_backlog(self, stream: Stream, size: int) -> None:
        if stream.id not in self._streams:
            return
        weight = self._backlog[stream.id] = 1 + size // _BACKLOG_BYTES
        self._backlog_weight += weight
        self._max_backlog = MAX_BACKLOG_IF_SCARCE if stream.is_memory_scarce else MAX_BACKLOG

    def set_blocked(self, stream: Stream, *, blocked: bool) -> None:
        if blocked and stream.id in self._streams:
            self._blocked[stream.id] = stream
            self._resume_soon()
        else:
            self._blocked.pop(stream.id, None)

    def try_acquire_range_slot(self, stream: Stream) -> bool:
        if len(self._ranges) >= MAX_RANGES:
            return False
        self._ranges.add(stream.id)
        return True

    def acquire_range_slot(self, stream: Stream) -> Future[None] | None:
        if self.try_acquire_range_slot(stream):
            return None
        slot = self._queued_ranges[stream.id] = Future()
        return slot

    def _pass_range_slot(self) -> None:
        """Give a free slot to the longest-waiting range."""
        stream_id, slot = self._queued_ranges.popitem(last=False)
        self._ranges.add(stream_id)
        self.loop.call_soon(slot.set_result, None)

    def may_upload(self, stream: Stream) -> bool:
        if len(self._uploads) < MAX_UPLOADS:
            self._uploads.add(stream.id)
        if stream.id in self._uploads or not stream.is_memory_scarce:
            self._queued_uploads.pop(stream.id, None)
            return True
        self._queued_uploads[stream.id] = stream
        return False

    def _end_upload(self, stream: Stream) -> None:
        """Release the stream's upload slot to the longest-waiting upload."""
        self._queued_uploads.pop(stream.id, None)
        self._uploads.discard(stream.id)
        if self._queued_uploads and len(self._uploads) < MAX_UPLOADS:
            next_stream = self._queued_uploads.pop(next(iter(self._queued_uploads)))
            next_stream.due = time.monotonic() + REQUEST_TIMEOUT_S
            next_stream.replenish_window()

    # --- frames -------------------------------------------------------------------------------------------------------

    def _read(self, data: bytes) -> None:
        """Handle all complete frames, and keep the rest. Raises: Http2ConnectionError."""
        position = 0
        if not self._prefaced:
            if len(data) < len(PREFACE):
                self._buffer = data
                return
            if not data.startswith(PREFACE):
                raise Http2ConnectionError(_PROTOCOL_ERROR)
            self._prefaced, position = True, len(PREFACE)
        length = len(data)
        while length - position >= 9:
            if self._budget <= 0 or self._is_congested:
                self._pause()
                self._resume_soon()
                break
            size_and_kind, flags, stream_id = FRAME_HEADER.unpack_from(data, position)
            if (size := size_and_kind >> 8) > MAX_FRAME:
                raise Http2ConnectionError(_FRAME_SIZE)
            end = position + 9 + size
            if length < end:
                break
            kind, stream_id, content = size_and_kind & 0xFF, stream_id & MAX_WINDOW, data[position + 9 : end]
            if kind == _HEADERS and flags == END_HEADERS and (body := self._whole_body(stream_id, data, end)):
                self._header_block(stream_id, flags, content, body)
                self._budget -= 2
                position = end + 9 + len(body)
            else:
                self._frame(kind, flags, stream_id, content)
                self._budget -= 1
                position = end
        self._buffer = data[position:]

    def _whole_body(self, stream_id: int, data: bytes, position: int) -> bytes:
        """Return the body of a new stream if the frame at `position` has all of it, or else b""."""
        if len(data) - position > 9 and stream_id > self._last_stream_id and self._block is None and self._has_settings:
            size_and_kind, flags, data_stream_id = FRAME_HEADER.unpack_from(data, position)
            size = size_and_kind >> 8
            is_last_data = size_and_kind & 0xFF == _DATA and flags == END_STREAM and data_stream_id == stream_id
            if is_last_data and size <= MAX_FRAME and (end := position + 9 + size) <= len(data):
                return data[position + 9 : end]
        return b""

    def _frame(self, kind: int, flags: int, stream_id: int, content: bytes) -> None:
        if self._block is not None and (kind != _CONTINUATION or stream_id != self._block[0]):
            raise Http2ConnectionError(_PROTOCOL_ERROR)
        if not self._has_settings and kind != _SETTINGS:
            raise Http2ConnectionError(_PROTOCOL_ERROR)
        if kind == _DATA:
            self._data(flags, stream_id, content)
        elif kind == _HEADERS:
            if flags & _PADDED:
                content = _without_padding(content)
            if flags & _PRIORITY and len(content) < 5:
                raise Http2ConnectionError(_FRAME_SIZE)
            self._header_block(stream_id, flags, content[5:] if flags & _PRIORITY else content)
        elif kind == _CONTINUATION:
            if self._block is None:
                raise Http2ConnectionError(_PROTOCOL_ERROR)
            _, first_flags, partial_block = self._block
            self._header_block(stream_id, first_flags & END_STREAM | flags & END_HEADERS, partial_block + content)
        else:
            _validate_control(kind, flags, stream_id, len(content))
            if kind == _WINDOW:
                self._window_update(stream_id, content)
            elif kind == _RESET and (stream := self._streams.get(stream_id)) is not None:
                self._remove_stream(stream)
                stream.abandon()
            elif kind == _SETTINGS and not flags & _ACK:
                self._settings(content)
            elif kind == _PING and not flags & _ACK:
                self._reset_idle_deadline()
                self.write(frame(_PING, _ACK, 0, content))

    def _header_block(self, stream_id: int, flags: int, block: bytes, body: bytes = b"") -> None:
        """Handle a part of a header block, and the request's whole `body` if it has arrived too."""
        if not stream_id % 2:
            raise Http2ConnectionError(_PROTOCOL_ERROR)
        if len(block) > MAX_HEAD_BYTES:
            raise Http2ConnectionError(_ENHANCE_YOUR_CALM)
        if not flags & END_HEADERS:
            if self._block is not None and len(block) == len(self._block[2]):
                raise Http2ConnectionError(_PROTOCOL_ERROR)  # a client could send empty frames forever
            self._block = stream_id, flags, block
            return
        self._block = None
        self._budget -= len(block) // _BYTES_PER_FRAME
        try:
            headers = self._headers.read(block)
        except hpack.OversizedHeaderListError as error:
            raise Http2ConnectionError(_ENHANCE_YOUR_CALM) from error
        except hpack.HPACKError as error:
            raise Http2ConnectionError(_COMPRESSION) from error
        if stream_id > self._last_stream_id:
            if self._open(stream_id, headers, body, ended=bool(flags & END_STREAM)):
                self._count_received(len(body))
            elif body:
                self._data(END_STREAM, stream_id, body)
        elif not flags & END_STREAM or ":method" in headers.fields:
            raise Http2ConnectionError(_PROTOCOL_ERROR)
        elif (stream := self._streams.get(stream_id)) is not None:  # trailers, which no method uses
            self._deliver(stream, b"", ended=True)

    def _open(self, stream_id: int, block: HeaderBlock, body: bytes, *, ended: bool) -> bool:
        """Open a stream, and return whether its receiver has taken `body`."""
        headers, size = block.fields, block.size
        self._last_stream_id = stream_id
        if ":method" not in headers or ":path" not in headers:
            self.write(frame(_RESET, 0, stream_id, _PROTOCOL_ERROR.to_bytes(4, "big")))
            return False
        if not self._streams and not self.is_slow:
            self.deadline = self._received_at + KEEPALIVE_S
        stream = self._streams[stream_id] = Stream(self, stream_id, headers)
        stream.receiver = self._on_request(stream)
        if stream_id not in self._streams:
            stream.receiver.gone()  # the receiver has already replied
            return False
        overhead = STREAM_BYTES + size + _FIELD_BYTES * len(headers)
        if body and stream.receiver.received_whole(body, overhead):
            return True
        try:
            if stream.held is not None:
                stream.held.acquire(overhead)
        except BusyError:  # gRPC clients report these two codes as UNAVAILABLE and RESOURCE_EXHAUSTED
            self._reset(stream, _REFUSED_STREAM if headers[":path"][1:] in RECONNECT_METHODS else _ENHANCE_YOUR_CALM)
            return False
        if ended:
            self._deliver(stream, b"", ended=True)
        return False

    def _count_received(self, size: int) -> None:
        """Charge data to the connection's window, and replenish the window once half is used."""
        self._received += size
        if self._received >= CONNECTION_WINDOW // 2:
            self.write(frame(_WINDOW, 0, 0, self._received.to_bytes(4, "big")))
            self._received = 0

    def _data(self, flags: int, stream_id: int, content: bytes) -> None:
        if not stream_id % 2 or stream_id > self._last_stream_id:
            raise Http2ConnectionError(_PROTOCOL_ERROR)
        self._count_received(len(content))
        data = _without_padding(content) if flags & _PADDED else content
        if (stream := self._streams.get(stream_id)) is not None:
            stream.consume_window(len(content))
            self._deliver(stream, data, ended=bool(flags & END_STREAM))

    def _deliver(self, stream: Stream, data: bytes, *, ended: bool) -> None:
        if stream.ended:
            self._reset(stream, _STREAM_CLOSED)
            return
        stream.ended = ended
        if ended and self._uploads:
            self._end_upload(stream)
        if stream.receiver is not None:
            stream.receiver.received(data, ended)

    def _window_update(self, stream_id: int, content: bytes) -> None:
        if not (size := int.from_bytes(content, "big") & MAX_WINDOW):
            raise Http2ConnectionError(_PROTOCOL_ERROR)
        if stream_id:
            if (stream := self._streams.get(stream_id)) is not None:
                stream.grow_window(size)
                stream.flush()
            return
        self.window += size
        if self.window > MAX_WINDOW:
            raise Http2ConnectionError(FLOW_CONTROL)
        self._window_grew = True

    def _flush_all(self) -> None:
        """Flush all streams after a shared window has grown. Raises: Http2ConnectionError."""
        if self._initial_window_grew:
            self._budget -= len(self._streams)
            for stream in self._streams.values():
                stream.require_window()
        self._window_grew = self._initial_window_grew = False
        self._flush_blocked()

    def _flush_blocked(self) -> None:
        """Flush the blocked streams round-robin."""
        for stream_id, stream in list(self._blocked.items()):
            if self.is_slow or self.window <= 0:
                return
            self._budget -= 1
            stream.flush()
            if stream_id in self._blocked:
                self._blocked[stream_id] = self._blocked.pop(stream_id)

    def _settings(self, content: bytes) -> None:
        self._has_settings = True
        self._budget -= len(content) // _BYTES_PER_FRAME
        for position in range(0, len(content), 6):
            name = int.from_bytes(content[position : position + 2], "big")
            value = int.from_bytes(content[position + 2 : position + 6], "big")
            if name == _INITIAL_WINDOW:
                if value > MAX_WINDOW:
                    raise Http2ConnectionError(FLOW_CONTROL)
                if value > self.stream_window:
                    self._window_grew = self._initial_window_grew = True
                self.stream_window = value
            elif name == _MAX_FRAME_SIZE:
                if not MAX_FRAME <= value < 1 << 24:
                    raise Http2ConnectionError(_PROTOCOL_ERROR)
                self.max_frame = min(value, 1 << 20)
            elif name == _ENABLE_PUSH and value > 1:
                raise Http2ConnectionError(_PROTOCOL_ERROR)
        self.write(frame(_SETTINGS, _ACK, 0, b""))

    def _reset(self, stream: Stream, code: int) -> None:
        self.write(frame(_RESET, 0, stream.id, code.to_bytes(4, "big")))
        self._remove_stream(stream)
        stream.abandon()

    def _remove_stream(self, stream: Stream) -> None:
        del self._streams[stream.id]
        if self._blocked:
            self._blocked.pop(stream.id, None)
        if self._backlog:
            self._backlog_weight -= self._backlog.pop(stream.id, 0)
        if stream.id in self._ranges:
            self._ranges.remove(stream.id)
            if self._queued_ranges:
                self._pass_range_slot()
        elif self._queued_ranges:
            self._queued_ranges.pop(stream.id, None)
        if self._uploads:
            self._end_upload(stream)
        if self._is_paused:
            self._resume_soon()
        self._reset_idle_deadline()

    # --- for streams --------------------------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        if not self._out and not self._is_reading:
            self.loop.call_soon(self._write_out)
        self._out.append(data)
        self._out_bytes += len(data)
        if self._out_bytes > HIGH_WATER_BYTES:  # so that a client that does not read is noticed at once
            self._write_out()

    def _write_out(self) -> None:
        out, self._out, self._out_bytes = self._out, [], 0
        if out and self._transport is not None:
            self._transport.write(b"".join(out))

    def complete(self, stream: Stream, data: bytes) -> None:
        """Send a stream's final frames and remove it. If no other stream is open, there is nothing
        to batch them with."""
        if len(self._streams) == 1 and not self._out and not self._is_reading and self._transport is not None:
            self._transport.write(data)
        else:
            self.write(data)
        self.finish(stream)

    def finish(self, stream: Stream) -> None:
        """Remove a stream whose reply is complete."""
        if stream.id in self._streams:
            self._remove_stream(stream)
            if not stream.ended:
                self.write(frame(_RESET, 0, stream.id, bytes(4)))  # NO_ERROR: tells the client to stop sending
        if stream.receiver is not None:
            stream.receiver.gone()

    def _reset_idle_deadline(self) -> None:
        if not self._streams and not self.is_slow:
            self.deadline = time.monotonic() + self._idle_s

    # --- shutdown ----------------------------------------------------------------------------------------------------

    def close(self, code: int = 0, reason: str = "") -> None:
        """Send GOAWAY with the last stream id and close the connection. Clients retry later streams
        at another endpoint."""
        self._closed = True
        self.write(
            frame(_GOAWAY, 0, 0, self._last_stream_id.to_bytes(4, "big") + code.to_bytes(4, "big") + reason.encode())
        )
        self._write_out()
        self.deadline = time.monotonic() + WRITE_S
        if self._transport is not None:
            self._transport.close()

    def expire(self) -> None:
        """Handle the deadline: close an idle connection, abort an unresponsive one, or check the
        streams."""
        is_closing = self._transport is None or self._transport.is_closing()
        if is_closing or self._is_slow_for(OUTAGE_S) or self._must_evict_for_memory():
            self.abort()
        elif self.is_slow:
            self.deadline = time.monotonic() + KEEPALIVE_S
        elif not self._streams:
            self.close()
        elif self._is_paused:  # whatever the client has sent is still unread
            self.deadline = time.monotonic() + KEEPALIVE_S
        elif self._is_ping_overdue(OUTAGE_S):
            self.abort()
        else:
            self._check_timeouts(time.monotonic())

    def _check_timeouts(self, now: float) -> None:
        """Abort streams that have timed out, and PING a silent client."""
        waiting = (stream for stream in self._streams.values() if stream.id not in self._queued_uploads)
        for stream in [stream for stream in waiting if stream.has_timed_out(now, WRITE_S)]:
            self._reset(stream, CANCEL)
        if now - self._received_at >= KEEPALIVE_S:
            if self._pinged_at <= self._received_at:
                self._pinged_at = now
            self.write(frame(_PING, 0, 0, bytes(8)))
        self.deadline = now + KEEPALIVE_S
        self._reset_idle_deadline()

    def _is_ping_overdue(self, timeout_s: float) -> bool:
        return self._received_at < self._pinged_at <= time.monotonic() - timeout_s

    def _is_slow_for(self, seconds: float) -> bool:
        return self.is_slow and self._slow_since + seconds <= time.monotonic()

    def _must_evict_for_memory(self) -> bool:
        """Return whether memory is scarce, and replies wait for a client that has not responded for `WRITE_S`."""
        is_stuck = self._is_slow_for(WRITE_S) or (
            bool(self._blocked) and not self._is_paused and self._is_ping_overdue(WRITE_S)
        )
        return is_stuck and any(stream.is_memory_scarce for stream in self._streams.values())

    def is_silent(self) -> bool:
        """Return whether a PING has been unanswered for a keepalive interval, or the socket full for `WRITE_S`."""
        return self._is_ping_overdue(KEEPALIVE_S) or self._is_slow_for(WRITE_S)

    def evict(self, reply: Reply) -> bool:
        """Abort the connection if it is still silent, and return whether it was."""
        if is_silent := self.is_silent():
            self.abort()
        return is_silent

    def refuse(self, reply: Reply) -> None:
        self.crowded = reply

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()


def _validate_control(kind: int, flags: int, stream_id: int, size: int) -> None:
    """Check the stream and size of a frame without data or headers, as RFC 9113 section 6 requires.
    Frames for a client's stream that was never opened are allowed, because gRPC's C core resets such
    a stream if a call is cancelled at once. Raises: Http2ConnectionError."""
    if (
        kind == _PUSH
        or (kind in (_SETTINGS, _PING, _GOAWAY) and stream_id)
        or (kind == _PRIORITY_FRAME and not stream_id)
        or (not stream_id % 2 and (kind == _RESET or (kind == _WINDOW and stream_id)))
    ):
        raise Http2ConnectionError(_PROTOCOL_ERROR)
    if (
        size != _FIXED_SIZES.get(kind, size)
        or (kind == _GOAWAY and size < 8)
        or (kind == _SETTINGS and (size if flags & _ACK else size % 6))
    ):
        raise Http2ConnectionError(_FRAME_SIZE)


def _without_padding(content: bytes) -> bytes:
    if not content or content[0] >= len(content):
        raise Http2ConnectionError(_PROTOCOL_ERROR)
    return content[1 : len(content) - content[0]]
