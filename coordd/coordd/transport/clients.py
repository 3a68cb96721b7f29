"""Messages between clients and servers, and between local programs and their agent.

A server or agent answers on a `ClientSocket`; a client opens a `Connection`:

    connection = Connection.to_server(context, "10.0.0.1:8311", server_key, pair)
    ...                                # wait on `poll_target` until `connection.up`
    connection.send(request)           # False if it was not sent
    replies = connection.receive(100)

On the network both sides use CURVE. Any client key is accepted, because a client's rights depend on
its ACL token. On a path (`ipc://`) there is no CURVE: the file has mode 0600, so only its owner can
connect.

A message is a single frame. Nothing is queued for a party that is not connected, and `send` tells
whether a message was dropped.

A `Connection` is used once. It tries to connect until it is up. When it is lost it stays lost, so
that callers that wait for an answer learn about it. To go on, open another one.
"""

import errno
import os
import socket as network
import stat
from collections import deque
from collections.abc import Iterator
from pathlib import Path

import zmq

from coordd.errors import ConfigError, InUseError, TransportError
from coordd.messages.codec import MAX_COMMAND_BYTES, MAX_FRAME_BYTES
from coordd.transport.poller import Poller, Wakeup
from coordd.transport.security import Gate, KeyPair, secure_client
from coordd.transport.sockets import (
    Context,
    Incoming,
    Socket,
    bind,
    close_context,
    endpoint,
    keep_apart,
    open_context,
    open_socket,
    readable,
    writable,
)

__all__ = [
    "MAX_REQUEST_BYTES",
    "ClientSocket",
    "Connection",
    "Context",
    "Poller",
    "Wakeup",
    "close_context",
    "open_context",
]

MAX_REQUEST_BYTES = MAX_COMMAND_BYTES + 64 * 1024
"""Largest request that a server reads. A connection that sends a larger one is closed."""

_QUEUE = 1024
"""Messages that may wait for one connection. An agent sends requests for many programs at once, and
each answer must find room."""
_SLOW_READER_MS = 30_000
"""The kernel closes a connection if the other side has had no room for this long. Clients are
sometimes busy for some seconds, and would lose the answers that are on their way."""
_HANDSHAKE_MS = 15_000
"""Time limit of a handshake. After an outage all agents connect at once, and with a shorter limit
all of them would give up and begin anew."""
_FIRST_PART = zmq.NOBLOCK | zmq.SNDMORE
_LARGE_BYTES = 16 * 1024
"""Only frames from this size on are counted by their bytes."""
_MAX_UNREAD_BYTES = 16 * 1024 * 1024


