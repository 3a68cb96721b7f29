"""The connection pool of both HTTP clients. `http_exchange.py` sends a request on a connection.

The contract:

1. A connection serves one request at a time, of the client and the process that opened it.
2. A process has at most `MAX_IDLE` idle connections, however many clients it creates. Requests in
   progress are bounded by the caller's threads, or by the asyncio client's semaphore.
3. An idle connection never takes the place of another at the agent. Calls keep a connection only if
   the agent announces that it closes idle ones at its limits. Polls always keep theirs.
4. A connection that was closed or dropped while idle costs no call. A write, or a read after
   `PROBE_AFTER_S`, probes it: the request has `Expect: 100-continue`, and its body waits for the
   interim response. If the probe fails, the request moves to a new connection.
5. The body of a write is sent at most once. A read that fails on a reused connection is repeated once.
6. A child process only closes its copy of a descriptor, which affects neither TCP nor TLS.
7. An idle connection is a plain socket, without a thread, task or event loop. It is closed at exit.

The pool has no lock, because a fork from C could copy it while it is held. A connection belongs to
the thread that pops it from `_idle`.
"""

import _socket
import atexit
import math
import os
import select
import socket
import threading
from contextlib import suppress
from functools import partial
from typing import cast
lazy import ssl

from coordd.client import settings
from coordd.client.connections import forks, green
from coordd.client.signals import reraise_from_handler

MAX_IDLE = 32
MAX_IDLE_S = 60.0
MAX_AGE_S = 300.0
"""Lets a busy client follow changes of DNS and of a load balancer's backends."""
PROBE_AFTER_S = 1.0
PROBE_BACKOFF_S = 60.0
"""For how long new connections replace probes after one has timed out: a proxy may ignore `Expect`."""

_idle: dict[Connection, Pool] = {}
"""The idle connections of all clients, least recently used first."""


class Connection:
    """A connected socket that is safe to close after a fork."""

    def __init__(self, sock: socket.socket) -> None:
        self.socket = sock
        self.opened_at = self.used_at = settings.clock()
        self._pid, self._inode = os.getpid(), _inode(sock)
        self._thread = threading.get_native_id()
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket_class = socket.socket
        self.closed_errors: tuple[type[OSError], ...] = (ConnectionError,)
        """The errors of a send after the peer has closed the connection."""
        self._blocking_errors: tuple[type[OSError], ...] = (BlockingIOError,)
        if self._is_green:
            forks.register(self)

    def after_fork(self) -> None:
        """Close the child's copy, on which a surviving greenlet would read the parent's response."""
        self.close()

    @property
    def _is_green(self) -> bool:
        return hasattr(self.socket, "hub")

    @property
    def is_inherited(self) -> bool:
        return self._pid != os.getpid()

    @property
    def works_on_this_thread(self) -> bool:
        """Return whether this thread may use the socket. gevent binds one to the thread that created it."""
        return not self._is_green or self._thread == threading.get_native_id()

    @property
    def owns_descriptor(self) -> bool:
        """Return whether the descriptor is still this socket's. A program that daemonizes closes and reuses it."""
        return _inode(self.socket) == self._inode

    def is_expired(self, now: float) -> bool:
        if self._socket_class is not socket.socket:  # a socket from before gevent's patch blocks all greenlets
            return True
        return self.is_inherited or now - self.used_at > MAX_IDLE_S or now - self.opened_at > MAX_AGE_S

    def is_quiet(self) -> bool:
        """Return whether the peer has neither closed the connection nor sent data. This leaves the socket non-blocking."""
        try:
            self.socket.settimeout(0)
            self.socket.recv(1)
        except OSError as error:
            if error.errno is None:
                reraise_from_handler(error)
            return isinstance(error, self._blocking_errors)
        return False

    def start_tls(self, context: ssl.SSLContext, server_name: str) -> None:
        """Wrap the socket. `handshake` or `continue_handshake` must follow."""
        self.closed_errors += (ssl.SSLEOFError,)
        self._blocking_errors += (ssl.SSLWantReadError,)
        wrap = context.wrap_socket
        if self._is_green and not issubclass(type(context), ssl.SSLContext):
            # The context predates gevent's patch. A worker may lack the privileges to load its files again.
            context.sslsocket_class = ssl.SSLSocket
            wrap = partial(ssl.SSLContext.wrap_socket, context)
        with forks.fork_lock:
            self.socket = wrap(self.socket, server_hostname=server_name, do_handshake_on_connect=False)

    def continue_handshake(self) -> None:
        """Advance the handshake of a non-blocking socket. Raises: SSLWantReadError or SSLWantWriteError until it is done."""
        with forks.fork_lock:
            cast("ssl.SSLSocket", self.socket).do_handshake()

    def handshake(self, timeout: float) -> None:
        """Complete the handshake. Raises: OSError."""
        if self._is_green or green.is_patched():  # no other greenlet runs while OpenSSL does, so none can fork
            cast("ssl.SSLSocket", self.socket).do_handshake()
            return
        deadline = settings.clock() + timeout
        self.socket.settimeout(0)
        while True:
            try:
                return self.continue_handshake()
            except (ssl.SSLWantReadError, ssl.SSLWantWriteError) as error:
                event = select.POLLIN if isinstance(error, ssl.SSLWantReadError) else select.POLLOUT
            (poll := select.poll()).register(self.socket, event)
            if not poll.poll(1000 * max(0.0, deadline - settings.clock())):
                raise TimeoutError("the TLS handshake timed out")

    def interrupt(self) -> None:
        """Make the request in progress fail. Any thread may call this."""
        if not self.is_inherited:
            with suppress(OSError):
                # SSLSocket's method would change state that is in use.
                sock: object = self.socket  # a green socket may wrap a real one
                kind = _socket.socket if isinstance(sock, _socket.socket) else self._socket_class
                if hasattr(kind, "shutdown"):
                    kind.shutdown(self.socket, socket.SHUT_RDWR)
                else:  # eventlet's plain socket has the method only on the instance
                    self.socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        if not self.owns_descriptor:
            self.socket.detach()
            return
        if not self.is_inherited:
            with suppress(OSError):
                self.socket.shutdown(socket.SHUT_RDWR)  # a child's copy would keep the connection open
        self.socket.close()


