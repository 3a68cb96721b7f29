"""The DNS server on real sockets, queried by dnspython and `dig`."""

import asyncio
import contextlib
import select
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from unittest.mock import Mock

import dns.asyncquery
import dns.message
import dns.rcode
import pytest

from coordd.errors import InUseError
from coordd.messages.command import ServiceDefinition
from coordd.messages.query import ListNodes, ListServices, NodeCatalog, Query, ServiceHealth
from coordd_agent.catalog.locality import UNKNOWN
from coordd_agent.dns.datagrams import BATCH_SIZE, MAX_BYTES, Datagrams
from coordd_agent.dns.server import bind_pair
from coordd_agent.settings import DnsSettings, ServiceTtl
from tests.support.dns_catalog import HandmadeCatalog, large, node
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, eventually
from tests.unit.agent.dns.sockets import HOST, question, serving, udp


async def test_udp_and_tcp() -> None:
    async with serving(large(30), DnsSettings()) as (_, port):
        for _ in range(20):
            assert len((await udp(port, question())).answer[0]) == 3
        for _ in range(3):
            reply = await dns.asyncquery.tcp(question(), HOST, port=port, timeout=60)
            assert len(reply.answer[0]) == 30


async def test_query_waits_for_a_missing_view() -> None:
    catalog = large(2)
    catalog.unknown.add(ServiceHealth("big"))
    async with serving(catalog, DnsSettings()) as (_, port):
        assert len((await udp(port, question())).answer[0]) == 2
        assert catalog.waited_for == [ServiceHealth("big")]


async def test_flood_of_unknown_names_is_answered_from_name_lists() -> None:
    catalog = large(2)
    names = ["x1.service", "x2.service", "x3.node", "x4.node", "big.service"]
    lists: list[Query] = [ListServices(), ListNodes()]
    catalog.unknown |= {ServiceHealth("x1"), ServiceHealth("x2"), ServiceHealth("big"), *lists}
    catalog.unknown |= {NodeCatalog("x3"), NodeCatalog("x4")}
    catalog.flooded = True
    async with serving(catalog, DnsSettings()) as (server, port):
        rcodes = [(await udp(port, question(f"{name}.coord"))).rcode() for name in names]
    assert rcodes == [dns.rcode.NXDOMAIN] * 4 + [dns.rcode.NOERROR]
    assert not catalog.unknown & set(lists)
    assert {ServiceHealth("x2"), NodeCatalog("x4")} <= catalog.unknown  # never fetched
    assert server._resolver._conversions._entries.keys() <= {ServiceHealth("big"), *lists}


