"""The transport for httpx and httpx2. `recipes/balancing.py` has its rules, and `coordd.client.httpx` publishes it."""

from collections.abc import AsyncIterator, Sequence
from copy import copy
from functools import partial
from types import TracebackType
from typing import Any, Self

from coordd.client._async.api import AsyncRequests, as_client, timeout_of
from coordd.client._async.caches import AsyncServiceCache
from coordd.client._async.service_caches import MAX_CACHES, AsyncServiceCaches
from coordd.client.arguments import as_str, as_tuple, wrong_type
from coordd.client.connections import forks
from coordd.client.connections.httpx_libraries import httpx, httpx2, library_of
from coordd.client.connections.httpx_urls import instance_url_type
from coordd.client.recipes.balancing import MAX_ATTEMPTS, Balancer, Endpoint, Names, Selector, may_retry, normalize
from coordd.client.settings import clock
from coordd.errors import CoorddError, NoPathError, TimedOutError
from coordd.lru import LruCache
from coordd.messages.query import HealthEntry


def _errors(*names: str) -> tuple[type[Exception], ...]:
    return tuple(getattr(library, name) for library in (httpx, httpx2) for name in names)


_NOT_CONNECTED = _errors("ConnectError", "ConnectTimeout", "ProxyError")
_UNANSWERED = _errors("ReadError", "ReadTimeout", "WriteError", "WriteTimeout", "RemoteProtocolError")
_INSTANCE_FAILURES = _NOT_CONNECTED + _UNANSWERED
_PERMANENT_ERROR_GRACE_S = 30.0
"""For how long a cache is used after a permanent error. A token's rotation can cause a brief denial."""


class _Httpx2Stream(httpx2.AsyncByteStream): ...


class _Httpx2Transport(httpx2.AsyncBaseTransport): ...


class _AsyncTrackedBody(_Httpx2Stream, httpx.AsyncByteStream):
    """A streaming body that records whether an attempt has begun to read it."""

    def __init__(self, stream: httpx.AsyncByteStream) -> None:
        self._stream = stream
        self.is_consumed = False

    def __aiter__(self) -> AsyncIterator[bytes]:
        self.is_consumed = True
        return self._stream.__aiter__()