class Pool:
    """One client's share of the idle connections."""

    is_exiting = False

    def __init__(self) -> None:
        self._is_closed = False
        self._no_probes_until = -math.inf

    def acquire(self, *, is_write: bool) -> tuple[Connection | None, bool]:
        """Return the most recently used idle connection, if any, and whether it needs a probe."""
        now = settings.clock()
        for connection, pool in reversed(_idle.copy().items()):
            if pool is self and connection.works_on_this_thread and _idle.pop(connection, None) is not None:
                needs_probe = is_write or now - connection.used_at >= PROBE_AFTER_S
                is_usable = connection.owns_descriptor and not connection.is_expired(now) and connection.is_quiet()
                if is_usable and not (needs_probe and now < self._no_probes_until):
                    return connection, needs_probe
                connection.close()
        return None, False

    def release(self, connection: Connection) -> None:
        """Keep a connection whose response was read completely."""
        connection.used_at = now = settings.clock()
        _idle[connection] = self
        if self._is_closed or self.is_exiting:  # checked last, since another thread may be in `close`
            _discard(connection)
        for oldest in _idle.copy():
            if len(_idle) <= MAX_IDLE and not oldest.is_expired(now):
                break
            _discard(oldest)

    def suspend_probes(self) -> None:
        self._no_probes_until = settings.clock() + PROBE_BACKOFF_S

    def close(self) -> None:
        """Close the idle connections now, and all others when they are released."""
        self._is_closed = True
        for connection, pool in _idle.copy().items():
            if pool is self:
                _discard(connection)


def _inode(sock: socket.socket) -> tuple[int, int] | None:
    try:
        status = os.fstat(sock.fileno())
    except OSError:
        return None
    return status.st_dev, status.st_ino


def _discard(connection: Connection) -> None:
    if _idle.pop(connection, None):
        connection.close()


@atexit.register
def _close_at_exit() -> None:
    Pool.is_exiting = True  # later exit handlers may still make calls
    for connection in _idle.copy():
        _discard(connection)