class UnreachableCatalog(HandmadeCatalog):
    """Delivers no view until `reached` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.reached = asyncio.Event()

    async def wait_for(self, queries: object) -> None:
        await self.reached.wait()


async def test_servfail_without_any_view() -> None:
    catalog = UnreachableCatalog()
    catalog.unknown.add(ServiceHealth("big"))
    async with serving(catalog, DnsSettings(max_wait_ms=50)) as (_, port):
        reply = await udp(port, question())
        assert (reply.rcode(), reply.authority) == (dns.rcode.SERVFAIL, [])
        catalog.unknown.clear()
        assert (await udp(port, question())).rcode() == dns.rcode.NXDOMAIN


async def test_cached_packets_expire_when_views_are_too_old() -> None:
    catalog = large(1)
    async with serving(catalog, DnsSettings(max_wait_ms=20)) as (_, port):
        for old in (False, True, False):
            catalog.old = old
            for _ in range(2):
                over_udp = await udp(port, question())
                over_tcp = await dns.asyncquery.tcp(question(), HOST, port=port, timeout=60)
                expected = dns.rcode.SERVFAIL if old else dns.rcode.NOERROR
                assert over_udp.rcode() == over_tcp.rcode() == expected


async def test_reconfiguration_applies_at_once() -> None:
    async with serving(large(3), DnsSettings()) as (server, port):
        for ttl_s, limit in ((0, 3), (7, 2)):
            server._resolver.reconfigure(
                DnsSettings(service_ttl=(ServiceTtl(name="*", ttl_s=ttl_s),), a_record_limit=limit), UNKNOWN
            )
            for _ in range(3):
                (records,) = (await udp(port, question())).answer
                assert (records.ttl, len(records)) == (ttl_s, limit)


async def test_waiting_queries_are_bounded() -> None:
    catalog = UnreachableCatalog()
    names = [f"s{number}" for number in range(10)]
    catalog.unknown |= {ServiceHealth(name) for name in names}
    async with serving(catalog, DnsSettings(max_wait_ms=600_000, max_waiting=4)) as (server, port):
        tasks = [asyncio.ensure_future(udp(port, question(f"{name}.service.coord"))) for name in names]
        await eventually(lambda: server._resolver.counters.dropped == 6)
        catalog.reached.set()
        await eventually(lambda: sum(task.done() for task in tasks) == 4)
        assert [task.result().rcode() for task in tasks if task.done()] == [dns.rcode.SERVFAIL] * 4
        for task in tasks:
            task.cancel()


async def test_queued_queries_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordd_agent.dns.server.MAX_FETCHING", 1)
    catalog = UnreachableCatalog()
    catalog.unknown.add(ServiceHealth("big"))
    async with serving(catalog, DnsSettings(max_wait_ms=600_000)) as (server, port):
        tasks = [asyncio.ensure_future(udp(port, question())) for _ in range(3)]
        queue = server._fetching.queue
        await eventually(lambda: len(queue) == 2)
        queue[0] = queue[0]._replace(expires_at=float("-inf"))
        catalog.reached.set()
        await eventually(lambda: sum(task.done() for task in tasks) == 2)
        assert server._resolver.counters.dropped == 1
        for task in tasks:
            task.cancel()


async def test_stalled_recursor_leaves_room_for_catalog_names(
    monkeypatch: pytest.MonkeyPatch, recursor_gate: asyncio.Event
) -> None:
    monkeypatch.setattr("coordd_agent.dns.server.MAX_FORWARDING", 1)
    catalog = large(2)
    catalog.unknown.add(ServiceHealth("big"))
    async with serving(catalog, DnsSettings(recursors=(f"{HOST}:{own_ports(1)[0]}",), max_waiting=4)) as (server, port):
        tasks = [asyncio.ensure_future(udp(port, question("example.org"))) for _ in range(5)]
        await eventually(lambda: server._resolver.counters.dropped == 1)
        assert len((await udp(port, question())).answer[0]) == 2
        assert server._resolver.counters.dropped == 2
        recursor_gate.set()
        for task in tasks:
            task.cancel()


@pytest.fixture
def recursor_gate(monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """Make recursors silent until the event is set, and then fail. Nothing is sent to them."""
    gate = asyncio.Event()

    async def forward(*_: object, **__: object) -> None:
        await gate.wait()

    monkeypatch.setattr("coordd_agent.dns.recursors.Recursors.forward", forward)
    return gate


@pytest.mark.parametrize("is_cached", [True, False])
@pytest.mark.parametrize("name", ["alias.service.coord", "1.2.0.192.in-addr.arpa"])
async def test_catalog_names_that_wait_for_a_recursor_do_not_delay_others(
    monkeypatch: pytest.MonkeyPatch, recursor_gate: asyncio.Event, name: str, is_cached: bool
) -> None:
    monkeypatch.setattr("coordd_agent.dns.server.MAX_FETCHING", 1)
    monkeypatch.setattr("coordd_agent.dns.server.MAX_FORWARDING", 1)
    catalog = large(2)
    catalog.add(node("n1", "10.3.0.1"), ServiceDefinition("alias", "alias", address="example.org"))
    catalog.unknown.add(ServiceHealth("big"))
    if not is_cached:
        catalog.unknown |= {ServiceHealth("alias"), ServiceHealth("", address="192.0.2.1")}
    async with serving(catalog, DnsSettings(recursors=(f"{HOST}:{own_ports(1)[0]}",))) as (server, port):
        tasks = [asyncio.ensure_future(udp(port, question(name))) for _ in range(3)]
        try:
            await eventually(lambda: len(server._forwarding) == 3)
            assert len((await udp(port, question())).answer[0]) == 2
        finally:
            recursor_gate.set()
        await asyncio.gather(*tasks)


@pytest.mark.parametrize("forwarded", [1, 2])
async def test_forwarded_query_does_not_delay_its_tcp_connection(
    monkeypatch: pytest.MonkeyPatch, recursor_gate: asyncio.Event, forwarded: int
) -> None:
    """Beyond the limit, the connection waits. All responses arrive, even if the client has shut down its side."""
    monkeypatch.setattr("coordd_agent.dns.server.MAX_TCP_FORWARDING", 1)
    async with serving(large(2), DnsSettings(recursors=(f"{HOST}:{own_ports(1)[0]}",))) as (server, port):
        reader, writer = await asyncio.open_connection(HOST, port)

        async def next_rcode() -> int:
            async with asyncio.timeout(TIMEOUT_S):
                return (await reader.readexactly(int.from_bytes(await reader.readexactly(2), "big")))[3] & 15

        for query in [question("example.org")] * forwarded + [question()]:
            writer.write(query.to_wire(prepend_length=True))
        writer.write_eof()
        await eventually(lambda: server._resolver.counters.passed_on == forwarded)
        rcodes = [await next_rcode()] if forwarded == 1 else []
        assert server._resolver.counters.built == len(rcodes)
        recursor_gate.set()
        rcodes += [await next_rcode() for _ in range(forwarded + 1 - len(rcodes))]
        assert sorted(rcodes) == [dns.rcode.NOERROR] + [dns.rcode.SERVFAIL] * forwarded
        writer.close()
        await writer.wait_closed()


async def test_tcp_pipelining() -> None:
    async with serving(large(5), DnsSettings()) as (_, port):
        reader, writer = await asyncio.open_connection(HOST, port)
        queries = [question(), question("none.service.coord"), question(qtype="SRV")]
        for query in queries:
            wire = query.to_wire()
            writer.write(len(wire).to_bytes(2, "big") + wire)
        for query in queries:
            size = int.from_bytes(await reader.readexactly(2), "big")
            assert dns.message.from_wire(await reader.readexactly(size)).id == query.id
        writer.close()
        await writer.wait_closed()


async def test_idle_and_malformed_connections_are_closed() -> None:
    async with serving(large(5), DnsSettings(tcp_idle_ms=100)) as (_, port):
        for first_bytes in (b"", b"\0\xffhalf a message", b"\0\x04junk"):
            reader, writer = await asyncio.open_connection(HOST, port)
            writer.write(first_bytes)
            async with asyncio.timeout(60):
                assert await reader.read() == b""
            writer.close()
            await writer.wait_closed()


async def test_connections_are_bounded() -> None:
    async with serving(large(5), DnsSettings(tcp_connections=2)) as (server, port):
        opened = [await asyncio.open_connection(HOST, port) for _ in range(2)]
        async with asyncio.timeout(60):
            await eventually(lambda: server.tcp_connections >= 2)
            reader, writer = await asyncio.open_connection(HOST, port)
            assert await reader.read() == b""
        for _, client in [*opened, (reader, writer)]:
            client.close()
            with contextlib.suppress(ConnectionError):
                await client.wait_closed()


async def test_connection_after_shutdown_is_closed() -> None:
    async with serving(large(5), DnsSettings()) as (server, _):
        pass
    writer = Mock()
    server._connected(Mock(), writer)  # the task group has exited, and would reject a new task
    writer.close.assert_called_once()


async def test_address_is_known_after_shutdown() -> None:
    """A stopping agent still answers `info`, which waiting locks send."""
    async with serving(large(5), DnsSettings()) as (server, port):
        pass
    assert server.address == f"{HOST}:{port}"


async def test_udp_flood_does_not_starve_tcp() -> None:
    async with serving(large(5), DnsSettings()) as (_, port):
        wire = question().to_wire()
        loop = asyncio.get_running_loop()
        transport, _ = await loop.create_datagram_endpoint(asyncio.DatagramProtocol, remote_addr=(HOST, port))
        for _ in range(500):
            transport.sendto(wire)
        assert (await dns.asyncquery.tcp(question(), HOST, port=port, timeout=60)).answer
        transport.close()


def test_port_in_use_is_reported() -> None:
    udp_socket, tcp_socket = bind_pair(HOST, *own_ports(1), "test")
    with udp_socket, tcp_socket:
        port = udp_socket.getsockname()[1]
        with pytest.raises(InUseError, match=f"dns.address {HOST}:{port} can't be used: address already in use"):
            bind_pair(HOST, port, f"{HOST}:{port}")


@pytest.mark.needs("dig")
async def test_dig() -> None:
    async with serving(large(2), DnsSettings()) as (_, port):

        async def dig(*words: str) -> str:
            command = ["dig", f"@{HOST}", "-p", str(port), *words]
            process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
            return (await process.communicate())[0].decode()

        assert sorted((await dig("big.service.coord", "+short")).split()) == ["10.0.0.1", "10.0.0.2"]
        shown = await dig("SRV", "_big._tcp.service.coord", "+tcp")
        assert "1 1 80 0a000001.addr.dc1.coord." in shown
        assert "status: NXDOMAIN" in await dig("NO.service.coord")
        assert "SERVER: 127.0.0.1" in shown


@pytest.mark.slow
@pytest.mark.needs("mounts", "ip")
def test_response_comes_from_the_queried_address() -> None:
    command = ["unshare", "--net", sys.executable, "-m", "tests.unit.agent.dns.any_address"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=280, check=False)
    assert done.returncode == 0, done.stderr


# --- batches of datagrams ---


class UdpEndpoint:
    """A server socket, with a new client socket for each packet."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._udp = stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
        self._udp.bind((HOST, 0))
        self.datagrams = Datagrams(self._udp)

    def ask(self, packet: bytes) -> socket.socket:
        client = self._stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
        client.settimeout(10)
        client.connect(self._udp.getsockname())
        client.send(packet)
        return client

    def receive(self) -> list[bytes]:
        assert select.select([self._udp], [], [], 10)[0]
        return self.datagrams.receive()


