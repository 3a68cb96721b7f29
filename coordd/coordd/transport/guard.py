"""Limits on a server's connections and on the bytes that libzmq buffers for them.

libzmq limits the size of a frame and the number of queued messages. It does not limit the parts of
a message, the size of a handshake's metadata, or the number of connections. The guard enforces
these limits with the kernel's help, on the gate's thread, so they hold while the loop is busy.

A socket monitor reports the descriptor of each accepted connection. The kernel counts the bytes that
libzmq has read from it, and `Incoming` counts those that libzmq has delivered. The difference is
what libzmq *buffers*. A connection is shut down if

- its handshake exceeds `MAX_HANDSHAKE_BYTES`. The gate admits a client only after this check;
- it buffers more than a full queue of the largest frames. Backpressure can't cause that, because
  libzmq stops reading at a full queue. Only multipart messages can;
- all connections of its port together buffer more than `Limits.buffered_bytes`, and it is among
  those that have buffered the most for the longest time;
- the same holds for `Limits.unsent_bytes` and the replies that libzmq has not yet passed to the kernel;
- its address or its port has too many connections. At a full port, a new connection displaces one of
  the address that has the most.

The Raft port admits only other servers, so its limits apply until the handshake is complete.
"""

import contextlib
import math
import resource
import threading
from collections import deque
from collections.abc import Callable
from typing import Literal, NamedTuple, TypeAlias

import msgspec
import zmq

from coordd.transport import tcp
from coordd.transport.poller import Poller
from coordd.transport.sockets import MONITOR_EVENT, Incoming, Socket, readable, wire_size

Port: TypeAlias = Literal["client", "join", "raft"]
Reason: TypeAlias = Literal["handshake", "message", "memory", "replies", "connections", "connections_per_address"]
OnDisconnect: TypeAlias = Callable[[Port, str, Reason], None]
"""Receives the port, the peer's address and the limit that was exceeded."""

MAX_HANDSHAKE_BYTES = 2048
"""A CURVE client sends about 560 bytes, and at most 255 more for its routing id."""
_BEFORE_READY_BYTES = 240
"""A CURVE server sends 234 bytes before the READY command that completes the handshake."""
_FRAMES_OUTSIDE_QUEUE = 4
"""One is being decoded, one waits for room in the queue, one is prefetched, and one is being counted."""

_TICK_S = 0.05
_GROWTH_BYTES, _GROWTH_BYTES_PER_CONNECTION = 8 << 20, 8 << 10
"""Memory growth that triggers a scan of all connections."""
_SCAN_S, _HANDSHAKE_SCAN_S = 1e-3, 1e-4
"""The interval between scans for each scanned connection, which bounds their share of CPU time."""
_MIN_SCAN_INTERVAL_S = 0.5
"""Applies while memory does not grow."""
_SHEDDING_BYTES = 64 << 20
"""Memory growth since a socket was last empty at which requests of closed connections are dropped."""
_REPORT_S = 60.0
_MAX_EVENTS = 4096
"""More than a monitor's queue holds, so that one call reads all events that preceded it."""
_DRAIN_TIMEOUT_S = 5.0
_MONITORED = (
    zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_MONITOR_STOPPED
)


