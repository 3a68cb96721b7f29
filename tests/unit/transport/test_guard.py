"""The guard's limits on connections and buffered bytes, on real CURVE sockets."""

import contextlib
import itertools
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial

import pytest
import zmq

from coordd.transport import guard, tcp
from coordd.transport.clients import MAX_REQUEST_BYTES, ClientSocket, Connection
from coordd.transport.guard import Limits, Listener, Port, Reason
from coordd.transport.join import JoinSocket
from coordd.transport.peers import PeerSockets
from coordd.transport.poller import Poller
from coordd.transport.security import Gate, generate, secure_client
from coordd.transport.sockets import Socket, open_socket, wire_size, writable
from tests.support.waiting import TIMEOUT_S, wait_for
from tests.unit.transport.support import collect, zmq_context

PAIR = generate()
ANY_PORT, MIB = "127.0.0.1:0", 1 << 20
GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"CURVE".ljust(52, b"\0")
METADATA = 95
"""ZMQ_METADATA, which adds a property to the handshake."""


class GuardedServer:
    """A gate with these limits, and a context for its clients."""

    def __init__(self, stack: ExitStack, limits: Limits) -> None:
        self.reports: list[tuple[Port, str, Reason]] = []
        self._stack = stack
        self.context, self.outside = stack.enter_context(zmq_context()), stack.enter_context(zmq_context())
        self.gate = Gate(self.context, None, limits, lambda *report: self.reports.append(report))
        stack.callback(self.gate.close)
        self.clients = self.own(ClientSocket.on_network(self.context, PAIR, ANY_PORT, self.gate))

    def own[T: (ClientSocket, PeerSockets, Connection, Socket, socket.socket)](self, opened: T) -> T:
        return self._stack.enter_context(closing(opened))

    @property
    def listener(self) -> Listener:
        assert self.clients._guarded is not None
        return self.clients._guarded

    def connect(self, address: str = "") -> Connection:
        connection = self.own(Connection.to_server(self.outside, address or self.clients.address, PAIR.public, PAIR))
        wait_for(lambda: connection.up)
        return connection

    def dealer(self) -> Socket:
        """Return a socket that is not connected yet, and that connects only once."""
        dealer = self.own(open_socket(self.outside, zmq.DEALER, queue=100))
        dealer.reconnect_ivl = -1
        dealer.handshake_ivl = dealer.connect_timeout = int(TIMEOUT_S * 1000)
        secure_client(dealer, PAIR.public, PAIR)
        return dealer

    def plain(self, address: str, source: str = "127.0.0.1") -> socket.socket:
        host, _, port = address.rpartition(":")
        return self.own(socket.create_connection((host, int(port)), 60, (source, 0)))

    def await_scan(self) -> None:
        """Wait until a scan has begun and ended after this call."""
        for _ in range(2):
            before = self.gate.guard._scanned_at
            wait_for(lambda: self.gate.guard._scanned_at > before)  # noqa: B023


@contextlib.contextmanager
def serving(**limits: int) -> Iterator[GuardedServer]:
    with ExitStack() as stack:
        yield GuardedServer(stack, Limits(**limits))


def is_served(listener: ClientSocket, connection: Connection) -> bool:
    assert connection.send(b"request")
    wait_for(lambda: any(data == b"request" for _, data in listener.receive(100, MIB)))
    return connection.up


def await_close(plain: socket.socket) -> None:
    with contextlib.suppress(ConnectionError):
        while plain.recv(4096):
            pass


@pytest.mark.parametrize("port", ["client", "join"])
def test_oversized_multipart_message_disconnects_only_its_sender(port: Port) -> None:
    with serving() as server:
        listener = server.clients
        if port == "join":
            listener = server.own(JoinSocket.open(server.context, PAIR, ANY_PORT, server.gate, 65_536))
        bystander, offender = server.connect(listener.address), server.connect(listener.address)
        offender._dealer.send_multipart([zmq.Frame(bytes(60_000))] * 10_000, copy=False)
        wait_for(lambda: not offender.up)
        assert server.reports == [(port, "127.0.0.1", "message")]
        assert is_served(listener, bystander)


def test_delivered_bytes_equal_the_kernels_count() -> None:
    """Any difference would add up, and disconnect a client after days."""
    with serving() as server:
        client = server.connect()
        (fd,) = server.listener.connections
        _, handshake = tcp.byte_counts(fd)
        assert 0 < handshake < guard.MAX_HANDSHAKE_BYTES
        client._dealer.send_multipart([b"", b"part"] * 20)
        sizes = (0, 1, 221, 222, 223, 224, 8192, MAX_REQUEST_BYTES - 100)
        assert all(client.send(bytes(size)) for size in sizes)
        collect(lambda: server.clients.receive(100, MIB), len(sizes) - 1)
        assert server.clients._incoming.delivered == {fd: tcp.byte_counts(fd)[1] - handshake}


