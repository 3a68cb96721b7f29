"""Shared setup of ZeroMQ sockets: the context, limits, addresses and binding.

ZeroMQ's defaults don't fit a cluster: unlimited frames, 30 s for a handshake, unlimited linger,
1000 queued messages for an absent peer, and minutes until a silent connection is closed.
`_BASE_OPTIONS` and `open_socket` replace them.

The kernel closes silent connections when sent data is not acknowledged in time. ZeroMQ's own
heartbeats are not used, because libzmq 4.3.5 aborts the process (zeromq/libzmq#3937) if a heartbeat
is due on a connection whose peer is gone while our receive queue is full. Any client could trigger
that on a server. A process that hangs while its kernel still responds is detected by request
timeouts.
"""

import errno
import ipaddress
import struct
from collections import defaultdict
from typing import TypeAlias

import zmq

from coordd.errors import ConfigError, InUseError, TransportError
from coordd.messages.codec import MAX_FRAME_BYTES

Context: TypeAlias = zmq.Context[zmq.Socket[bytes]]
Socket: TypeAlias = zmq.Socket[bytes]

_OLDEST_LIBZMQ = (4, 3, 5)
"""Older versions can be attacked before authentication (CVE-2019-13132, CVE-2020-15166)."""

_HANDSHAKE_MS = 2_000
_SILENCE_MS = 3_000
"""A connection is dropped if sent data is not acknowledged for this long. By default that takes
minutes."""
_RECONNECT_MS = 50
_RECONNECT_MAX_MS = 500
"""Maximum reconnect backoff. An election takes less than a second."""

MONITOR_EVENT = struct.Struct("=HI")
"""The first frame from a socket monitor: the event, and a value such as a descriptor."""

_ZERO_COPY_RECV = 10
"""A context option that libzmq supports, but names only in its draft API."""
_CURVE_BYTES = 33
"""What encryption adds to a frame: the command's name, the nonce, the MAC and the flags."""

_PARTS_AT_ONCE = 16
"""Message parts that are skipped in one call, so that a loop iteration takes only milliseconds."""

_BASE_OPTIONS: tuple[tuple[zmq.SocketOption, int], ...] = (
    (zmq.LINGER, 0),
    (zmq.SNDTIMEO, 0),
    (zmq.IMMEDIATE, 1),
    (zmq.HANDSHAKE_IVL, _HANDSHAKE_MS),
    (zmq.TCP_MAXRT, _SILENCE_MS),
    (zmq.CONNECT_TIMEOUT, _HANDSHAKE_MS),
    (zmq.RECONNECT_IVL, _RECONNECT_MS),
    (zmq.RECONNECT_IVL_MAX, _RECONNECT_MAX_MS),
    (zmq.TCP_KEEPALIVE, 1),
    (zmq.TCP_KEEPALIVE_IDLE, 30),
    (zmq.TCP_KEEPALIVE_INTVL, 10),
    (zmq.TCP_KEEPALIVE_CNT, 3),
)


def open_context(threads: int = 1) -> Context:
    """Create a ZeroMQ context: one for each process, and one for each loop that shuts down
    separately.

    A server has two I/O threads, one of them only for the other servers: thousands of clients that
    connect at once keep a thread busy for seconds, and heartbeats must not wait for that. Raises:
    TransportError if this libzmq is too old or was built without CURVE.
    """
    if zmq.zmq_version_info() < _OLDEST_LIBZMQ:
        wanted = ".".join(map(str, _OLDEST_LIBZMQ))
        raise TransportError(f"libzmq {zmq.zmq_version()} has known vulnerabilities; install {wanted} or newer")
    if not zmq.has("curve"):
        raise TransportError("this libzmq was built without CURVE encryption; install one that has it")
    context: Context = zmq.Context()
    context.set(zmq.MAX_SOCKETS, 4096)
    context.set(zmq.IO_THREADS, threads)
    # Otherwise a frame of a few bytes can keep a whole receive buffer alive, and bytes received
    # would be no measure of memory.
    context.set(_ZERO_COPY_RECV, 0)
    return context


def set_io_thread(socket: Socket, context: Context, *, servers: bool) -> None:
    """Choose the I/O thread of a socket, for servers or for clients, before `bind` or `connect`."""
    if context.get(zmq.IO_THREADS) > 1:
        socket.setsockopt(zmq.AFFINITY, 1 if servers else 2)


def close_context(context: Context) -> None:
    """Close all sockets, and then the context, without waiting for unsent messages."""
    context.destroy(linger=0)


def open_socket(context: Context, kind: zmq.SocketType, *, queue: int, max_bytes: int = MAX_FRAME_BYTES) -> Socket:
    """Create a socket for `queue` messages in each direction for each connection, and frames of at
    most `max_bytes`. Raises: TransportError if no file descriptor is left."""
    try:
        socket = context.socket(kind)
    except zmq.ZMQError as error:
        raise TransportError(f"no socket can be opened: {error.strerror}") from error
    for option, value in _BASE_OPTIONS:
        socket.setsockopt(option, value)
    socket.setsockopt(zmq.SNDHWM, queue)
    socket.setsockopt(zmq.RCVHWM, queue)
    socket.setsockopt(zmq.MAXMSGSIZE, max_bytes)
    return socket


