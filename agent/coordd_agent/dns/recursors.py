"""Upstream name servers, which answer queries for other domains and resolve host names in service addresses.

To make spoofing hard, each query uses its own port and a random id, and a response must come from
the queried address and repeat the id and, unless it is an error, the question.

Concurrent identical queries are deduplicated. This also prevents a forwarding loop between two
servers that list each other as recursors.

An agent without recursors forwards nothing, and resolves host names with `SystemNameServers`. If
such a server sends the query back, the agent refuses it like any query for another domain.
"""

import asyncio
import ipaddress
import os
import random
import secrets
import socket
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import NamedTuple, TypeAlias

from coordd.lru import LruCache
from coordd.resolver.hosts import RESOLV_CONF, read_resolv_conf
from coordd.settings.config import split_address
from coordd_agent.dns.records import AAAA, CNAME, NOERROR, NXDOMAIN, A, Name, ResourceRecord, ip_of, numeric_address
from coordd_agent.dns.views import HostLookup
from coordd_agent.settings import DnsSettings

_MAX_REPLY = 65_535
_MAX_CACHE_BYTES = 4 * 1024 * 1024
_RECORD_BYTES = 256
"""Memory for the objects of a cached record or host, beyond its names and data."""
_MAX_HOST_RECORDS = 64
"""Later records of an answer are not read."""
_MAX_POINTERS = 127
"""A name has at most this many labels, and needs no more compression pointers."""
_RETRY_S = 5
"""Seconds before a failed host lookup is retried."""
_MAX_RUNNING_LOOKUPS, _MAX_PENDING_LOOKUPS = 64, 4_096
"""Host lookups at the system's name servers that have a socket (per pool), and that have one or wait for one."""
_TRUNCATED = 0x02
"""The TC flag, in the third byte of a message."""

ListNameServers: TypeAlias = Callable[[], Sequence[tuple[str, int]]]
_CachedHost: TypeAlias = tuple[float, float, tuple[ResourceRecord, ...] | None]
"""The times at which a host's records were fetched and expire, and the records, or None if the lookup failed."""


class Recursors:
    def __init__(self, settings: DnsSettings) -> None:
        self._settings = settings
        self._servers = [
            split_address(address if _has_port(address) else _with_port(address)) for address in settings.recursors
        ]
        self._networks = [ipaddress.ip_network(network) for network in settings.recursion_networks]
        self.serves_other_hosts = not all(network.is_loopback for network in self._networks)
        self._in_flight: dict[tuple[bytes, bool], asyncio.Task[bytes | None]] = {}
        self._hosts = LruCache[HostLookup, _CachedHost](_MAX_CACHE_BYTES, _cached_size)

    def allows(self, client: str) -> bool:
        address = numeric_address(client.partition("%")[0])
        return any(address in network for network in self._networks)

    async def forward(self, packet: bytes, question: bytes, over_tcp: bool) -> bytes | None:
        """Forward the packet, and return a recursor's response or None."""
        key = (packet[2:], over_tcp)
        task = self._in_flight.get(key)
        if task is None:
            task = self._in_flight[key] = asyncio.create_task(self._query_upstream(packet, question, over_tcp))
            task.add_done_callback(lambda _: self._in_flight.pop(key))
        reply = await asyncio.shield(task)  # other clients may wait for the same answer
        return None if reply is None else packet[:2] + reply[2:]

    # --- hosts --------------------------------------------------------------------------------------------------------

    def cached_records(self, lookup: HostLookup) -> tuple[ResourceRecord, ...] | None:
        """Return a host's unexpired records, () if it has none, or None on a cache miss."""
        now = time.monotonic()
        fetched_at, expires_at, records = self._hosts.entries.get(lookup, (0.0, 0.0, ()))
        return (
            tuple(record._replace(ttl=record.ttl - int(now - fetched_at)) for record in records or ())
            if expires_at > now
            else None
        )

    async def resolve_hosts(self, lookups: Iterable[HostLookup]) -> None:
        await asyncio.gather(*map(self._resolve_host, lookups))

    async def _resolve_host(self, lookup: HostLookup) -> None:
        question = lookup.host + lookup.qtype.to_bytes(2, "big") + b"\0\1"
        packet = b"\0\0\1\0\0\1\0\0\0\0\0\0" + question
        reply = await self.forward(packet, question, over_tcp=False)
        if reply and reply[2] & _TRUNCATED:
            reply = await self.forward(packet, question, over_tcp=True) or reply
        records = _addresses(reply, 12 + len(question)) if reply else None
        ttl_s = max(1, min((record.ttl for record in records or ()), default=_RETRY_S))
        now = time.monotonic()
        self._hosts.put(lookup, (now, now + ttl_s, records))

    # --- upstream queries ---------------------------------------------------------------------------------------------

    async def _query_upstream(self, packet: bytes, question: bytes, over_tcp: bool) -> bytes | None:
        """Try each recursor, and return the first NOERROR or NXDOMAIN response, or None. The id is not restored."""
        servers = list(self._servers)
        if self._settings.recursor_strategy == "random":
            random.shuffle(servers)
        for server in servers:
            outgoing = secrets.token_bytes(2) + packet[2:]
            try:
                async with asyncio.timeout(self._settings.recursor_timeout_ms / 1000):
                    reply = await (_over_tcp if over_tcp else _over_udp)(server, outgoing, question)
            except OSError, TimeoutError:
                continue
            if reply[3] & 15 in (NOERROR, NXDOMAIN):
                return reply
        return None