class Limits(NamedTuple):
    connections: int = 32_768
    connections_per_address: int = 24_576
    buffered_bytes: int = 256 << 20
    unsent_bytes: int = 512 << 20

    def of_port(self, port: Port, descriptors: int) -> Limits:
        """Return the limits of one port. The client port may use three quarters of the process's
        descriptors, each other port a sixteenth, and one address three quarters of its port."""
        total = min(self.connections, descriptors * 3 // 4) if port == "client" else min(4096, descriptors // 16)
        per_address = min(self.connections_per_address, total * 3 // 4)
        return self._replace(connections=max(1, total), connections_per_address=max(1, per_address))


class _Connection(msgspec.Struct, eq=False):
    fd: int
    cookie: bytes
    host: str
    delivered_before: int
    """Bytes that were delivered from earlier connections with this descriptor."""
    progressed_at: float
    """When a scan last found a new delivery, or nothing buffered."""
    sent_before: int
    """Bytes that were sent to earlier connections with this descriptor."""
    drained_at: float
    """When a scan last found no unsent reply."""
    delivered: int = 0


class Listener:
    """The connections of one port. The socket's owner may use `wrong_key` and `stop`. Everything
    else belongs to the gate's thread."""

    def __init__(
        self,
        router: Socket,
        incoming: Incoming,
        port: Port,
        limits: Limits,
        report: OnDisconnect,
        wake: Callable[[], None],
    ) -> None:
        self.wrong_key = False
        """Set when a peer fails the handshake because it expects another server key."""
        self.drained, self.buffered = False, ()
        """See `poller.Receiver`."""
        self.stopped = False
        self.connections: dict[int, _Connection] = {}
        self.handshaking: dict[int, _Connection] = {}
        self._router, self._incoming, self._port, self._limits, self._report = router, incoming, port, limits, report
        self._by_host: dict[str, dict[int, _Connection]] = {}
        self._largest_host = ""
        self._memory_when_empty = math.inf
        self._closed_since_empty = False
        self._max_buffered = (int(router.rcvhwm) + _FRAMES_OUTSIDE_QUEUE) * wire_size(int(router.maxmsgsize))
        self._wake, self._events_read, self._is_monitoring = wake, threading.Event(), True
        self.poll_target = router.get_monitor_socket(_MONITORED)

    def stop(self) -> None:
        """Stop monitoring, once the gate's thread has read the waiting events (see `Monitor.close`)."""
        if self._is_monitoring and not self._router.closed:
            self._is_monitoring = False
            self._events_read.clear()
            self._wake()
            self._events_read.wait(_DRAIN_TIMEOUT_S)
            self._router.disable_monitor()

    def read_events(self, now: float) -> None:
        for _ in range(_MAX_EVENTS):
            if not readable(self.poll_target):
                self.drained = True
                self._events_read.set()
                return
            head, endpoint = self.poll_target.recv_multipart(zmq.NOBLOCK)
            event, value = MONITOR_EVENT.unpack(head)
            if event == zmq.EVENT_ACCEPTED:
                self._accept(value, int(endpoint.rpartition(b":")[2]), now)
            elif event == zmq.EVENT_DISCONNECTED:
                self._forget(value)
            elif event == zmq.EVENT_MONITOR_STOPPED:
                self.stopped = True
            elif value == zmq.Event.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC:
                self.wrong_key = True
        self.drained = False

    def _accept(self, fd: int, port: int, now: float) -> None:
        self._forget(fd)
        cookie, host = tcp.cookie(fd), tcp.peer_host(fd, port)
        if not host:
            return  # already closed
        delivered, sent = self._incoming.delivered.get(fd, 0), self._incoming.sent.get(fd, 0)
        connection = _Connection(fd, cookie, host, delivered, now, sent, now)
        if reason := self._make_room(host):
            self._disconnect(connection, reason)
            return
        self.connections[fd] = self.handshaking[fd] = self._by_host.setdefault(host, {})[fd] = connection
        if self._count(host) > self._count(self._largest_host):
            self._largest_host = host

    def _count(self, host: str) -> int:
        return len(self._by_host.get(host, ()))

    def _make_room(self, host: str) -> Reason | None:
        """Return the limit that forbids another connection from this address, or None."""
        if self._count(host) >= self._limits.connections_per_address:
            return "connections_per_address"
        if len(self.connections) < self._limits.connections:
            return None
        if self._count(self._largest_host) <= self._count(host) + 1:
            return "connections"
        self._disconnect(next(reversed(self._by_host[self._largest_host].values())), "connections")
        return None

    def _forget(self, fd: int) -> None:
        if (connection := self.connections.pop(fd, None)) is None:
            return
        self._closed_since_empty = True
        self.handshaking.pop(fd, None)
        del self._by_host[connection.host][fd]
        if not self._by_host[connection.host]:
            del self._by_host[connection.host]

    def _disconnect(self, connection: _Connection, reason: Reason) -> None:
        self._forget(connection.fd)
        if tcp.cookie(connection.fd) == connection.cookie:
            self._report(self._port, connection.host, reason)
            tcp.disconnect(connection.fd, connection.cookie)

    def check_handshakes(self) -> None:
        for connection in list(self.handshaking.values()):
            acknowledged, received = tcp.byte_counts(connection.fd)
            if acknowledged > _BEFORE_READY_BYTES:
                del self.handshaking[connection.fd]
                if self._port == "raft":
                    self._forget(connection.fd)
            elif received > MAX_HANDSHAKE_BYTES:
                self._disconnect(connection, "handshake")

    def check_buffers(self, now: float) -> None:
        self._largest_host = max(self._by_host, key=self._count, default="")
        if self._port == "raft":
            return
        sizes: dict[_Connection, int] = {}
        for connection in list(self.connections.values()):
            if (size := self._buffered_bytes(connection, now)) > self._max_buffered:
                self._disconnect(connection, "message")
            elif size:
                sizes[connection] = size
        self._enforce_total(sizes, self._limits.buffered_bytes, lambda each: now - each.progressed_at, "memory")
        sizes = {each: size for each in self.connections.values() if (size := self._unsent_bytes(each, now))}
        self._enforce_total(sizes, self._limits.unsent_bytes, lambda each: now - each.drained_at, "replies")

    def _enforce_total(
        self, sizes: dict[_Connection, int], limit: int, age: Callable[[_Connection], float], reason: Reason
    ) -> None:
        """Disconnect those that have held the most bytes for the longest time, down to the limit."""
        excess = sum(sizes.values()) - limit
        if excess <= 0:
            return
        for connection in sorted(sizes, key=lambda each: -sizes[each] * (age(each) + _TICK_S)):
            self._disconnect(connection, reason)
            if (excess := excess - sizes[connection]) <= 0:
                return

    def _unsent_bytes(self, connection: _Connection, now: float) -> int:
        """Return the replies that libzmq holds back. It does so only while the kernel holds some too."""
        sent = self._incoming.sent.get(connection.fd, 0) - connection.sent_before
        if in_kernel := tcp.unacknowledged_bytes(connection.fd):
            acknowledged, _ = tcp.byte_counts(connection.fd)
            if (size := sent - in_kernel - acknowledged) > 0 and tcp.cookie(connection.fd) == connection.cookie:
                return size
        connection.drained_at = now
        return 0

    def _buffered_bytes(self, connection: _Connection, now: float) -> int:
        """Return what libzmq buffers, apart from the handshake. The counters are read in an order
        that can only make the result too low."""
        earlier = self._incoming.delivered.get(connection.fd, 0) - connection.delivered_before
        _, received = tcp.byte_counts(connection.fd)
        # Requests of a closed connection may still have been queued. This correction is permanent, so
        # it must not include what the loop has delivered since the kernel was asked.
        connection.delivered_before += max(0, earlier - received)
        delivered = self._incoming.delivered.get(connection.fd, 0) - connection.delivered_before
        size = received - delivered - MAX_HANDSHAKE_BYTES
        if size <= 0 or delivered != connection.delivered:
            connection.delivered, connection.progressed_at = delivered, now
        if size <= 0:
            return 0
        size -= tcp.unread_bytes(connection.fd)
        return max(0, size) if tcp.cookie(connection.fd) == connection.cookie else 0

    def check_backlog(self, memory: int) -> None:
        """Request load shedding if closed connections may have left many requests in the queue. The
        kernel no longer knows those connections, so only the process's memory shows them."""
        incoming = self._incoming
        if incoming.was_empty or memory < self._memory_when_empty:
            self._closed_since_empty &= not incoming.was_empty
            self._memory_when_empty, incoming.was_empty = memory, False
        incoming.shedding = self._closed_since_empty and memory - self._memory_when_empty > _SHEDDING_BYTES


class Guard:
    """Enforces the limits of all ports. Any thread may call `watch`. `disconnected` is called on the
    gate's thread, at most once a minute for each port and limit."""

    def __init__(self, limits: Limits, disconnected: OnDisconnect | None, wake: Callable[[], None]) -> None:
        self.disconnects = 0
        """The number of connections that were refused or shut down."""
        self._limits = limits
        self._disconnected = disconnected
        self._wake = wake
        self._added: deque[Listener] = deque()
        self._listeners: list[Listener] = []
        self._reported_at: dict[tuple[Port, Reason], float] = {}
        self._memory = tcp.ResidentMemory()
        self._lowest_memory = 0
        """The lowest resident memory since the last scan."""
        self._now = self._ticked_at = self._scanned_at = self._handshakes_at = -math.inf

    def watch(self, router: Socket, incoming: Incoming, port: Port) -> Listener:
        """Guard a socket that is not bound yet. Call `Listener.stop` before closing it."""
        limits = self._limits.of_port(port, resource.getrlimit(resource.RLIMIT_NOFILE)[0])
        listener = Listener(router, incoming, port, limits, self._report, self._wake)
        self._added.append(listener)
        self._wake()
        return listener

    def due_at(self, clients_wait: bool) -> float:
        """Return when `run_once` must be called, even without an event."""
        due_at = self._handshakes_due_at() if clients_wait else math.inf
        if any(listener.connections for listener in self._listeners):
            due_at = min(due_at, self._ticked_at + _TICK_S)
        return due_at

    def _handshakes_due_at(self) -> float:
        handshakes = sum(len(listener.handshaking) for listener in self._listeners)
        return self._handshakes_at + _HANDSHAKE_SCAN_S * max(0, handshakes - 16)

    def run_once(self, poller: Poller, now: float, *, has_events: bool, clients_wait: bool) -> bool:
        """Read the monitors' events, and run the checks that are due. Return whether all handshakes
        so far were checked."""
        self._now = now
        if has_events or clients_wait:  # a waiting client's connection must be known, even if it is newer than the poll
            self._read_events(poller, now)
        scans = now >= self._ticked_at + _TICK_S and self._tick(now)
        if not scans and not (clients_wait and now >= self._handshakes_due_at()):
            return False
        self._handshakes_at = now
        for listener in self._listeners:
            listener.check_handshakes()
            if scans:
                listener.check_buffers(now)
        return True

    def _read_events(self, poller: Poller, now: float) -> None:
        while self._added:
            self._listeners.append(self._added.popleft())
            poller.register(self._listeners[-1])
        for listener in list(self._listeners):
            listener.read_events(now)
            if listener.stopped:
                self._listeners.remove(listener)
                poller.unregister(listener)
                listener.poll_target.close()

    def _tick(self, now: float) -> bool:
        """Return whether all connections must be scanned: soon while memory grows, and otherwise at
        an interval that grows with their number."""
        self._ticked_at, memory = now, self._memory.read()
        for listener in self._listeners:
            listener.check_backlog(memory)
        self._lowest_memory = min(self._lowest_memory, memory)
        count = sum(len(listener.connections) for listener in self._listeners)
        has_grown = memory - self._lowest_memory >= _GROWTH_BYTES + count * _GROWTH_BYTES_PER_CONNECTION
        if not has_grown and now < self._scanned_at + max(_MIN_SCAN_INTERVAL_S, count * _SCAN_S):
            return False
        self._scanned_at, self._lowest_memory = now, memory
        return True

    def _report(self, port: Port, host: str, reason: Reason) -> None:
        self.disconnects += 1
        if self._disconnected is not None and self._now >= self._reported_at.get((port, reason), -math.inf) + _REPORT_S:
            self._reported_at[port, reason] = self._now
            with contextlib.suppress(Exception):  # a failing log must not suspend the limits
                self._disconnected(port, host, reason)

    def stop(self) -> None:
        """Stop monitoring the sockets that are still open, while the gate's thread still runs."""
        for listener in (*self._added, *self._listeners):
            listener.stop()

    def close(self) -> None:
        for listener in (*self._added, *self._listeners):
            listener.poll_target.close()
        self._memory.close()
