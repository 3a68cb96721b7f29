"""Connections for health checks (name resolution, address fallback, TLS), and the TCP and UDP
checks.

A check must never delay another one. uvloop's `create_connection` resolves every address, even a
numeric one, on a shared pool of four threads. So this module resolves names with `Threads` and
connects the sockets itself.
"""

import asyncio
import contextlib
import errno
import functools
import ipaddress
import os
import socket
import ssl
import threading
from collections.abc import AsyncIterator, Callable, Hashable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from coordd.messages.check import CheckSpec
from coordd.settings.config import split_host_port
from coordd_agent.checks.schedule import Outcome
from coordd_agent.checks.tls import python_restricts_ciphers, tls_context
from coordd_agent.settings import CheckSettings

_MAX_LOOKUPS = 256
_MAX_THREADS = 32
_MAX_LINE_BYTES = 256 * 1024
_EMBEDDING_IPV4 = [ipaddress.IPv6Network(cidr) for cidr in ("::ffff:0:0/96", "::/96", "64:ff9b::/96")]
"""IPv6 networks whose addresses end with an IPv4 address (RFC 4291, RFC 6052)."""
_REFUSED_WITHIN_S = 1.0
"""How long to wait for a UDP response. A closed port is reported immediately."""


class Threads:
    """Runs system calls that may hang, one thread each. Examples are name resolution with an
    unresponsive name server, and statvfs on a dead network mount.

    A hanging call only delays callers of the same call. The threads are daemons, so they don't
    delay shutdown.
    """

    def __init__(self, maximum: int) -> None:
        self._maximum = maximum
        self._running: dict[Hashable, asyncio.Future[Callable[[], Any]]] = {}

    async def call[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Call a function, or wait for the same call if it is already running. Raises: OSError if
        too many calls are running; RuntimeError if no thread can be started; also what the function raises."""
        key = (function, arguments)
        running = self._running.get(key)
        if running is None:
            if len(self._running) >= self._maximum:
                raise OSError(f"{self._maximum} other DNS lookups on this host are still running")
            running = asyncio.get_running_loop().create_future()
            threading.Thread(target=self._work, args=(running, key), daemon=True).start()
            self._running[key] = running  # only now, because a thread may fail to start
        result: T = (await asyncio.shield(running))()
        return result

    def _work(
        self, running: asyncio.Future[Callable[[], Any]], key: tuple[Callable[..., Any], tuple[Any, ...]]
    ) -> None:
        function, arguments = key
        try:
            value = function(*arguments)
            outcome = lambda: value  # noqa: E731
        except Exception as error:
            outcome = _raiser(error)
        try:
            running.get_loop().call_soon_threadsafe(self._complete, key, running, outcome)
        except RuntimeError:
            return  # the event loop is closed, so the result is no longer needed

    def _complete(self, key: Hashable, running: asyncio.Future[Callable[[], Any]], outcome: Callable[[], Any]) -> None:
        del self._running[key]
        running.set_result(outcome)


def _raiser(error: Exception) -> Callable[[], Any]:
    """Return a function that raises the error. With `set_exception`, asyncio would log the error if
    the check has timed out and never retrieves it."""

    def fail() -> Any:
        raise error

    return fail


class Address(NamedTuple):
    family: int
    to: Any

    def __str__(self) -> str:
        host, port = self.to[:2]
        return f"[{host}]:{port}" if self.family == socket.AF_INET6 else f"{host}:{port}"


class Stream(NamedTuple):
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter


class Network:
    def __init__(self, allow_link_local: bool, tls: CheckSettings | None = None) -> None:
        """Create the prober. `tls` names the client certificate, and the CAs for checks that name
        none."""
        self._tls = tls or CheckSettings()
        self.allow_link_local = allow_link_local
        """Whether HTTP checks may connect to link-local addresses."""
        self.threads = Threads(_MAX_THREADS)
        """Threads for system calls that may hang, other than resolving names."""
        self._lookups = Threads(_MAX_LOOKUPS)

    async def addresses(self, host: str, port: int) -> list[Address]:
        """Return a host's addresses. Numeric ones and localhost are not looked up. Raises: OSError."""
        if host.lower() == "localhost":
            return numeric("127.0.0.1", port) + numeric("::1", port)
        try:
            return numeric(host, port)
        except OSError:
            results = await self._lookups.call(socket.getaddrinfo, host, port, 0, socket.SOCK_STREAM)
            return [Address(family, to) for family, _, _, _, to in results]

    @contextlib.asynccontextmanager
    async def connect(
        self, host: str, port: int, spec: CheckSpec, *, tls: bool, public_only: bool = False, alpn: str = ""
    ) -> AsyncIterator[Stream]:
        """Connect to the first address that accepts. `public_only` rejects link-local addresses. On
        exit the connection is aborted, because a graceful close would count against the check's
        timeout. Raises: OSError."""
        addresses = await self.addresses(host, port)
        if public_only:
            addresses = without_link_local(host, addresses)
        name = spec.tls_server_name or host
        try:
            stream = await self._open(addresses, spec, tls, name.removesuffix(".") or name, alpn)
        except ssl.SSLCertVerificationError:
            if not name.endswith("."):
                raise
            # RFC 5280 allows no trailing dot in a certificate's names, but some have one.
            stream = await self._open(addresses, spec, tls, name, alpn)
        try:
            yield stream
        finally:
            stream.writer.transport.abort()

    async def _open(
        self, addresses: Sequence[Address], spec: CheckSpec, tls: bool, server_name: str, alpn: str
    ) -> Stream:
        try:
            return await self._open_once(addresses, spec, tls, server_name, alpn, older_ciphers=False)
        except (ssl.SSLError, ConnectionResetError) as error:
            if not tls or isinstance(error, ssl.SSLCertVerificationError) or not python_restricts_ciphers():
                raise
        # If older ciphers were offered at once, a server could prefer one that then fails, as with a short DH key.
        return await self._open_once(addresses, spec, tls, server_name, alpn, older_ciphers=True)

    async def _open_once(
        self, addresses: Sequence[Address], spec: CheckSpec, tls: bool, server_name: str, alpn: str, older_ciphers: bool
    ) -> Stream:
        connected = await _connect_first(addresses, spec.timeout_ms / 1000 / len(addresses))
        secured: Mapping[str, Any] = {}
        if tls:
            secured = {
                "ssl": tls_context(spec, alpn, self._tls, older_ciphers),
                "server_hostname": server_name,
                "ssl_handshake_timeout": spec.timeout_ms / 1000,
            }
        return Stream(*await asyncio.open_connection(sock=connected, limit=_MAX_LINE_BYTES, **secured))

    def connect_to(
        self, host_port: str, spec: CheckSpec, alpn: str = ""
    ) -> contextlib.AbstractAsyncContextManager[Stream]:
        """Like `connect`, for a target of the form `host:port`."""
        return self.connect(*split_target(host_port), spec, tls=spec.tls, alpn=alpn)


def split_target(text: str) -> tuple[str, int]:
    """Split `host:port`. As in Go, `:port` means this host. Raises: ValueError."""
    if text.startswith("::"):
        raise ValueError(f"{text} needs brackets around the IPv6 address, as in [::1]:9000")
    try:
        return split_host_port(f"localhost{text}" if text.startswith(":") else text)
    except ValueError as error:
        raise ValueError(f"{text} {error}") from error


def numeric(host: str, port: int) -> list[Address]:
    """Return the address for a numeric host, in any notation that the system accepts, such as
    127.1. Raises: OSError for a name."""
    # An address with an interface, such as fe80::1%eth0, is not cached, because the interface's number can change.
    return _numeric.__wrapped__(host, port) if "%" in host else _numeric(host, port)


@functools.lru_cache(maxsize=1024)
def _numeric(host: str, port: int) -> list[Address]:
    results = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    return [Address(family, to) for family, _, _, _, to in results]


def without_link_local(host: str, addresses: Iterable[Address]) -> list[Address]:
    """Filter out link-local addresses. Raises: PermissionError if none remain."""
    if not (left := [address for address in addresses if not is_link_local(address)]):
        raise PermissionError(errno.EACCES, f"{host} is a link-local address; checks.allow_link_local is false")
    return left


def is_link_local(address: Address) -> bool:
    """Return whether an address is link-local, or an IPv6 address that the system or a gateway
    would convert to such an IPv4 address."""
    ip = ipaddress.ip_address(address.to[0].partition("%")[0])
    if isinstance(ip, ipaddress.IPv6Address):
        if any(ip in network for network in _EMBEDDING_IPV4):
            ip = ipaddress.IPv4Address(ip.packed[-4:])
        elif ip.sixtofour is not None:
            ip = ip.sixtofour
    return ip.is_link_local


async def _connect_first(addresses: Sequence[Address], each_s: float) -> socket.socket:
    """Connect to the first address that accepts, giving each `each_s` seconds. Error messages match
    Consul's."""
    errors = []
    for address in addresses:
        try:
            async with asyncio.timeout(each_s if len(addresses) > 1 else None):
                return await connected_socket(address, socket.SOCK_STREAM)
        except OSError as error:
            reason = f"connect: {(error.strerror or str(error)).lower()}"
            errors.append(
                (error, f"dial tcp {address}: {'i/o timeout' if isinstance(error, TimeoutError) else reason}")
            )
    raise OSError(errors[0][0].errno or errno.ETIMEDOUT, "; ".join(text for _, text in errors))


async def connected_socket(address: Address, kind: socket.SocketKind) -> socket.socket:
    """Return a connected non-blocking socket. Raises: OSError."""
    loop = asyncio.get_running_loop()
    connecting = socket.socket(address.family, kind)
    try:
        connecting.setblocking(False)
        code = connecting.connect_ex(address.to)
        if code == errno.EINPROGRESS:
            writable = asyncio.Event()
            loop.add_writer(connecting, writable.set)
            try:
                await writable.wait()
            finally:
                loop.remove_writer(connecting)
            code = connecting.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if code == 0 and kind == socket.SOCK_STREAM and connecting.getsockname() == connecting.getpeername():
            # TCP self-connect: if nothing listens on a local port, the kernel may pick it as this
            # socket's source port.
            code = errno.ECONNREFUSED
        if code != 0:
            raise OSError(code, os.strerror(code))
    except BaseException:
        connecting.close()
        raise
    return connecting


async def tcp(spec: CheckSpec, network: Network) -> Outcome:
    """Connect to the target, and verify its certificate if the check has `tls`."""
    async with network.connect_to(spec.tcp, spec):
        return Outcome("passing", f"TCP connect {spec.tcp}: Success")


async def udp(spec: CheckSpec, network: Network) -> Outcome:
    """Send a datagram, and fail if the port is unreachable. No response counts as passing, as in
    Consul, because most services ignore requests that they don't understand."""
    errors: list[str] = []
    addresses = await network.addresses(*split_target(spec.udp))
    for address in addresses:
        try:
            async with asyncio.timeout(min(_REFUSED_WITHIN_S, spec.timeout_ms / 2000 / len(addresses))):
                await _exchange(address, spec.body.encode())
        except TimeoutError:
            pass
        except OSError as error:
            errors.append(f"{address}: {(error.strerror or str(error)).lower()}")
            continue
        return Outcome("passing", f"UDP connect {spec.udp}: Success")
    raise ConnectionRefusedError("; ".join(errors))


async def _exchange(address: Address, datagram: bytes) -> None:
    with await connected_socket(address, socket.SOCK_DGRAM) as sock:
        sock.send(datagram)
        await asyncio.get_running_loop().sock_recv(sock, 1)