@pytest.mark.slow
def test_backpressure_on_the_largest_requests_keeps_the_connection() -> None:
    with serving() as server:
        client, request = server.dealer(), zmq.Frame(bytes(MAX_REQUEST_BYTES - 100))
        client.tcp_maxrt = 0  # a client otherwise leaves a server that reads nothing for 3 s
        client.connect(f"tcp://{server.clients.address}")
        wait_for(lambda: writable(client))
        (fd,) = server.listener.connections
        for _ in range(60):
            client.send(request, copy=False)
        wait_for(lambda: tcp.byte_counts(fd)[1] - tcp.unread_bytes(fd) >= 32 * wire_size(len(request)))
        server.await_scan()
        collect(lambda: [len(data) for _, data in server.clients.receive(100, 64 * MIB)], 60)
        assert (server.reports, list(server.listener.connections)) == ([], [fd])


def test_total_limit_disconnects_the_largest_buffers() -> None:
    with serving(buffered_bytes=10 * MIB) as server:
        modest, greedy = server.connect(), [server.connect() for _ in range(4)]
        assert modest.send(b"queued")
        for client in greedy:
            client._dealer.send_multipart([bytes(MIB)] * 4)
        wait_for(lambda: sum(client.up for client in greedy) <= 2)
        assert server.reports == [("client", "127.0.0.1", "memory")]
        assert is_served(server.clients, modest)


def test_client_with_oversized_handshake_is_never_admitted() -> None:
    with serving() as server:
        dealer = server.dealer()
        for number in range(40):
            dealer.set(METADATA, f"X-{number}:{'v' * 100}".encode())
        dealer.connect(f"tcp://{server.clients.address}")
        wait_for(lambda: bool(server.reports))
        assert server.reports == [("client", "127.0.0.1", "handshake")]
        assert is_served(server.clients, server.connect())
        assert not writable(dealer)


def test_raft_port_limits_handshakes_but_not_servers() -> None:
    with serving(buffered_bytes=MIB) as server:
        server.gate.accept([PAIR.public])
        peers = server.own(PeerSockets(server.context, PAIR, ANY_PORT, server.gate))
        peer = server.connect(peers.address)
        assert peer.send(bytes(4 * MIB))

        def oversized_handshake_is_reported() -> bool:  # on a busy machine, its timeout may come first
            plain = server.plain(peers.address)
            plain.sendall(GREETING + b"\x06" + (4 * MIB).to_bytes(8) + bytes(8192))
            await_close(plain)
            return bool(server.reports)

        wait_for(oversized_handshake_is_reported)
        assert [len(data) for _, data in collect(lambda: peers.receive(1, MIB))] == [4 * MIB]
        assert (server.reports, peer.up) == ([("raft", "127.0.0.1", "handshake")], True)


def test_connections_are_limited_per_address_and_in_total() -> None:
    with serving(connections=8, connections_per_address=5) as server:
        address, connections = server.clients.address, server.listener.connections
        first = server.connect()
        crowd = [server.plain(address, "127.0.0.2") for _ in range(6)]
        await_close(crowd[5])
        assert server.reports == [("client", "127.0.0.2", "connections_per_address")]

        others = [server.plain(address, "127.0.0.3") for _ in range(4)]
        await_close(crowd[4])  # the third displaces it
        await_close(others[3])  # the fourth would only swap the shares
        assert (len(connections), server.reports[1:]) == (8, [("client", "127.0.0.2", "connections")])
        assert is_served(server.clients, server.connect())
        assert is_served(server.clients, first)

        for plain in (*crowd, *others):
            plain.close()
        wait_for(lambda: len(connections) == 2)
        assert server.gate.guard.disconnects == 4


def test_limits_leave_descriptors_for_files_and_other_ports() -> None:
    ports: tuple[Port, ...] = ("client", "join", "raft")
    assert [Limits().of_port(port, 1024)[:2] for port in ports] == [(768, 576), (64, 48), (64, 48)]
    assert [Limits().of_port(port, 1 << 20)[:2] for port in ports] == [(32_768, 24_576), (4096, 3072), (4096, 3072)]


def test_reused_descriptor_is_not_shut_down() -> None:
    with serving() as server:
        client = server.connect()
        (connection,) = server.listener.connections.values()
        tcp.disconnect(connection.fd, bytes(8))
        assert is_served(server.clients, client)
        tcp.disconnect(connection.fd, connection.cookie)
        wait_for(lambda: not client.up)