class AsyncTransport(_Httpx2Transport, httpx.AsyncBaseTransport):
    """A transport for httpx and httpx2 that sends each request for a service to a random healthy instance.

    It handles `SERVICE.service.coord`, `TAG.SERVICE.service.coord` and
    `SERVICE.service.PORT_NAME.port.coord`, in each of `domains`, and the bare names in `services`,
    as in `http://stock/items`. Any other name in those domains is an error, and never reaches DNS.
    Requests for other hosts go to `transport` unchanged. `transport` also makes the connections to
    the instances, so it takes the settings for TLS, HTTP/2 and the pool.

    A port in the URL replaces the instance's port. The Host header, the name that TLS verifies,
    `response.url`, redirects and cookies all keep the URL's name.

    A request tries up to three instances. It moves on after a failed connect, and a GET or HEAD also
    after a failure or timeout before the response's headers. It never moves on once its streaming
    body has been read from. An instance that has failed is avoided for 10 s.

    Each service has a `ServiceCache`. The caches of `services` start in the background with the
    transport, and the others with their first request. A request waits for the cache's first result
    up to its connect timeout. Later requests also work during an outage. A request raises
    `httpx.ConnectTimeout` if that wait expires, and `httpx.ConnectError` if the service has no
    healthy instance or can't be looked up. The `__cause__` is then coordd's error, if there is one.
    A client of httpx2 gets the errors of httpx2, and needs a `transport` of httpx2.

    Closing the httpx client closes the caches and `transport`, but not `client`.
    """

    def __init__(
        self,
        client: AsyncRequests,
        *,
        transport: httpx.AsyncBaseTransport | httpx2.AsyncBaseTransport | None = None,
        services: Sequence[str] = (),
        domains: Sequence[str] = ("coord",),
    ) -> None:
        self._client = as_client(client)
        self._names = Names(as_tuple("domains", domains, as_str), as_tuple("services", services, as_str))
        if not isinstance(transport, httpx.AsyncBaseTransport | httpx2.AsyncBaseTransport | None):
            raise wrong_type("transport", "an AsyncBaseTransport of httpx or httpx2", transport)
        self._transport = transport
        self._default_transports: dict[object, Any] = {}
        """By library. Only a request shows which library the application uses."""
        self._caches = AsyncServiceCaches(self._client, self._names.services)
        self._balancer = Balancer()
        self._selected = LruCache[tuple[Selector, int | None], tuple[Sequence[HealthEntry], Sequence[Endpoint]]](
            MAX_CACHES
        )
        """Recent selections, each with the instances that it was made from."""

    async def __aenter__(self) -> Self:
        await self._caches.start()
        if self._transport is not None:
            await self._transport.__aenter__()
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None = None,
        exc_value: BaseException | None = None,
        traceback: TracebackType | None = None,
    ) -> None:
        try:
            await self._caches.close()
        finally:
            for transport in self._wrapped_transports():
                await transport.__aexit__(exc_type, exc_value, traceback)

    async def aclose(self) -> None:
        try:
            await self._caches.close()
        finally:
            for transport in self._wrapped_transports():
                await transport.aclose()

    def _wrapped_transports(self) -> list[Any]:
        return list(self._default_transports.values()) if self._transport is None else [self._transport]

    def _transport_for(self, library: Any) -> Any:
        if self._transport is None:
            if library not in self._default_transports:
                self._default_transports.setdefault(library, library.AsyncHTTPTransport())  # threads may race
            return self._default_transports[library]
        if not isinstance(self._transport, library.AsyncBaseTransport):
            raise wrong_type("transport", f"from {library.__name__}, like the client", self._transport)
        return self._transport

    async def handle_async_request(self, request: httpx.Request | httpx2.Request) -> Any:
        library = library_of(request)
        transport = self._transport_for(library)
        seconds = request.extensions.get("timeout", {}).get("connect")
        try:
            selector = self._names.parse(_host_of(request))
            cache = selector and await self._lookup(selector, timeout_of(self._client) if seconds is None else seconds)
        except CoorddError as error:
            kind = library.ConnectTimeout if isinstance(error, TimedOutError) else library.ConnectError
            raise kind(f"can't look up {_host_of(request):.253}: {error}", request=request) from error
        if selector is None or cache is None:
            return await transport.handle_async_request(request)
        return await self._send(transport, request, selector, cache)

    async def _lookup(self, selector: Selector, seconds: float) -> AsyncServiceCache:
        cache = await self._caches.get(selector.service, selector.tag, seconds)
        error = cache.error
        if error is not None and not (error.retryable or isinstance(error, NoPathError)):
            is_empty = not self._endpoints(cache, selector, None)
            if is_empty or cache.freshness.age() > _PERMANENT_ERROR_GRACE_S:
                raise copy(error)  # raising the cache's own error would extend its traceback with each request
        return cache

    async def _send(self, transport: Any, request: Any, selector: Selector, cache: AsyncServiceCache) -> object:
        library = library_of(request)
        body = None if isinstance(request.stream, library.ByteStream) else _AsyncTrackedBody(request.stream)
        tried: list[Endpoint] = []

        def choose() -> Endpoint | None:
            return self._balancer.choose(self._endpoints(cache, selector, request.url.port), tried, clock())

        if (endpoint := choose()) is None:
            error = cache.error
            caveat = f" in the last known state: {error}" if error else ""
            raise library.ConnectError(f"no healthy instance of {selector}{caveat}", request=request) from error
        while True:
            tried.append(endpoint)
            try:
                return await transport.handle_async_request(_addressed(request, endpoint, body))
            except _INSTANCE_FAILURES as failure:
                self._balancer.record_failure(endpoint, clock())
                is_safe = may_retry(
                    request.method,
                    has_connected=not isinstance(failure, _NOT_CONNECTED),
                    is_body_consumed=body is not None and body.is_consumed,
                )
                if not is_safe or len(tried) == MAX_ATTEMPTS or (endpoint := choose()) is None:
                    caveat = f"; the list of instances may be outdated: {cache.error}" if cache.error else ""
                    cause = str(failure) or type(failure).__name__
                    failure.args = (f"{cause} (tried {selector} at {', '.join(map(str, tried))}{caveat})",)
                    raise

    def _endpoints(self, cache: AsyncServiceCache, selector: Selector, port: int | None) -> Sequence[Endpoint]:
        instances = cache.instances
        with forks.mutex():
            selected = self._selected.get((selector, port))
            if selected is None or selected[0] is not instances:
                selected = instances, self._names.endpoints(instances, selector.port_name, port)
                self._selected.put((selector, port), selected)
        return selected[1]


def _host_of(request: httpx.Request | httpx2.Request) -> str:
    return request.url.raw_host.decode("ascii")


def _addressed(request: Any, endpoint: Endpoint, body: _AsyncTrackedBody | None) -> object:
    """Return a copy of the request for one instance. httpx reads cookies and redirects against the original."""
    server_name = request.extensions.get("sni_hostname") or normalize(_host_of(request))
    library, addressed = library_of(request), copy(request)
    try:
        addressed.url = instance_url_type(library)(request.url, endpoint.host, endpoint.port, server_name)
    except library.InvalidURL as error:
        raise library.ConnectError(f"the instance has an invalid address: {error}", request=request) from error
    addressed.stream = request.stream if body is None else body
    addressed.extensions = {**request.extensions, "sni_hostname": server_name}
    if request.url.scheme == "https":
        addressed.extensions["trace"] = partial(_name_tunnel, server_name, request.extensions.get("trace"))
    return addressed


async def _name_tunnel(server_name: str, own_trace: Any, event: str, arguments: dict[str, Any]) -> None:
    """Make TLS verify the name behind an HTTP proxy too. httpcore ignores `sni_hostname` there, and would
    accept any certificate for the instance's address."""
    if event == "proxy.start_tls.started":
        arguments["server_hostname"] = server_name
    if own_trace is not None:
        await own_trace(event, arguments)
