"""A client for threads that reaches its agent over HTTP, for programs that can't open the agent's
socket. `http_base.py` lists the differences to `Client`."""

import http.client
import os
import socket
import ssl
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import TypeVar
from weakref import WeakSet

from coordd import limits
from coordd.client import request_types, settings
from coordd.client._sync.renewer import Renewer
from coordd.client._sync.shell import begin
from coordd.client.any_client import AnyClient
from coordd.client.arguments import as_function
from coordd.client.blocking import log_final_error
from coordd.client.connections import forks
from coordd.client.connections.http_base import ANSWER_S, PATH, Attempts, HttpAgent, Tls
from coordd.client.connections.long_poll import LongPoll
from coordd.client.protocol.blocking_query import WAIT_S, BlockingQuery, QueryLog
from coordd.client.recipes.renewals import watched
from coordd.client.request_types import ClientRequest
from coordd.client.settings import seconds
from coordd.client.token_rotation import TokenFile
from coordd.errors import ConflictError, CoorddError, RequestError
from coordd.limits.reader import read_stream
from coordd.messages.client import Error, ReadResult, ReplyBody, View
from coordd.messages.lock import ListSessionLocks
from coordd.messages.query import Query
from coordd.messages.reasons import error_of

__all__ = ["PATH", "WAIT_S", "HttpClient", "HttpSubscribed", "Tls"]

T = TypeVar("T")

AT_ONCE = 8


class _HttpsConnection(http.client.HTTPSConnection):
    def __init__(self, netloc: str, timeout: float, context: ssl.SSLContext, name: str) -> None:
        super().__init__(netloc, timeout=timeout, context=context)
        self._tls, self._name = context, name

    def connect(self) -> None:
        http.client.HTTPConnection.connect(self)
        self.sock = self._tls.wrap_socket(
            self.sock, server_hostname=self._name or self.host, do_handshake_on_connect=False
        )
        self.sock.do_handshake()  # after the assignment, so that another thread can interrupt it


class _KeptConnection:
    """The persistent connection of one subscription's thread, which any thread may interrupt."""

    def __init__(self) -> None:
        self.connection: http.client.HTTPConnection | None = None
        self.socket: socket.socket | None = None
        """`connection` lets go of its socket while it reads a last response."""
        self.is_released = False
        self.owner: threading.Thread | None = None
        self._pid = os.getpid()

    def release(self) -> None:
        self.is_released = True
        if self.connection is None or os.getpid() != self._pid:  # after a fork, the parent still uses it
            return
        if threading.current_thread() is self.owner:
            self.connection.close()
        elif (sock := self.connection.sock or self.socket) is not None:
            with suppress(OSError):
                socket.socket.shutdown(sock, socket.SHUT_RDWR)  # that of TLS would change state that is in use


HttpSubscribed = LongPoll
"""A subscription, as returned by `HttpClient.subscribe`."""


