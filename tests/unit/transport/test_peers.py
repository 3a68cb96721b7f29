"""Tests `PeerSockets`: they drop instead of queueing, receive in bounded batches, and follow the configuration."""

import socket as network
from collections.abc import Iterator

import pytest
import zmq

from coordd.errors import InUseError
from coordd.messages.codec import MAX_FRAME_BYTES
from coordd.transport import peers as peers_module
from coordd.transport.peers import Lane, PeerSockets
from coordd.transport.security import Gate, KeyPair, generate, secure_client
from coordd.transport.sockets import close_context, endpoint, open_context, open_socket, writable
from coordd.types import ServerId
from tests.support.waiting import wait_for
from tests.unit.transport.support import collect, own_address, stays_false

ONE, TWO = ServerId("one#1"), ServerId("two#1")


class PeerEndpoint:
    """One server's transport, in its own ZeroMQ context."""

    def __init__(self, bind_address: str = "", pair: KeyPair | None = None) -> None:
        self.pair = pair or generate()
        self.context = open_context()
        self.gate = Gate(self.context)
        self.peers = PeerSockets(self.context, self.pair, bind_address or own_address(), self.gate)
        self.messages: list[tuple[str, bytes]] = []

    def knows(self, server: ServerId, other: PeerEndpoint) -> None:
        self.gate.accept([other.pair.public])
        self.peers.set_peers({server: (other.peers.address, other.pair.public)})

    def received(self, count: int) -> bool:
        self.messages += self.peers.receive(100, 1_000_000)
        return len(self.messages) >= count

    def close(self) -> None:
        self.peers.close()
        self.gate.close()
        close_context(self.context)


@pytest.fixture
def servers() -> Iterator[list[PeerEndpoint]]:
    opened = [PeerEndpoint(), PeerEndpoint()]
    opened[1].gate.accept([opened[0].pair.public])  # or it could refuse the first handshake
    opened[0].knows(TWO, opened[1])
    opened[1].knows(ONE, opened[0])
    wait_for(lambda: TWO in opened[0].peers.connected_peers() and ONE in opened[1].peers.connected_peers())
    yield opened
    for server in opened:
        server.close()


def test_messages_go_both_ways_in_order(servers: list[PeerEndpoint]) -> None:
    first, second = servers
    for number in range(20):
        assert first.peers.send(TWO, b"%d" % number)
    assert second.peers.send(ONE, b"answer")
    wait_for(lambda: second.received(20))
    wait_for(lambda: first.received(1))
    assert second.messages == [(first.pair.public, b"%d" % number) for number in range(20)]
    assert first.messages == [(second.pair.public, b"answer")]


def test_peer_that_was_heard_is_known_by_address(servers: list[PeerEndpoint]) -> None:
    first, second = servers
    assert second.peers.host_of(first.pair.public) == ""
    first.peers.send(TWO, b"x")
    wait_for(lambda: second.received(1))
    assert second.peers.host_of(first.pair.public) == "127.0.0.1"
    second.peers.set_peers({})
    assert second.peers.host_of(first.pair.public) == ""


def test_another_key_at_a_peers_address_is_reported(servers: list[PeerEndpoint]) -> None:
    first, second = servers
    assert first.peers.refused_peers() == frozenset()
    third = ServerId("three#1")
    first.peers.set_peers({third: (second.peers.address, generate().public)})
    wait_for(lambda: third in first.peers.refused_peers())
    assert first.peers.connected_peers() == frozenset()


def test_bulk_traffic_uses_its_own_connection(servers: list[PeerEndpoint]) -> None:
    first, second = servers
    wait_for(lambda: first.peers.send(TWO, b"x" * 300_000, Lane.BULK))
    # The receiver does not read, so the bulk connection fills up. Other messages still pass.
    wait_for(lambda: not all(first.peers.send(TWO, b"x" * 300_000, Lane.BULK) for _ in range(100)))
    assert first.peers.send(TWO, b"heartbeat")

    def heard() -> bool:
        second.received(1)
        return (first.pair.public, b"heartbeat") in second.messages

    wait_for(heard)


def test_receive_is_bounded_in_messages_and_bytes(servers: list[PeerEndpoint]) -> None:
    first, second = servers
    for _ in range(10):
        assert first.peers.send(TWO, b"x" * 1000)
    assert len(collect(lambda: second.peers.receive(100, 1))) == 1
    rest: list[tuple[str, bytes]] = []

    def taken() -> bool:
        part = second.peers.receive(4, 1_000_000)
        assert len(part) <= 4
        rest.extend(part)
        return len(rest) == 9

    wait_for(taken)