class _PendingLookup(NamedTuple):
    task: asyncio.Task[None]
    wait: asyncio.Task[object]
    """Finishes with `task`, or when the lookup is overdue."""


class SystemNameServers(Recursors):
    """Resolves host names with the system's name servers, except the agent itself.

    One SRV answer may need thousands of lookups, and no operator has chosen these servers for that
    load. The lookups therefore share a few sockets, and continue after a query has stopped waiting.
    """

    def __init__(self, settings: DnsSettings, list_servers: ListNameServers) -> None:
        super().__init__(settings)
        self._list_servers = list_servers
        self._pending: dict[HostLookup, _PendingLookup] = {}
        self._sockets = asyncio.Semaphore(_MAX_RUNNING_LOOKUPS)
        self._retry_sockets = asyncio.Semaphore(_MAX_RUNNING_LOOKUPS)

    def cached_records(self, lookup: HostLookup) -> tuple[ResourceRecord, ...] | None:
        """Like the base method, but return () for an overdue lookup, so that no query waits for it."""
        pending = self._pending.get(lookup)
        return () if pending is not None and pending.wait.done() else super().cached_records(lookup)

    async def resolve_hosts(self, lookups: Iterable[HostLookup]) -> None:
        """Wait until each lookup has finished or is overdue."""
        servers = [server for server in self._list_servers() if not _is_agent(server, self._settings)]
        self._servers = servers * 2 if len(servers) == 1 else servers  # one lost packet must not fail a lookup
        waits = []
        for lookup in lookups:
            is_new = lookup not in self._pending and self.cached_records(lookup) is None
            if is_new and len(self._pending) < _MAX_PENDING_LOOKUPS:
                self._pending[lookup] = self._start(lookup)
            if lookup in self._pending:
                waits.append(self._pending[lookup].wait)
        if waits:
            await asyncio.wait(waits)

    def _start(self, lookup: HostLookup) -> _PendingLookup:
        """Start a lookup, which is overdue after two timeouts: by default, before a stub resolver's 5 s.

        The retry of a failed lookup probably times out. It is therefore overdue sooner, and takes no
        socket from other lookups.
        """
        is_retry = self._hosts.entries.get(lookup, (0.0, 0.0, ()))[2] is None
        task = asyncio.create_task(self._resolve_pending(lookup, self._retry_sockets if is_retry else self._sockets))
        wait_s = (0.25 if is_retry else 2) * self._settings.recursor_timeout_ms / 1000
        return _PendingLookup(task, asyncio.create_task(asyncio.wait([task], timeout=wait_s)))

    async def _resolve_pending(self, lookup: HostLookup, sockets: asyncio.Semaphore) -> None:
        try:
            async with sockets:
                await self._resolve_host(lookup)
        finally:
            del self._pending[lookup]


def resolv_conf_servers() -> list[tuple[str, int]]:
    """Return the name servers that resolv.conf lists now. Tests name another file in `RESOLV_CONF`."""
    return read_resolv_conf(Path(os.environ.get("RESOLV_CONF") or RESOLV_CONF))[0]


def _is_agent(server: tuple[str, int], settings: DnsSettings) -> bool:
    address = numeric_address(server[0])
    for host, port in map(split_address, (settings.address, *settings.more_addresses)):
        if port == server[1] and (own := ip_of(host)) is not None:
            is_wildcard = own.is_unspecified and own.version >= address.version  # `::` accepts IPv4 too
            if own == address or (is_wildcard and (address.is_loopback or _is_local(server))):
                return True
    return False


def _is_local(server: tuple[str, int]) -> bool:
    """Return whether this host has the address. Connecting a UDP socket sends nothing."""
    try:
        with _socket(server, socket.SOCK_DGRAM) as sock:
            sock.connect(_socket_address(server))
            return bool(sock.getsockname()[0] == sock.getpeername()[0])
    except OSError:
        return False


def _cached_size(lookup: HostLookup, cached: _CachedHost) -> int:
    records = sum(_RECORD_BYTES + len(rr.owner) + len(rr.data) + len(rr.target) for rr in cached[2] or ())
    return 2 * _RECORD_BYTES + len(lookup.host) + records