class ClientSocket:
    """The socket to which clients connect. Only one thread may use it. To slow clients down, stop
    polling it: TCP then holds them up. Created by `on_network` or `on_path`, which raise InUseError
    or ConfigError."""

    def __init__(self, router: Socket, address: str, *, unread_bounded: bool) -> None:
        self._router = router
        self._incoming = Incoming(router)
        self.address = address
        """Where clients connect to: `host:port`, or `ipc://path`."""
        self.dropped = 0
        """Number of incoming messages with a wrong shape."""
        self.drained = False
        """See `poller.Receiver`."""
        self._unread = _Unread() if unread_bounded else None
        self._last: zmq.Frame | None = None
        """The last message that was received."""

    @classmethod
    def on_network(cls, context: Context, pair: KeyPair, bind_address: str, gate: Gate) -> "ClientSocket":
        """Listen on a numeric address. Port 0 takes a free port."""
        router = _open_router(context)
        gate.secure_server(router, "client", pair)
        bind(router, endpoint(router, bind_address), bind_address)
        address = router.getsockopt_string(zmq.LAST_ENDPOINT).removeprefix("tcp://")
        return cls(router, address, unread_bounded=True)

    @classmethod
    def on_path(cls, context: Context, path: Path) -> "ClientSocket":
        """Listen on a path, which only the user of this process can reach."""
        _check_path(path)
        router = _open_router(context)
        earlier = os.umask(0o177)
        try:
            bind(router, f"ipc://{path}", str(path))
        finally:
            os.umask(earlier)
        return cls(router, f"ipc://{path}", unread_bounded=False)

    @property
    def poll_target(self) -> Socket:
        return self._router

    @property
    def fd(self) -> int:
        """Return the file descriptor for asyncio. It needs the same care as
        `Connection.poll_target`, which a `Poller` takes by itself."""
        return int(self._router.getsockopt(zmq.FD))

    def receive(self, max_messages: int, max_bytes: int) -> list[tuple[bytes, bytes]]:
        """Return the waiting (connection, message), up to one that exceeds `max_bytes`."""
        return list(self.take(max_messages, max_bytes))

    def take(self, max_messages: int, max_bytes: int) -> Iterator[tuple[bytes, bytes]]:
        """Yield the same messages one by one. Those that the caller does not take stay in the
        socket, and a `Poller` reports them again."""
        size = 0
        self.drained = False
        for count in range(max_messages):
            if (count == 1 and self._incoming.drained()) or (message := self._incoming.receive()) is None:
                self.drained = True
                break
            data = message[1].bytes
            if not data:
                self.dropped += bool(message[0])
                continue
            self._last = message[1]
            yield message[0], data
            size += len(data)
            if size >= max_bytes:
                break

    def sender(self) -> str:
        """Return the host from which the last message came, or "" for a local socket."""
        try:
            return str(self._last.get("Peer-Address")) if self._last is not None else ""
        except zmq.ZMQError:
            return ""

    def send(self, connection: bytes, frame: bytes) -> bool:
        """Send a message. Returns False if it was dropped, because the client is gone or reads too
        slowly. A small frame may still be sent when a large one is refused."""
        unread = self._unread if len(frame) >= _LARGE_BYTES else None
        if unread is not None and not unread.has_room(connection):
            return False
        self.drained = False
        tracked = zmq.Frame(frame, track=True, copy=False) if unread is not None else None
        try:
            self._router.send(connection, _FIRST_PART)
            self._router.send(frame if tracked is None else tracked, zmq.NOBLOCK, copy=tracked is None)
        except zmq.ZMQError as error:
            if error.errno in (errno.EAGAIN, errno.EHOSTUNREACH):
                return False
            raise
        if unread is not None and tracked is not None:
            unread.sent(connection, tracked)
        return True

    def reaches(self, connection: bytes) -> bool:
        """Return whether the client is still connected, by sending what every `Connection` drops: a
        message of several parts."""
        self.drained = False
        try:
            self._router.send(connection, _FIRST_PART)
            self._router.send(b"", _FIRST_PART)
            self._router.send(b"", zmq.NOBLOCK)
        except zmq.ZMQError as error:
            if error.errno in (errno.EAGAIN, errno.EHOSTUNREACH):
                return error.errno == errno.EAGAIN  # its queue is full
            raise
        return True

    def relieved(self) -> list[bytes]:
        """Return the connections that refused a large frame and have room again, each once."""
        return self._unread.relieved() if self._unread is not None else []

    def close(self) -> None:
        self._router.close()