def test_nothing_is_queued_for_an_absent_peer() -> None:
    absent = PeerEndpoint()
    address, pair = absent.peers.address, absent.pair
    absent.close()
    first = PeerEndpoint()
    first.gate.accept([pair.public])
    first.peers.set_peers({TWO: (address, pair.public)})
    assert not any(first.peers.send(TWO, b"stale") for _ in range(100))
    assert not first.peers.send(ServerId("unknown#1"), b"stale")
    second = PeerEndpoint(address, pair)
    second.knows(ONE, first)
    wait_for(lambda: first.peers.send(TWO, b"fresh"))
    wait_for(lambda: second.received(1))
    assert second.messages == [(first.pair.public, b"fresh")]
    first.close()
    second.close()


def test_queued_messages_are_dropped_with_their_connection(servers: list[PeerEndpoint]) -> None:
    first, second = servers
    address, pair = second.peers.address, second.pair
    # The receiver does not read, so the network's buffers fill, and then the queue.
    wait_for(lambda: not all(first.peers.send(TWO, b"s" * 500_000) for _ in range(100)))
    second.close()
    wait_for(lambda: TWO not in first.peers.connected_peers())
    assert not first.peers.send(TWO, b"stale")
    again = PeerEndpoint(address, pair)
    again.knows(ONE, first)
    wait_for(lambda: first.peers.send(TWO, b"fresh"))
    wait_for(lambda: again.received(1))
    assert again.messages == [(first.pair.public, b"fresh")]
    servers[1] = again


@pytest.mark.processes
def test_unchanged_peers_keep_their_connection(servers: list[PeerEndpoint]) -> None:
    first, second = servers
    third = PeerEndpoint()
    peer = (second.peers.address, second.pair.public)
    for number in range(50):
        # With a new connection each time, none would be up at once.
        first.peers.set_peers({TWO: peer, ServerId(f"three#{number}"): (third.peers.address, third.pair.public)})
        assert first.peers.send(TWO, b"%d" % number)
    wait_for(lambda: second.received(50))
    first.peers.set_peers({TWO: (second.peers.address, third.pair.public)})
    assert stays_false(lambda: first.peers.send(TWO, b"to another key"))
    first.peers.set_peers({})
    assert first.peers.connected_peers() == frozenset()
    third.close()


def test_multipart_messages_are_dropped(servers: list[PeerEndpoint]) -> None:
    first, second = servers
    socket = open_socket(first.context, zmq.DEALER, queue=10)
    secure_client(socket, second.pair.public, first.pair)
    socket.connect(endpoint(socket, second.peers.address))
    wait_for(lambda: writable(socket))
    socket.send_multipart([b"part"] * 1000)
    socket.send(b"whole")
    wait_for(lambda: second.received(1))
    assert second.messages == [(first.pair.public, b"whole")]
    assert second.peers.dropped == 1
    socket.close()


def test_unauthenticated_frame_has_no_sender() -> None:
    assert peers_module._authenticated_key(zmq.Frame(b"from nowhere")) is None


def test_address_in_use_is_named(servers: list[PeerEndpoint]) -> None:
    address = servers[0].peers.address
    with pytest.raises(InUseError, match=address):
        PeerSockets(servers[1].context, servers[1].pair, address, servers[1].gate)


def test_address_of_another_host_is_a_temporary_error(servers: list[PeerEndpoint]) -> None:
    with pytest.raises(InUseError, match=r"192\.0\.2\.1:4000"):
        PeerSockets(servers[0].context, servers[0].pair, "192.0.2.1:4000", servers[0].gate)


@pytest.mark.parametrize("address", ["localhost:80", "127.0.0.1", ":80", "127.0.0.1:x", "127.0.0.1:70000", "tcp://a:1"])
def test_only_numeric_addresses_reach_a_socket(servers: list[PeerEndpoint], address: str) -> None:
    first = servers[0]
    refused = first.peers.set_peers({TWO: (address, servers[1].pair.public)})
    assert address in refused[TWO]
    assert not first.peers.send(TWO, b"")


def test_address_that_zeromq_refuses_does_not_affect_other_peers(servers: list[PeerEndpoint]) -> None:
    """The bad address may be in the committed configuration, where the server meets it at every start."""
    first, second = servers
    first.peers.set_peers({})
    good = second.peers.address, second.pair.public
    refused = first.peers.set_peers({ONE: ("[fe80::1%eth 0]:8310", second.pair.public), TWO: good})
    assert refused.keys() == {ONE}
    wait_for(lambda: first.peers.send(TWO, b"heard"))


def test_ipv6_loopback() -> None:
    try:
        with network.socket(network.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return  # this host has no IPv6
    first, second = PeerEndpoint("[::1]:0"), PeerEndpoint("[::1]:0")
    first.knows(TWO, second)
    second.knows(ONE, first)
    wait_for(lambda: first.peers.send(TWO, b"six"))
    wait_for(lambda: second.received(1))
    first.close()
    second.close()


def test_largest_frame_is_delivered(servers: list[PeerEndpoint]) -> None:
    first, second = servers
    assert first.peers.send(TWO, bytes(MAX_FRAME_BYTES))
    wait_for(lambda: second.received(1))
