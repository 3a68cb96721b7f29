"""A client that reaches its agent over HTTP, for hosts without access to the agent's socket or a
server's key.

Each request is a POST to `/v1/coordd/request` whose body is the frame that would otherwise go over
the socket, so every request is supported. It differs from `Client` in two ways:

- Writes are not deduplicated. A write whose reply is lost fails with OutcomeUnknownError.
- A subscription is a thread that runs blocking queries.
"""

import base64
import http.client
import ssl
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TypeVar
from urllib.parse import quote, unquote, urlsplit
from weakref import WeakSet

from coordd.client import forks, request_types
from coordd.client._sync.renewer import Renewer
from coordd.client._sync.shell import begin
from coordd.client.any_client import AnyClient
from coordd.client.calls import require_forwardable
from coordd.client.long_poll import LongPoll
from coordd.client.renewals import watched
from coordd.client.request_types import ClientRequest
from coordd.client.settings import seconds
from coordd.errors import (
    AgentUnreachableError,
    ConfigError,
    ConflictError,
    CoorddError,
    NoLeaderError,
    OutcomeUnknownError,
    RequestError,
    request_error,
)
from coordd.messages.client import PROTOCOL_VERSION, Error, ReadResult, ReplyBody, Request, View, Write
from coordd.messages.codec import decode_reply, encode_request, wrap_for_forwarding
from coordd.messages.datacenter import DatacentersRequest, Elsewhere
from coordd.messages.lock import ListSessionLocks
from coordd.messages.query import Query
from coordd.types import Index

T = TypeVar("T")

PATH = "/v1/coordd/request"
WAIT_S = 30.0
"""Duration of one blocking read of a subscription."""
ANSWER_S = 1.0
"""Grace period after the timeout, in which the agent can still report why the request failed."""
AT_ONCE = 8


@dataclass(frozen=True)
class Tls:
    """Settings for HTTPS."""

    ca_file: Path | None = None
    ca_dir: Path | None = None
    """A directory of trusted certificates. Without `ca_file` and `ca_dir`, the system's CAs are
    trusted."""
    cert_file: Path | None = None
    key_file: Path | None = None
    server_name: str = ""
    """The name in the agent's certificate, if it is not the host in the address."""
    verify: bool = True

    def context(self) -> ssl.SSLContext:
        """Load the certificates. Raises: ConfigError if a file can't be used."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        if not self.verify:
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        elif self.ca_file or self.ca_dir:
            _load(self.ca_file, context.load_verify_locations)
            for file in _files(self.ca_dir):
                _load(file, context.load_verify_locations)
        else:
            context.load_default_certs()
        if self.key_file and not self.cert_file:
            raise ConfigError(f"{self.key_file} is a client key, but no client certificate was given")
        _load(self.key_file, Path.read_bytes)  # `load_cert_chain` would name the certificate in its error
        # Without a password, OpenSSL would ask for one on the terminal if the key is encrypted.
        _load(self.cert_file, lambda file: context.load_cert_chain(file, self.key_file, password=""))
        return context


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
    proxy serves the agent below that. `auth` is `user:password` for the proxy.

    If the process forks while this client holds or awaits a lock, the child's requests raise
    TransportError, as with `Client`.

    Raises: ConfigError.
    """

    def __init__(
        self,
        address: str,
        *,
        token: str = "",
        timeout: float = 10.0,
        tls: Tls | None = None,
        auth: str = "",
        datacenter: str = "",
    ) -> None:
        self.timeout = seconds(timeout)
        self.address, self._netloc, self._path, own_auth = _parts(address)
        self.agent = self.address
        self._token = token
        self._datacenter = datacenter
        self._headers = {"Content-Type": "application/octet-stream"}
        if auth or own_auth:
            self._headers["Authorization"] = f"Basic {base64.b64encode((auth or own_auth).encode()).decode()}"
        self._tls = tls or Tls()
        self._context = self._tls.context() if self.address.startswith("https:") else None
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
        timeout = (self.timeout if ask.timeout is None else ask.timeout) + ask.wait
        try:
            reply = self._post(ask, timeout)
        except CoorddError:
            self._connected = frozenset()
            raise
        self._connected = frozenset((self.address,))
        if isinstance(reply, Error):
            raise request_error(reply.code, reply.text, reply.hint)
        return watched(ask, self.renewer.refused).result(reply)

    def _post(self, ask: ClientRequest[T], timeout: float) -> ReplyBody:
        token = self._token if ask.token is None else ask.token
        body = ask.body
        if self._datacenter and not isinstance(body, Elsewhere | DatacentersRequest):
            require_forwardable(body, ask.server, self._datacenter)
            body = wrap_for_forwarding(self._datacenter, body)
        frame = encode_request(Request(PROTOCOL_VERSION, 1, "", int(timeout * 1000), body))
        headers = self._headers | ({"X-Consul-Token": token} if token else {})
        connection = self._connection(timeout + ANSWER_S)
        try:
            connection.connect()
        except OSError as error:
            raise AgentUnreachableError(
                f"no agent can be reached at {self.address}: {error.strerror or error}"
            ) from error
        try:
            connection.request("POST", self._path, frame, headers)
            answer = connection.getresponse()
            content = answer.read()
        except (OSError, http.client.HTTPException) as error:
            # In TLS 1.3 the handshake succeeds even if the server refuses the client's certificate.
            hint = "; it may require a client certificate" if self._context and not self._tls.cert_file else ""
            if isinstance(ask.body, Write):
                raise OutcomeUnknownError(f"the agent's answer was lost: {error}{hint}") from error
            raise NoLeaderError(f"the agent did not answer: {error}{hint}") from error
        finally:
            connection.close()
        if answer.status != 200:
            text = content[:200].decode(errors="replace")
            if answer.status == 400 and text.startswith("unreadable request"):
                raise request_types.outdated(self.agent)
            raise AgentUnreachableError(f"{self.address} answered {answer.status} {text}: is it an agent of coordd?")
        return decode_reply(content).body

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
        if self._context is None:
            return http.client.HTTPConnection(self._netloc, timeout=timeout)
        return _HttpsConnection(self._netloc, timeout, self._context, self._tls.server_name)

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


def _parts(address: str) -> tuple[str, str, str, str]:
    """Split an address into the address to show, `host:port`, the path of requests, and
    `user:password`. Raises: ConfigError."""
    split = urlsplit(address if "://" in address else f"http://{address}")
    auth, _, netloc = split.netloc.rpartition("@")
    shown = f"{split.scheme}://{netloc}{split.path.rstrip('/')}"
    try:
        usable = split.scheme in ("http", "https") and split.hostname and split.port != 0 and split.path.isprintable()
    except ValueError:  # the port is not a number
        usable = False
    if not usable or split.query or split.fragment:
        raise ConfigError(f"invalid HTTP address {shown!r}: expected a URL such as http://127.0.0.1:8500")
    return shown, netloc, quote(unquote(split.path.rstrip("/"))) + PATH, unquote(auth)


def _files(directory: Path | None) -> list[Path]:
    """Return the files in a directory. Raises: ConfigError."""
    files: list[Path] = []
    _load(directory, lambda path: files.extend(sorted(path.iterdir())))
    return files


def _load(path: Path | None, load: Callable[[Path], object]) -> None:
    """Call `load` with the path, unless that is None. Raises: ConfigError, which names the path."""
    try:
        if path is not None:
            load(path)
    except (OSError, ValueError) as error:  # SSLError is an OSError
        reason = getattr(error, "reason", None) or getattr(error, "strerror", None) or str(error)
        raise ConfigError(f"{path} can't be used for HTTPS: {reason}") from error