@pytest.mark.slow
def test_requests_of_closed_connections_are_shed_while_memory_grows(monkeypatch: pytest.MonkeyPatch) -> None:
    memory = [0]
    monkeypatch.setattr(tcp.ResidentMemory, "read", lambda _: memory[0])
    with serving() as server:
        leaving = Connection.to_server(server.outside, server.clients.address, PAIR.public, PAIR)
        with closing(leaving):
            wait_for(lambda: leaving.up)
            (fd,) = server.listener.connections
            staying, expected = server.connect(), tcp.byte_counts(fd)[1] + 20 * wire_size(4)
            server.await_scan()
            assert all(client.send(data) for client, data in [(leaving, b"gone")] * 20 + [(staying, b"here")] * 2)
            wait_for(lambda: tcp.byte_counts(fd)[1] == expected)
        wait_for(lambda: len(server.listener.connections) == 1)
        assert not server.clients._incoming.shedding
        memory[0] = 100 * MIB
        wait_for(lambda: server.clients._incoming.shedding)
        server.connect()  # the I/O thread has finished closing the other connection
        assert [data for _, data in collect(lambda: server.clients.receive(100, MIB), 2)] == [b"here"] * 2
        wait_for(lambda: not server.clients.receive(100, MIB) and not server.clients._incoming.shedding)


def test_deliveries_during_a_scan_never_count_as_buffered(monkeypatch: pytest.MonkeyPatch) -> None:
    with serving() as server:
        client = server.connect()
        (connection,) = server.listener.connections.values()
        byte_counts, requests = tcp.byte_counts, [bytes(MIB)] * 2

        def counts_before_a_delivery(fd: int) -> tuple[int, int]:
            counts = byte_counts(fd)
            if requests and threading.current_thread() is threading.main_thread():
                assert client.send(requests.pop())
                collect(lambda: server.clients.receive(100, MIB))
            return counts

        monkeypatch.setattr(tcp, "byte_counts", counts_before_a_delivery)
        assert [server.listener._buffered_bytes(connection, 0.0) for _ in range(3)] == [0, 0, 0]


@pytest.mark.processes
@pytest.mark.parametrize("size", [15_000, MIB])
def test_total_limit_on_replies_disconnects_clients_that_do_not_read(size: int) -> None:
    with serving(unsent_bytes=24 * MIB) as server:

        def request(send: Callable[[bytes], object]) -> bytes:
            send(b"request")
            return collect(lambda: server.clients.receive(1, MIB))[0][0]

        reader = server.connect()
        readers_id = request(reader.send)
        for _ in range(32):  # more than the limit, but all of it is read
            assert server.clients.send(readers_id, bytes(MIB))
            collect(lambda: reader.receive(1))
        stalled = []
        for _ in range(4):
            dealer = server.dealer()
            dealer.rcvhwm, dealer.rcvbuf = 1, 65_536
            dealer.connect(f"tcp://{server.clients.address}")
            wait_for(partial(writable, dealer))
            stalled.append(request(dealer.send))
        for connection in stalled:
            for _ in range(14 * MIB // size):
                server.clients.send(connection, bytes(size))
        wait_for(lambda: server.reports)  # replies count only once the I/O thread has begun to send them
        server.await_scan()
        assert server.reports == [("client", "127.0.0.1", "replies")]
        assert 2 <= len(server.listener.connections) < 5
        assert is_served(server.clients, reader)


def test_descriptors_of_closed_connections_are_forgotten() -> None:
    with serving() as server:
        staying = server.connect()
        assert is_served(server.clients, staying)
        descriptors = server.clients._descriptors
        (known,) = descriptors.items()
        for number in range(1000):
            server.clients._record_descriptor(b"closed %d" % number, known[1])
        assert (len(descriptors) < 100, known in descriptors.items()) == (True, True)


def test_connections_are_scanned_rarely_unless_memory_grows(monkeypatch: pytest.MonkeyPatch) -> None:
    memory, ticks = 100 * MIB, (number / 16 for number in itertools.count())
    monkeypatch.setattr(tcp.ResidentMemory, "read", lambda _: memory)
    with closing(guard.Guard(Limits(), None, lambda: None)) as idle:

        def scans() -> bool:
            return idle.run_once(Poller(), next(ticks), has_events=False, clients_wait=False)

        assert sum(scans() for _ in range(17)) == 3
        memory += 8 * MIB
        assert [scans(), scans()] == [True, False]
