"""One side of a ZeroMQ connection over TCP: an ordered queue of bytes.

    send -> ZeroMQ's queue -> the kernel's buffer -> uplink, downlink -> the peer's queue -> read

Frames arrive whole and in order, or the connection is lost. A frame that does not get through, or
that the peer has no room for, blocks all later ones. The kernel then retransmits with a backoff, and
closes the connection once nothing was acknowledged for TCP_MAXRT. A slow link never causes that.

Random packet loss, slow start, and the bytes of acknowledgements and handshakes are not modelled.
"""

import math
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from coordd.transport.sockets import wire_size
from tests.correctness.sim.agents.switch import Line, Route, Switch
from tests.correctness.sim.randomness import SeededRandom

GIVES_UP_S, CLIENT_PORT_GIVES_UP_S = 3.0, 30.0
"""TCP_MAXRT of clients and peers, and of a server's client port."""
KEEPALIVE_S = 60.0
"""After this time, TCP's keepalive notices that the other side is gone."""
MIN_RETRANSMIT_S = 0.2
MIN_RECONNECT_S, MAX_RECONNECT_S = 0.05, 0.5
BUFFER_BYTES = 128 * 1024
"""The size of the kernel's send buffer, and of its receive buffer."""


class SocketOptions(NamedTuple):
    send_queue: int
    receive_queue: int
    """ZeroMQ's high-water marks, in frames."""
    gives_up_s: float = GIVES_UP_S


class Endpoint:
    """Positions are offsets in the stream of bytes that this side sends."""

    peer: Endpoint

    def __init__(
        self,
        switch: Switch,
        host: str,
        route: Route,
        options: SocketOptions,
        rng: SeededRandom,
        on_frame: Callable[[bytes | None], None],
    ) -> None:
        """`on_frame` receives each frame, and None when the connection is lost."""
        self.host = host
        self.is_open = True
        self.received_at = -math.inf
        """When the last byte arrived, even of an incomplete frame."""
        self._switch = switch
        self._schedule = switch.schedule
        self._route = route
        self._options = options
        self._rng = rng
        self._on_frame = on_frame
        self._unread_frames = self._unread_bytes = 0
        self._frames: deque[tuple[int, int, bytes | None]] = deque()
        """The frames that have not arrived completely, as (start, end, frame). None closes the connection."""
        self._segments: deque[tuple[float, int]] = deque()
        """The bytes on their way, as (arrival time, end)."""
        self._written = self._transmitted = self._acknowledged = 0
        self._stalled_since: float | None = None
        self._timer = 0
        """Identifies the only call of `_deliver` that is still valid."""

    def join(self, peer: Endpoint) -> None:
        self.peer, peer.peer = peer, self

    @property
    def is_writable(self) -> bool:
        """Return whether the connection is open, and ZeroMQ's queue has room."""
        frames, limit = self._frames, self._options.send_queue
        return self.is_open and (len(frames) < limit or frames[-limit][0] < self._acknowledged + BUFFER_BYTES)

    @property
    def queued_bytes(self) -> int:
        return self._written - self._acknowledged

    def send(self, frame: bytes) -> bool:
        if not self.is_writable:
            return False
        self._write(frame, wire_size(len(frame)))
        return True

    def mark_read(self, frame: bytes) -> None:
        """Record that the application has read a frame, which makes room for more."""
        was_full = self._is_full
        self._unread_frames -= 1
        self._unread_bytes -= len(frame)
        if was_full and not self._is_full and self.peer._segments:
            self.peer._deliver_at(self._schedule.now)

    def close(self) -> None:
        """Drop ZeroMQ's queue. The kernel still sends its buffer."""
        if self.is_open:
            self.is_open = False
            kept = max(self._transmitted, self._acknowledged + BUFFER_BYTES)
            while self._frames and self._frames[-1][1] > kept:
                self._written = max(self._transmitted, self._frames.pop()[0])
            self._write(None, 1)

    # --- sending ------------------------------------------------------------------------------------------------------

    def _write(self, frame: bytes | None, size: int) -> None:
        self._frames.append((self._written, self._written + size, frame))
        self._written += size
        self._transmit()

    def _transmit(self) -> None:
        """Pass as many bytes to the network as this connection's share of the lines allows."""
        now, lines = self._schedule.now, self._switch.lines(self.host, self.peer.host)
        while self._transmitted < self._written and self._stalled_since is None:
            size, left_at = self._written - self._transmitted, now
            if lines:
                size = min(size, *(line.segment_bytes for line in lines))
                if any(line.queued[self] + size > line.window_bytes for line in lines):
                    return
                left_at = max(line.enqueue(self, size, now) for line in lines)
                self._schedule.at(left_at, self._on_left, lines, size)
            conditions = self._switch.network.usual
            arrival = left_at + conditions.min_delay + self._rng.expovariate(1.0) * conditions.mean_delay
            arrival += self._switch.delay_s(self.host, self.peer.host)
            self._transmitted += size
            self._segments.append((arrival, self._transmitted))
            if len(self._segments) == 1:
                self._deliver_at(arrival)

    def _on_left(self, lines: list[Line], size: int) -> None:
        for line in lines:
            line.dequeue(self, size)
        self._transmit()

    def _deliver_at(self, when: float) -> None:
        self._timer += 1
        self._schedule.at(when, self._deliver, self._timer)

    def _deliver(self, timer: int) -> None:
        if timer != self._timer:
            return
        now, segments, peer = self._schedule.now, self._segments, self.peer
        while segments and segments[0][0] <= now:
            start, end, frame = self._frames[0]
            if peer._is_full or not self._switch.passes(self._route, end - start):
                self._retransmit()
                return
            position = min(end, segments[0][1])
            self._switch.carried[self.host, peer.host] += position - self._acknowledged
            self._acknowledged, self._stalled_since = position, None
            if position == segments[0][1]:
                segments.popleft()
            if position == end:
                self._frames.popleft()
            peer._arrive(frame, is_complete=position == end)
        if segments:
            self._deliver_at(segments[0][0])
        if self._transmitted < self._written:
            self._transmit()

    def _retransmit(self) -> None:
        now = self._schedule.now
        if self._stalled_since is None:
            self._stalled_since = now
        deadline = self._stalled_since + self._options.gives_up_s
        if now < deadline:
            self._deliver_at(min(deadline, now + MIN_RETRANSMIT_S + (now - self._stalled_since)))
        else:
            self._lose()
            self._schedule.after(KEEPALIVE_S, self.peer._lose)

    # --- receiving ----------------------------------------------------------------------------------------------------

    @property
    def _is_full(self) -> bool:
        return (
            self._unread_frames >= self._options.receive_queue and self._unread_bytes >= BUFFER_BYTES and self.is_open
        )

    def _arrive(self, frame: bytes | None, *, is_complete: bool) -> None:
        if frame is None:
            if is_complete:
                self._lose()
        elif self.is_open:
            self.received_at = self._schedule.now
            if is_complete:
                self._unread_frames += 1
                self._unread_bytes += len(frame)
                self._on_frame(frame)
        elif not self._frames:
            self._write(None, 1)  # a reset

    def _lose(self) -> None:
        self._frames.clear()
        self._segments.clear()
        self._transmitted = self._acknowledged = self._written
        self._stalled_since = None
        if self.is_open:
            self.is_open = False
            self._on_frame(None)