class _Unread:
    """Counts the bytes of large frames that each connection has not taken yet: ZeroMQ limits only
    their number."""

    def __init__(self) -> None:
        zmq.Frame(b"first", track=True, copy=False)  # starts a thread of pyzmq now, while there are file descriptors
        self._frames: dict[bytes, deque[tuple[zmq.MessageTracker, int]]] = {}
        self._refused: set[bytes] = set()
        self._max_known = 64

    def has_room(self, connection: bytes) -> bool:
        if self._bytes(connection) < _MAX_UNREAD_BYTES:
            return True
        self._refused.add(connection)
        return False

    def sent(self, connection: bytes, frame: zmq.Frame) -> None:
        self._frames.setdefault(connection, deque()).append((frame.tracker, len(frame)))
        if len(self._frames) > self._max_known:  # forget connections that have taken everything
            for known in list(self._frames):
                self._bytes(known)
            self._max_known = 64 + 2 * len(self._frames)

    def relieved(self) -> list[bytes]:
        relieved = [each for each in self._refused if self._bytes(each) < _MAX_UNREAD_BYTES // 2]
        self._refused.difference_update(relieved)
        return relieved

    def _bytes(self, connection: bytes) -> int:
        frames = self._frames.get(connection)
        if frames is None:
            return 0
        while frames and frames[0][0].done:
            frames.popleft()
        if not frames:
            del self._frames[connection]
        return sum(size for _, size in frames)


class Connection:
    """One connection of a client to a server or to the local agent. Only one thread may use it.

    Created by `to_server` or `to_path`. There are four states:

    - connecting: neither `up` nor `lost`. Messages can't be sent.
    - `rejected`: still connecting, but the other side has ended a connection before it was up. It
      does not hold the expected key, or is no coordd server.
    - `up`: the handshake is complete, and messages can be sent.
    - `lost`: the connection has ended and will never be up again.
    """

    def __init__(self, dealer: Socket, target: str) -> None:
        self._dealer = dealer
        try:
            self._ended = dealer.get_monitor_socket(zmq.EVENT_DISCONNECTED)
        except zmq.ZMQError as error:
            dealer.close()
            raise TransportError(f"no socket can be opened: {error.strerror}") from error
        self._was_up = False
        self.lost = self.rejected = False
        try:
            dealer.connect(target)
        except zmq.ZMQError as error:
            self.close()
            raise ConfigError(f"can't connect to {target}: {error.strerror}") from error

    @classmethod
    def to_server(cls, context: Context, address: str, server_key: str, pair: KeyPair) -> "Connection":
        """Connect to a server at a numeric address. Raises: ConfigError if the address is not
        numeric or `server_key` is no key, TransportError if no file descriptor is left."""
        dealer = _open_dealer(context)
        try:
            secure_client(dealer, server_key, pair)
            target = endpoint(dealer, address)
        except ConfigError:
            dealer.close()
            raise
        return cls(dealer, target)

    @classmethod
    def to_path(cls, context: Context, path: Path) -> "Connection":
        """Connect to the agent at a path, perhaps before it listens. Raises: ConfigError if the
        path is too long for a socket."""
        return cls(_open_dealer(context), f"ipc://{path}")

    @property
    def poll_target(self) -> int:
        """Return a file descriptor that becomes readable when anything changes: the connection is
        up or lost, or a message has come. It is edge-triggered, and sending or receiving may
        consume the event. So do this before waiting on it, and after each send: receive until
        nothing comes, and look at `up`."""
        return int(self._dealer.getsockopt(zmq.FD))

    @property
    def up(self) -> bool:
        """Return whether messages can be sent. Each call also updates `lost` and `rejected`."""
        ended = self._has_ended()
        if self._was_up:
            self.lost = self.lost or ended
        else:
            # ZeroMQ reports a failed handshake as an end too, and tries again. It does not report a refused connection.
            self.rejected = self.rejected or ended
            self._was_up = writable(self._dealer)
        return self._was_up and not self.lost

    def send(self, frame: bytes) -> bool:
        """Send a message. Returns False if the connection is not up or its queue is full. The
        message is never sent then."""
        if self.lost or not self._was_up:
            return False
        try:
            self._dealer.send(frame, zmq.NOBLOCK)
        except zmq.Again:
            return False
        return True

    def receive(self, max_messages: int) -> list[bytes]:
        """Return the waiting messages, all if they are fewer than `max_messages`. Those of several
        parts are dropped."""
        received: list[bytes] = []
        while len(received) < max_messages and readable(self._dealer):
            frame = self._dealer.recv(zmq.NOBLOCK, copy=False)
            if not frame.more:
                received.append(frame.bytes)
            while frame.more:
                frame = self._dealer.recv(zmq.NOBLOCK, copy=False)
        return received

    def close(self) -> None:
        self._dealer.disable_monitor()
        self._ended.close()
        self._dealer.close()

    def _has_ended(self) -> bool:
        """Return whether the connection has ended since the last call. ZeroMQ connects again by
        itself, so only its monitor tells."""
        ended = False
        while readable(self._ended):
            self._ended.recv_multipart(zmq.NOBLOCK)
            ended = True
        return ended


def _open_router(context: Context) -> Socket:
    router = open_socket(context, zmq.ROUTER, queue=_QUEUE, max_bytes=MAX_REQUEST_BYTES)
    router.setsockopt(zmq.ROUTER_MANDATORY, 1)
    router.setsockopt(zmq.TCP_MAXRT, _SLOW_READER_MS)
    router.setsockopt(zmq.HANDSHAKE_IVL, _HANDSHAKE_MS)
    keep_apart(router, context, servers=False)
    return router


def _open_dealer(context: Context) -> Socket:
    dealer = open_socket(context, zmq.DEALER, queue=_QUEUE, max_bytes=MAX_FRAME_BYTES)
    dealer.setsockopt(zmq.HANDSHAKE_IVL, _HANDSHAKE_MS)
    return dealer


def _check_path(path: Path) -> None:
    """Refuse a path that is in use: ZeroMQ would remove whatever is there."""
    try:
        mode = path.lstat().st_mode
    except FileNotFoundError:
        return
    except OSError as error:
        raise ConfigError(f"can't listen on {path}: {error.strerror}") from error
    if not stat.S_ISSOCK(mode):
        raise ConfigError(f"can't listen on {path}: there is a file that is not a socket")
    with network.socket(network.AF_UNIX, network.SOCK_STREAM) as probe:
        probe.settimeout(1)
        try:
            probe.connect(str(path))
        except ConnectionRefusedError:
            return
        except OSError as error:
            raise ConfigError(f"can't listen on {path}: {error.strerror}") from error
    raise InUseError(f"address {path} is in use by another process")
