"""The DNS server's sockets. UDP and TCP share one port.

In each UDP batch, packet cache hits are answered first. A query that needs a view or a recursor
waits in a lane, which resolves a limited number at a time and queues the rest. Queries are dropped
only while `max_waiting` of them are waiting, or once their clients have given up.

Over TCP, each message has a two-byte length prefix. Responses keep the order of their queries,
except that later ones may overtake a response that waits for a recursor (RFC 7766, 6.2.1.1).
"""

import asyncio
import resource
import socket
import time
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import repeat
from typing import NamedTuple, TypeAlias

from coordd.errors import InUseError
from coordd.resolver.host_address import IP_FREEBIND
from coordd.settings.config import split_address
from coordd_agent.dns.datagrams import Datagrams, Sender
from coordd_agent.dns.packet_cache import MISS
from coordd_agent.dns.packets import Transport
from coordd_agent.dns.resolver import PendingQuery, Resolver

MAX_FETCHING, MAX_FORWARDING = 128, 256
"""Concurrent UDP queries that wait for views, and for recursors. The former stay below the default
size of the cache, so that a burst does not evict the views that it is waiting for."""
MAX_TCP_FORWARDING = 64
"""Queries of all TCP connections that may wait for recursors while their connections continue."""
MAX_QUEUED_S = 5.0
"""A stub resolver's default timeout. A queued query is dropped after this time, or after
`max_wait_ms` if that is longer."""
SLICE_S = 0.01
"""CPU time after which the rest of a UDP batch waits for the next loop iteration. The answer for a service with
thousands of instances takes longer than that."""
_UDP_BUFFER_BYTES = 4 << 20
_TCP_BACKLOG = 64
_DESCRIPTORS_PER_CONNECTION = 16
"""TCP connections may use at most 1/N of the process's file descriptor limit."""


def bind(address: str, *, freebind: bool = False) -> tuple[socket.socket, socket.socket]:
    host, port = split_address(address)
    return bind_pair(host, port, address, freebind=freebind)


def bind_pair(
    host: str, port: int, display_address: str, *, freebind: bool = False
) -> tuple[socket.socket, socket.socket]:
    """Return a UDP and a TCP socket bound to the same port, which must be free for both.

    Port 0 picks a free TCP port. With `freebind`, the host need not have the address yet.
    Raises: InUseError, whose message quotes `display_address`.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    udp, tcp = socket.socket(family, socket.SOCK_DGRAM), socket.socket(family, socket.SOCK_STREAM)
    try:
        tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if freebind:
            tcp.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, 1)
            udp.setsockopt(socket.IPPROTO_IP, IP_FREEBIND, 1)
        tcp.bind((host, port))
        udp.bind((host, tcp.getsockname()[1]))
        tcp.listen(_TCP_BACKLOG)
    except OSError as error:
        udp.close()
        tcp.close()
        reason = error.strerror or str(error)
        raise InUseError(f"dns.address {display_address} can't be used: {reason.lower()}") from error
    udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _UDP_BUFFER_BYTES)
    udp.setblocking(False)
    tcp.setblocking(False)
    return udp, tcp


def _transport(is_loopback: bool) -> Transport:
    return Transport.LOOPBACK if is_loopback else Transport.UDP


StartTask: TypeAlias = Callable[[Coroutine[None, None, None]], asyncio.Task[None]]


class _Queued(NamedTuple):
    server: DnsServer
    packet: bytes
    sender: Sender
    transport: Transport
    expires_at: float


@dataclass(slots=True)
class _Lane:
    """The waiting queries of one kind, so that a slow recursor does not delay catalog names."""

    max_running: int
    running: int = 0
    queue: deque[_Queued] = field(default_factory=deque)

    def __len__(self) -> int:
        return self.running + len(self.queue)


class DnsLoad:
    """The waiting queries and the TCP connections of all listeners, which share their limits."""

    def __init__(self) -> None:
        self.fetching, self.forwarding = _Lane(MAX_FETCHING), _Lane(MAX_FORWARDING)
        self.turn = asyncio.Lock()
        """Held into the next loop iteration after a slow answer, so that many connections can't each add one."""
        self.connections: set[asyncio.Task[None]] = set()
        self.tcp_forwarding: set[asyncio.Task[None]] = set()