async def _over_udp(server: tuple[str, int], packet: bytes, question: bytes) -> bytes:
    loop = asyncio.get_running_loop()
    with _socket(server, socket.SOCK_DGRAM) as sock:
        sock.connect(_socket_address(server))  # the kernel now drops datagrams from other addresses
        sock.send(packet)
        while True:
            reply = await loop.sock_recv(sock, _MAX_REPLY)
            if _is_response_to(reply, packet, question):
                return reply


async def _over_tcp(server: tuple[str, int], packet: bytes, question: bytes) -> bytes:
    loop = asyncio.get_running_loop()
    with _socket(server, socket.SOCK_STREAM) as sock:
        await _connect(sock, server)
        await loop.sock_sendall(sock, len(packet).to_bytes(2, "big") + packet)
        data = b""
        while len(data) < 2 or len(data) < 2 + int.from_bytes(data[:2], "big"):
            chunk = await loop.sock_recv(sock, _MAX_REPLY)
            if not chunk:
                raise OSError("the connection ended early")
            data += chunk
    reply = data[2 : 2 + int.from_bytes(data[:2], "big")]
    if not _is_response_to(reply, packet, question):
        raise OSError("the response does not match the query")
    return reply


async def _connect(sock: socket.socket, server: tuple[str, int]) -> None:
    """Connect a socket. uvloop's `sock_connect` waits for a thread that resolves names, even for a numeric address."""
    loop = asyncio.get_running_loop()
    try:
        sock.connect(_socket_address(server))
    except BlockingIOError:
        connected = loop.create_future()
        loop.add_writer(sock, _settle, connected)
        try:
            await connected
        finally:
            loop.remove_writer(sock)
        if error := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            raise OSError(error, "not connected") from None


def _settle(connected: asyncio.Future[None]) -> None:
    if not connected.done():
        connected.set_result(None)


def _socket(server: tuple[str, int], kind: int) -> socket.socket:
    sock = socket.socket(socket.AF_INET6 if ":" in server[0] else socket.AF_INET, kind)
    sock.setblocking(False)
    return sock


def _socket_address(server: tuple[str, int]) -> tuple[object, ...]:
    """Return the argument of `connect`, which ignores the zone in a host such as `fe80::1%eth0`."""
    return socket.getaddrinfo(*server, flags=socket.AI_NUMERICHOST)[0][4] if "%" in server[0] else server


def _is_response_to(reply: bytes, packet: bytes, question: bytes) -> bool:
    if len(reply) < 12 or reply[:2] != packet[:2] or not reply[2] & 0x80:
        return False
    if reply[4:6] == b"\0\0":  # Unbound's refusal does not repeat the question
        return reply[3] & 15 not in (NOERROR, NXDOMAIN)
    return reply[4:6] == b"\0\1" and reply[12 : 12 + len(question)] == question


def _has_port(server: str) -> bool:
    return server.startswith("[") or server.count(":") == 1


def _with_port(server: str) -> str:
    return f"[{server}]:53" if ":" in server else f"{server}:53"


# --- response parsing -------------------------------------------------------------------------------------------------


def _addresses(reply: bytes, offset: int) -> tuple[ResourceRecord, ...] | None:
    """Return the CNAME, A and AAAA records of the answer, or None if it is malformed or ends before an address."""
    records, count = [], int.from_bytes(reply[6:8], "big")
    try:
        for _ in range(min(count, _MAX_HOST_RECORDS)):
            owner, offset = _name(reply, offset)
            kind = int.from_bytes(reply[offset : offset + 2], "big")
            ttl = int.from_bytes(reply[offset + 4 : offset + 8], "big") & 0x7FFFFFFF
            start, offset = offset + 10, offset + 10 + int.from_bytes(reply[offset + 8 : offset + 10], "big")
            data = reply[start:offset]
            if kind == CNAME:
                records.append(ResourceRecord(owner, kind, ttl, b"", _name(reply, start)[0]))
            elif len(data) == {A: 4, AAAA: 16}.get(kind):
                records.append(ResourceRecord(owner, kind, ttl, data))
    except IndexError, ValueError:
        return None
    is_partial = count > _MAX_HOST_RECORDS or reply[2] & _TRUNCATED
    return None if is_partial and all(record.type == CNAME for record in records) else tuple(records)


def _name(message: bytes, offset: int) -> tuple[Name, int]:
    """Return the decompressed name at `offset`, and the offset after it. Pointers must point
    backwards, which rules out loops."""
    name, end, lowest, pointers = b"", 0, offset, 0
    while length := message[offset]:
        if length >= 0xC0:
            target = (length & 0x3F) << 8 | message[offset + 1]
            end = end or offset + 2
            pointers += 1
            if target >= lowest or pointers > _MAX_POINTERS:
                raise ValueError("pointer forwards, or too many pointers")
            offset = lowest = target
            continue
        if length > 63 or len(name) + length > 253:
            raise ValueError("not a name")
        name += message[offset : offset + 1 + length]
        offset += 1 + length
    return name + b"\0", end or offset + 1