def endpoint(socket: Socket, address: str) -> str:
    """Return the ZeroMQ endpoint for a numeric `host:port`. Raises: ConfigError for a name, because
    ZeroMQ blocks all sockets while it resolves one."""
    host, port = _split(address)
    try:
        number = ipaddress.ip_address(host)
    except ValueError:
        raise ConfigError(
            f"address {address!r}: only numeric addresses reach a socket; resolve the name first"
        ) from None
    if number.version == 6:
        socket.setsockopt(zmq.IPV6, 1)
        return f"tcp://[{number}]:{port}"
    return f"tcp://{number}:{port}"


def _split(address: str) -> tuple[str, int]:
    host, colon, port = address.rpartition(":")
    host = host[1:-1] if host.startswith("[") and host.endswith("]") else host
    if not colon or not host or not port.isdecimal() or int(port) > 65535:
        raise ConfigError(f"address {address!r} is not of the form host:port")
    return host, int(port)


def bind(socket: Socket, target: str, address: str) -> None:
    """Bind a socket, or close it. Raises: InUseError, or ConfigError if it can never be bound."""
    try:
        socket.bind(target)
    except zmq.ZMQError as error:
        socket.close()
        if error.errno == errno.EADDRINUSE:
            raise InUseError(f"address {address} is in use by another process") from error
        if error.errno == errno.EADDRNOTAVAIL:
            raise InUseError(f"can't listen on {address}: this host does not have that address now") from error
        if error.errno in (errno.EACCES, errno.EPERM):
            raise ConfigError(f"no permission to listen on {address}") from error
        raise ConfigError(f"can't listen on {address}: {error.strerror}") from error


def wire_size(size: int) -> int:
    """Return the bytes that a frame of this size takes on a CURVE connection, with its header."""
    size += _CURVE_BYTES
    return size + (2 if size <= 255 else 9)


_EVENTS, _POLLIN, _POLLOUT, _SRCFD = int(zmq.EVENTS), int(zmq.POLLIN), int(zmq.POLLOUT), int(zmq.SRCFD)


def writable(socket: Socket) -> bool:
    """Return whether a message could be sent now: a peer is connected and authenticated, and its
    queue is not full."""
    return bool(int(socket.getsockopt(_EVENTS)) & _POLLOUT)


def readable(socket: Socket) -> bool:
    """Return whether a message is waiting, for a fifth of the cost of an attempt to receive one."""
    return bool(int(socket.getsockopt(_EVENTS)) & _POLLIN)


class Incoming:
    """Receives the messages of a ROUTER one by one. Nothing else may receive from that socket."""

    def __init__(self, router: Socket, *, counted: bool = False) -> None:
        self.delivered: defaultdict[int, int] = defaultdict(int)
        """If `counted`, the wire size of all frames so far, by descriptor. The guard reads it."""
        self.sent: defaultdict[int, int] = defaultdict(int)
        """The same for the frames that were sent, which the socket's owner counts."""
        self.fd = -1
        """If `counted`, the descriptor of the last message."""
        self.was_empty = False
        """Set whenever the socket is found empty. The guard clears it."""
        self.shedding = False
        """Set by the guard while the requests of closed connections should be dropped."""
        self._counted = counted
        self._router = router
        self._unfinished = False
        """Whether the last message has more parts. This is kept here, because asking the socket
        costs as much as receiving."""

    def receive(self) -> tuple[bytes, zmq.Frame] | None:
        """Return the next message as (routing id, frame), or None if there is none.

        A multipart message, whose number of parts ZeroMQ does not limit, is returned as an empty
        frame. If it has many parts, further calls skip them, and each returns an empty routing id
        and an empty frame.
        """
        if self._unfinished:
            self._skip_some()
            return b"", zmq.Frame()
        try:
            routing: bytes = self._router.recv(zmq.NOBLOCK)
        except zmq.Again:
            self.was_empty = True
            return None
        self._unfinished = True  # in case the next call fails
        frame = self._router.recv(zmq.NOBLOCK, copy=False)
        if self._counted:
            self.fd = frame.get(_SRCFD)
            self.delivered[self.fd] += wire_size(len(frame))
        if not frame.more:
            self._unfinished = False
            return routing, frame
        self._skip_some()
        return routing, zmq.Frame()

    def drained(self) -> bool:
        """Return whether nothing is waiting. Call this after the first message: usually there is no
        second one, and this costs a fifth of a receive attempt."""
        if self._unfinished or int(self._router.getsockopt(_EVENTS)) & _POLLIN:
            return False
        self.was_empty = True
        return True

    def _skip_some(self) -> None:
        """Skip some of the remaining parts of a message. There must be at least one."""
        for _ in range(_PARTS_AT_ONCE):
            frame = self._router.recv(zmq.NOBLOCK, copy=False)
            if self._counted:
                self.delivered[frame.get(_SRCFD)] += wire_size(len(frame))
            self._unfinished = frame.more
            if not self._unfinished:
                return