class HttpClient(AnyClient):
    """A client that asks an agent over HTTP or HTTPS.

    `address` is `http://HOST:PORT`, `https://HOST:PORT` or `HOST:PORT`. It may have a path, if a
    proxy serves the agent below that. `auth` is `user:password` for the proxy. `token_file` is a file
    with the token, instead of `token`. The client follows changes of the file.

    If the process forks while this client holds or awaits a lock, the child's requests raise
    TransportError, as with `Client`.

    Raises: ConfigError.
    """

    def __init__(
        self,
        address: str,
        *,
        token: str = "",
        token_file: TokenFile | None = None,
        timeout: float = 10.0,
        tls: Tls | None = None,
        auth: str = "",
        datacenter: str = "",
    ) -> None:
        self.timeout = seconds(timeout, "timeout")
        self._http = HttpAgent(address, token, tls, auth, datacenter, token_file)
        self.agent = self.address = self._http.address
        self._datacenter = datacenter
        self._is_inherited = False
        self._connected: frozenset[str] = frozenset()
        self._reset_threads()
        forks.register(self)

    def _reset_threads(self) -> None:
        self._subscribed: WeakSet[HttpSubscribed] = WeakSet()
        """Subscriptions whose thread is still running."""
        self._query_log = QueryLog()
        self._of_thread = threading.local()
        """On the thread of a subscription, `kept` is its connection while it polls."""
        self._pool = ThreadPoolExecutor(AT_ONCE, "coordd-http")
        self.renewer = Renewer(lambda ask: begin(self.ask, ask))  # renewals don't wait for the pool

    def after_fork(self) -> None:
        """Refuse all requests in this child process if the parent holds or awaits a lock."""
        self._is_inherited |= not self.renewer.is_idle
        self._reset_threads()

    def _check_process(self) -> None:
        if self._is_inherited:
            raise forks.inherited_error()

    @property
    def connected(self) -> frozenset[str]:
        """Return the agent's address if it has answered the last request, otherwise empty. Whether
        the agent reaches its servers shows in the `freshness` of a subscription."""
        return self._connected

    def close(self) -> None:
        for subscribed in tuple(self._subscribed):
            subscribed.close()
        self._pool.shutdown(wait=False, cancel_futures=True)
        self._connected = frozenset()

    def start(self, ask: ClientRequest[T]) -> "Future[T]":
        """Begin a request on a pool of threads, which runs up to 8 at the same time."""
        self._check_process()
        return self._pool.submit(self.ask, ask)

    def ask(self, ask: ClientRequest[T]) -> T:
        """Send a request and return its result. Raises: a RequestError, or TransportError if the
        agent can't be reached or does not answer as an agent would."""
        self._check_process()
        attempts = Attempts(ask, ask.total_timeout(self.timeout), self._http.rotation)
        while attempts.should_repeat(reply := self._post(attempts.ask, attempts.timeout)):
            pass
        if isinstance(reply, Error):
            raise error_of(reply)
        return watched(ask, self.renewer.refused).result(reply)

    def _post(self, ask: ClientRequest[T], timeout: float) -> ReplyBody:
        headers, frame = self._http.encode(ask, timeout)
        kept: _KeptConnection | None = getattr(self._of_thread, "kept", None)
        try:
            reply = self._http.decode(ask, *self._exchange(ask, headers, frame, timeout + ANSWER_S, kept))
        except CoorddError as error:
            if kept is None or not kept.is_released:
                self._connected = frozenset((self.address,) if isinstance(error, ConflictError) else ())
            raise
        if kept is None or not kept.is_released:
            self._connected = frozenset((self.address,))
        return reply

    def _exchange(
        self, ask: ClientRequest[T], headers: dict[str, str], frame: bytes, timeout: float, kept: _KeptConnection | None
    ) -> tuple[int, bytes]:
        """Send a request, and return the status and the body of the response."""
        connection = kept.connection if kept is not None else None
        is_reused = connection is not None and connection.sock is not None
        if connection is None or not is_reused:
            connection = self._connect(timeout, kept)
        is_complete = False
        try:
            if kept is not None and kept.is_released:
                raise ConnectionAbortedError
            connection.sock.settimeout(timeout)
            connection.request("POST", self._http.path, frame, headers)
            with connection.getresponse() as answer:
                content = read_stream(answer, limits.AGENT_RESPONSE, self.address)
            if answer.length:
                raise http.client.IncompleteRead(content, answer.length)
            is_complete = True
            return answer.status, content
        except (OSError, http.client.HTTPException) as error:
            if not is_reused or isinstance(error, TimeoutError) or (kept is not None and kept.is_released):
                raise self._http.response_error(ask, error) from error
        finally:
            if kept is None or not is_complete:
                connection.close()
        return self._exchange(ask, headers, frame, timeout, kept)  # a proxy may close a persistent connection

    def _connect(self, timeout: float, kept: _KeptConnection | None) -> http.client.HTTPConnection:
        connection = self._connection(timeout)
        if kept is not None:
            kept.connection = connection
        try:
            connection.connect()
        except OSError as error:
            connection.close()
            raise self._http.connect_error(error) from error
        if kept is not None:
            kept.socket = connection.sock
        return connection

    def _find_agent_current(self) -> bool:
        """Return whether the agent knows feature level 5. An older one refuses this query as
        unreadable. Asking for its version would need a permission."""
        try:
            self.ask(request_types.read(ListSessionLocks("")))
        except ConflictError:
            return False
        except RequestError:
            pass
        return True

    def _connection(self, timeout: float) -> http.client.HTTPConnection:
        if self._http.context is None:
            return http.client.HTTPConnection(self._http.netloc, timeout=timeout)
        return _HttpsConnection(self._http.netloc, timeout, self._http.context, self._http.tls.server_name)

    def subscribe(
        self, query: Query, callback: Callable[[View | CoorddError], None], *, token: str | None = None
    ) -> HttpSubscribed:
        """Call `callback` with the query's result, and again after each change. An error passed to
        it is final. Each subscription has a thread and a connection of its own."""
        self._check_process()
        token, callback = request_types.subscription_token(query, token), as_function("callback", callback)
        state, kept = BlockingQuery(query, settings.clock(), token=token, log=self._query_log), _KeptConnection()

        def ask_on_kept(read: ClientRequest[ReadResult]) -> ReadResult:
            self._of_thread.kept, kept.owner = kept, threading.current_thread()
            try:
                return self.ask(read)
            finally:
                self._of_thread.kept = None  # the callback's writes must not be repeated

        def deliver(view: View | CoorddError) -> None:
            if isinstance(view, CoorddError):
                log_final_error(view)
            callback(view)

        subscribed = HttpSubscribed.of(state, ask_on_kept, deliver, kept.release)
        self._subscribed.add(subscribed)
        return subscribed