class DnsServer:
    """Serves DNS during an `async with` block, on bound sockets that it closes at the end."""

    def __init__(
        self,
        resolver: Resolver,
        sockets: tuple[socket.socket, socket.socket],
        start_task: StartTask,
        load: DnsLoad | None = None,
    ) -> None:
        """Create the server. Servers that share a `load` share its limits, and must stop together."""
        load = load or DnsLoad()
        self._resolver = resolver
        self._udp, self._tcp = sockets
        host, port = self._udp.getsockname()[:2]
        self.address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        """Stored, because a stopping agent reports it after the sockets are closed."""
        self._datagrams = Datagrams(self._udp)
        self._start_task = start_task
        self._fetching, self._forwarding = load.fetching, load.forwarding
        self._misses: deque[tuple[bytes, Sender, Transport]] = deque()
        """The queries of the last batch that are not in the packet cache, and are not answered yet."""
        self._turn, self._connections = load.turn, load.connections
        self._tcp_forwarding = load.tcp_forwarding
        self._server: asyncio.Server | None = None
        self._is_closed = False
        self._max_connections = resource.getrlimit(resource.RLIMIT_NOFILE)[0] // _DESCRIPTORS_PER_CONNECTION

    @property
    def tcp_connections(self) -> int:
        """Return the number of connections of all servers that share this one's `DnsLoad`."""
        return len(self._connections)

    async def __aenter__(self) -> DnsServer:
        asyncio.get_running_loop().add_reader(self._udp.fileno(), self._answer_batch)
        self._server = await asyncio.start_server(self._connected, sock=self._tcp, limit=1 << 16)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._is_closed = True
        asyncio.get_running_loop().remove_reader(self._udp.fileno())
        self._udp.close()
        self._misses.clear()
        self._fetching.queue.clear()
        self._forwarding.queue.clear()
        if self._server is not None:
            self._server.close()
        for task in tuple(self._connections):
            task.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    # --- UDP ----------------------------------------------------------------------------------------------------------

    def _answer_batch(self) -> None:
        if self._misses:
            return
        datagrams, resolver = self._datagrams, self._resolver
        questions = datagrams.receive()
        if not questions:
            return
        from_loopback = datagrams.from_loopback(len(questions))
        loopback_cache, udp_cache = resolver.ready(Transport.LOOPBACK), resolver.ready(Transport.UDP)
        tables = [loopback_cache if is_loopback else udp_cache for is_loopback in from_loopback]
        cached = list(map(dict.get, tables, questions, repeat(MISS)))
        # A separate pass over all answers, so that the CPU can load several from memory at the same time.
        replies = list(map(next, cached))
        resolver.counters.dropped += datagrams.answer(replies)
        misses = [] if all(replies) else [slot for slot, reply in enumerate(replies) if not reply]
        if misses:
            self._misses += [
                (datagrams.packet(slot), datagrams.sender(slot), _transport(from_loopback[slot])) for slot in misses
            ]
            self._answer_misses()
        resolver.counters.packed += len(replies) - len(misses)

    def _answer_misses(self) -> None:
        end = time.thread_time() + SLICE_S
        try:
            while self._misses:
                self._answer(*self._misses.popleft())
                if self._misses and time.thread_time() >= end:
                    break
        finally:
            if self._misses:
                asyncio.get_running_loop().call_soon(self._answer_misses)

    def _answer(self, packet: bytes, sender: Sender, transport: Transport) -> None:
        reply = self._resolver.reply(packet, transport, self._datagrams.host(sender))
        if isinstance(reply, PendingQuery):
            self._admit(reply, sender)
        elif reply is not None:
            self._send(reply, sender)

    def _admit(self, pending: PendingQuery, sender: Sender) -> None:
        lane, other = self._fetching, self._forwarding
        if pending.needs_only_recursors:
            lane, other = other, lane
        if len(lane) + len(other) >= self._resolver.settings.max_waiting and not self._displace(other, lane):
            self._resolver.counters.dropped += 1
        else:
            self._enter(lane, pending, sender)

    def _enter(self, lane: _Lane, pending: PendingQuery, sender: Sender) -> None:
        if lane.running < lane.max_running:
            lane.running += 1
            self._start_task(self._work(lane, pending, sender))
        else:
            queued_s = max(MAX_QUEUED_S, self._resolver.settings.max_wait_ms / 1000)
            expires_at = asyncio.get_running_loop().time() + queued_s
            lane.queue.append(_Queued(self, pending.packet, sender, pending.transport, expires_at))

    def _displace(self, other: _Lane, lane: _Lane) -> bool:
        """Drop the newest query of the other lane if that lane is longer, and return whether it was."""
        if not other.queue or len(other) <= len(lane):
            return False
        other.queue.pop()
        self._resolver.counters.dropped += 1
        return True

    async def _work(self, lane: _Lane, pending: PendingQuery, sender: Sender) -> None:
        """Answer a query, and then the lane's queued ones."""
        try:
            await self._complete(lane, pending, sender)
            while lane.queue:
                queued = lane.queue.popleft()
                await queued.server._answer_queued(lane, queued)
                await asyncio.sleep(0)  # many queued queries may be answered from the cache by now
        finally:
            lane.running -= 1

    async def _answer_queued(self, lane: _Lane, queued: _Queued) -> None:
        if asyncio.get_running_loop().time() > queued.expires_at:
            self._resolver.counters.dropped += 1
        elif reply := await self._reply(queued.packet, queued.transport, self._datagrams.host(queued.sender)):
            await self._complete(lane, reply, queued.sender)

    async def _complete(self, lane: _Lane, reply: bytes | PendingQuery, sender: Sender) -> None:
        """Send the response, or move a query that has its views and needs a recursor to that lane."""
        if isinstance(reply, PendingQuery):
            resolver = self._resolver
            reply = await (resolver.wait_for_views(reply) if lane is self._fetching else resolver.complete(reply))
        if not isinstance(reply, PendingQuery):
            self._send(reply, sender)
        elif not self._is_closed:
            self._enter(self._forwarding, reply, sender)

    async def _reply(self, packet: bytes, transport: Transport, client: str) -> bytes | PendingQuery | None:
        async with self._turn:
            began = time.thread_time()
            reply = self._resolver.reply(packet, transport, client)
            if time.thread_time() - began >= SLICE_S / 10:
                await asyncio.sleep(0)
        return reply

    def _send(self, reply: bytes, sender: Sender) -> None:
        self._resolver.counters.dropped += self._datagrams.send(reply, sender)

    # --- TCP ----------------------------------------------------------------------------------------------------------

    def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        limit = min(self._resolver.settings.tcp_connections, self._max_connections)
        if self._is_closed or len(self._connections) >= limit:
            self._resolver.counters.dropped += 1
            writer.close()
            return
        task = self._start_task(self._serve(reader, writer))
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            async with asyncio.TaskGroup() as forwarded:
                # The client has closed the connection, or is too slow.
                with suppress(asyncio.IncompleteReadError, OSError, TimeoutError):
                    await self._answer_stream(reader, writer, forwarded)
        finally:
            writer.close()

    async def _answer_stream(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, forwarded: asyncio.TaskGroup
    ) -> None:
        idle_s = self._resolver.settings.tcp_idle_ms / 1000
        client = str((writer.get_extra_info("peername") or ("0.0.0.0",))[0])  # noqa: S104  no address: already gone
        while True:
            async with asyncio.timeout(idle_s):
                packet = await reader.readexactly(int.from_bytes(await reader.readexactly(2), "big"))
            reply = await self._reply(packet, Transport.TCP, client)
            if isinstance(reply, PendingQuery):
                reply = await self._resolver.wait_for_views(reply)
            if reply is None:
                return
            if not isinstance(reply, PendingQuery):
                _write(writer, reply)
            elif len(self._tcp_forwarding) < MAX_TCP_FORWARDING:
                task = forwarded.create_task(self._forward_over_tcp(reply, writer))
                self._tcp_forwarding.add(task)
                task.add_done_callback(self._tcp_forwarding.discard)
            else:
                await self._forward_over_tcp(reply, writer)
            async with asyncio.timeout(idle_s):
                await writer.drain()
            await asyncio.sleep(0)  # nothing above yields while thousands of pipelined queries are buffered

    async def _forward_over_tcp(self, pending: PendingQuery, writer: asyncio.StreamWriter) -> None:
        _write(writer, await self._resolver.complete(pending))


def _write(writer: asyncio.StreamWriter, reply: bytes) -> None:
    if not writer.is_closing():  # uvloop raises RuntimeError after a reset
        writer.write(len(reply).to_bytes(2, "big") + reply)
