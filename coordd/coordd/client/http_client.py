"""A client for threads that reaches its agent over HTTP, for programs that can't open the agent's
socket. `http_base.py` lists the differences to `Client`."""

import http.client
import ssl
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from typing import TypeVar
from weakref import WeakSet

from coordd import limits
from coordd.client import forks, request_types
from coordd.client._sync.renewer import Renewer
from coordd.client._sync.shell import begin
from coordd.client.any_client import AnyClient
from coordd.client.http_base import ANSWER_S, PATH, WAIT_S, Attempts, HttpAgent, Tls
from coordd.client.long_poll import LongPoll
from coordd.client.renewals import watched
from coordd.client.request_types import ClientRequest
from coordd.client.settings import seconds
from coordd.client.token_rotation import TokenFile
from coordd.errors import ConflictError, CoorddError, RequestError
from coordd.limits.reader import read_stream
from coordd.messages.client import Error, ReadResult, ReplyBody, View
from coordd.messages.lock import ListSessionLocks
from coordd.messages.query import Query
from coordd.messages.reasons import error_of
from coordd.types import Index

__all__ = ["PATH", "HttpClient", "HttpSubscribed", "Tls"]

T = TypeVar("T")

AT_ONCE = 8


class _HttpsConnection(http.client.HTTPSConnection):
    def __init__(self, netloc: str, timeout: float, context: ssl.SSLContext, name: str) -> None:
        super().__init__(netloc, timeout=timeout, context=context)
        self._tls, self._name = context, name

    def connect(self) -> None:
        http.client.HTTPConnection.connect(self)
        self.sock = self._tls.wrap_socket(self.sock, server_hostname=self._name or self.host)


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
        """The agent's address if the last request succeeded, otherwise empty."""
        return self._connected

    def close(self) -> None:
        for subscribed in tuple(self._subscribed):
            subscribed.close()
        self._pool.shutdown(wait=False, cancel_futures=True)

    def start(self, ask: ClientRequest[T]) -> "Future[T]":
        """Begin a request on a pool of threads, which runs up to 8 at the same time."""
        self._check_process()
        return self._pool.submit(self.ask, ask)

    def ask(self, ask: ClientRequest[T]) -> T:
        """Send a request and return its result. Raises: a RequestError, or TransportError if the
        agent can't be reached or does not answer as an agent would."""
        self._check_process()
        attempts = Attempts(ask, ask.total_timeout(self.timeout), self._http.rotation)
        try:
            while attempts.should_repeat(reply := self._post(attempts.ask, attempts.timeout)):
                pass
        except CoorddError:
            self._connected = frozenset()
            raise
        self._connected = frozenset((self.address,))
        if isinstance(reply, Error):
            raise error_of(reply)
        return watched(ask, self.renewer.refused).result(reply)

    def _post(self, ask: ClientRequest[T], timeout: float) -> ReplyBody:
        headers, frame = self._http.encode(ask, timeout)
        connection = self._connection(timeout + ANSWER_S)
        try:
            connection.connect()
        except OSError as error:
            raise self._http.connect_error(error) from error
        try:
            connection.request("POST", self._http.path, frame, headers)
            with connection.getresponse() as answer:
                content = read_stream(answer, limits.AGENT_RESPONSE, self.address)
            if answer.length:
                raise http.client.IncompleteRead(content, answer.length)
        except (OSError, http.client.HTTPException) as error:
            raise self._http.response_error(ask, error) from error
        finally:
            connection.close()
        return self._http.decode(ask, answer.status, content)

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
        """Call `callback` with the query's result, and again after each change. Each subscription
        has a thread of its own."""
        self._check_process()

        def read(index: Index) -> ReadResult:
            wanted = request_types.read(query, index=index, wait=WAIT_S if index else 0.0)
            return self.ask(replace(wanted, token=token))

        subscribed = HttpSubscribed(read, callback)
        self._subscribed.add(subscribed)
        return subscribed