@pytest.fixture
def endpoint() -> Iterator[UdpEndpoint]:
    with ExitStack() as stack:
        yield UdpEndpoint(stack)


def is_silent(client: socket.socket) -> bool:
    return not select.select([client], [], [], 0)[0]


def test_each_reply_goes_to_its_sender_and_empty_replies_are_dropped(endpoint: UdpEndpoint) -> None:
    clients = [endpoint.ask(b"%02dquestion %d" % (number, number)) for number in range(6)]
    assert endpoint.receive() == [b"question %d" % number for number in range(6)]
    assert endpoint.datagrams.from_loopback(6) == [True] * 6
    assert endpoint.datagrams.answer([b"", b"a", b"bb" * 5_000, b"", b"", b"c"]) == 0
    assert [clients[number].recv(65_535) for number in (1, 2, 5)] == [b"01a", b"02" + b"bb" * 5_000, b"05c"]
    assert all(is_silent(clients[number]) for number in (0, 3, 4))
    assert endpoint.datagrams.receive() == []


def test_sender_can_be_answered_after_later_batches(endpoint: UdpEndpoint) -> None:
    first = endpoint.ask(b"01first")
    endpoint.receive()
    sender = endpoint.datagrams.sender(0)
    second = endpoint.ask(b"02second")
    endpoint.receive()
    assert endpoint.datagrams.host(sender) == HOST
    assert endpoint.datagrams.send(b"01later", sender) == 0
    assert endpoint.datagrams.answer([b"now"]) == 0
    assert (first.recv(100), second.recv(100)) == (b"01later", b"02now")


def test_batch_is_bounded(endpoint: UdpEndpoint) -> None:
    client = endpoint.ask(b"00")
    for _ in range(BATCH_SIZE + 5):
        client.send(b"00x")
    assert [len(endpoint.receive()), len(endpoint.receive())] == [BATCH_SIZE, 6]


@pytest.mark.parametrize("size", [0, 1, 2, 12, 512, MAX_BYTES, MAX_BYTES + 1])
def test_datagrams_of_any_size(endpoint: UdpEndpoint, size: int) -> None:
    packet = bytes(number % 251 for number in range(size))
    endpoint.ask(packet)
    (question,) = endpoint.receive()
    assert question == packet[2:MAX_BYTES]
    assert endpoint.datagrams.packet(0) == packet[:MAX_BYTES]


def test_failed_send_is_counted(endpoint: UdpEndpoint) -> None:
    client = endpoint.ask(b"00x")
    endpoint.receive()
    assert endpoint.datagrams.answer([bytes(70_000)]) == 1, "no datagram is that long"
    assert is_silent(client)
