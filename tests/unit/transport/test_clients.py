"""Tests `ClientSocket` and `Connection`: losses are reported, a connection never reconnects, and local sockets are private."""

import re
import socket
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest
import zmq

from coordd.errors import ConfigError, InUseError, TransportError
from coordd.messages.codec import MAX_FRAME_BYTES
from coordd.transport.clients import ClientSocket, Connection, Poller
from coordd.transport.security import Gate, generate, secure_client
from coordd.transport.sockets import Context, open_socket, writable
from tests.support.descriptors import no_descriptors
from tests.support.waiting import wait_for
from tests.unit.transport.support import collect, gated_context, own_address, stays_false, zmq_context

PAIR = generate()


@pytest.fixture
def inside() -> Iterator[tuple[Context, Gate]]:
    with gated_context() as pair:
        yield pair


@pytest.fixture
def outside() -> Iterator[Context]:
    with zmq_context() as context:
        yield context


@pytest.fixture
def clients(inside: tuple[Context, Gate]) -> Iterator[ClientSocket]:
    with closing(ClientSocket.on_network(inside[0], PAIR, "127.0.0.1:0", inside[1])) as clients:
        yield clients


def connect(context: Context, clients: ClientSocket) -> Connection:
    connection = Connection.to_server(context, clients.address, PAIR.public, generate())
    wait_for(lambda: connection.up)
    return connection


def bind_again(context: Context, gate: Gate, address: str) -> ClientSocket:
    """Bind an address again, which ZeroMQ releases on its own thread shortly after the close."""
    bound: list[ClientSocket] = []

    def try_again() -> bool:
        with suppress(InUseError):
            bound.append(ClientSocket.on_network(context, PAIR, address, gate))
        return bool(bound)

    wait_for(try_again)
    return bound[0]


def take(clients: ClientSocket, count: int = 1) -> list[tuple[bytes, bytes]]:
    return collect(lambda: clients.receive(100, 10_000_000), count)


@pytest.mark.parametrize("size", [6, MAX_FRAME_BYTES])
def test_request_gets_its_reply(clients: ClientSocket, outside: Context, size: int) -> None:
    connection = connect(outside, clients)
    assert connection.send(b"question")
    [(client_id, question)] = take(clients)
    assert question == b"question"
    assert clients.send(client_id, bytes(size))
    assert collect(lambda: connection.receive(10)) == [bytes(size)]
    connection.close()


@pytest.mark.slow
def test_connect_without_descriptors_fails_cleanly(clients: ClientSocket, outside: Context) -> None:
    with no_descriptors(), pytest.raises(TransportError, match="Too many open files"):
        Connection.to_server(outside, clients.address, PAIR.public, generate())
    connect(outside, clients).close()


def test_reply_to_a_client_that_left_is_reported_as_dropped(clients: ClientSocket, outside: Context) -> None:
    connection = connect(outside, clients)
    connection.send(b"question")
    [(client_id, _)] = take(clients)
    assert not clients.send(b"unknown", b"answer")
    connection.close()
    wait_for(lambda: not clients.send(client_id, b"answer"))


def test_is_connected_follows_the_client(clients: ClientSocket, outside: Context) -> None:
    connection = connect(outside, clients)
    connection.send(b"question")
    [(client_id, _)] = take(clients)
    assert clients.is_connected(client_id)
    assert clients.send(client_id, b"answer")
    assert collect(lambda: connection.receive(10), 1) == [b"answer"]
    assert not clients.is_connected(b"unknown")
    connection.close()
    wait_for(lambda: not clients.is_connected(client_id))


def test_send_to_a_client_that_does_not_read_fails(clients: ClientSocket, outside: Context) -> None:
    connection = connect(outside, clients)
    connection.send(b"question")
    [(client_id, _)] = take(clients)
    sent = 0
    while clients.send(client_id, b"x" * 100_000):
        sent += 1
        assert sent < 100_000, "no bound"
    connection.close()


@pytest.mark.processes
def test_unread_large_answers_are_bounded_in_bytes(clients: ClientSocket, outside: Context) -> None:
    """Small replies still fit, and large ones fit again once the earlier ones are read."""
    reader = open_socket(outside, zmq.DEALER, queue=1)  # or ZeroMQ would read ahead
    secure_client(reader, PAIR.public, generate())
    reader.connect(f"tcp://{clients.address}")
    wait_for(lambda: writable(reader))
    reader.send(b"question")
    [(client_id, _)] = take(clients)
    taken = 0

    def full() -> bool:
        nonlocal taken
        tried = [clients.send(client_id, bytes(100_000)) for _ in range(10)]
        taken += sum(tried)
        assert taken < 500, "of 100 KB opened; the kernel's buffers hold some"
        return not any(tried)

    wait_for(full)
    assert clients.decongested() == []
    assert clients.send(client_id, b"small")
    for _ in range(taken):
        assert reader.poll(60_000)
        assert len(reader.recv()) == 100_000
    assert collect(clients.decongested) == [client_id]
    assert clients.decongested() == []
    assert clients.send(client_id, bytes(100_000))
    reader.close()


@pytest.mark.processes
def test_client_that_pauses_for_seconds_loses_no_reply(clients: ClientSocket, outside: Context) -> None:
    """The kernel must not close its connection as dead."""
    reader = open_socket(outside, zmq.DEALER, queue=1)
    reader.setsockopt(zmq.RCVBUF, 4096)
    secure_client(reader, PAIR.public, generate())
    reader.connect(f"tcp://{clients.address}")
    wait_for(lambda: writable(reader))
    reader.send(b"question")
    [(client_id, _)] = take(clients)
    assert all(clients.send(client_id, bytes(100_000)) for _ in range(50))
    time.sleep(5)
    for _ in range(50):
        assert reader.poll(60_000)
        assert len(reader.recv()) == 100_000
    reader.close()


@pytest.mark.processes
def test_pending_handshake_is_not_restarted(
    clients: ClientSocket, inside: tuple[Context, Gate], outside: Context, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If a thousand agents connect at once, restarted handshakes would never finish."""
    authenticate, requests = inside[1]._authenticate, []

    def authenticate_slowly(request: list[bytes]) -> str | None:
        requests.append(request)
        time.sleep(3)
        return authenticate(request)

    monkeypatch.setattr(inside[1], "_authenticate", authenticate_slowly)
    connect(outside, clients).close()
    assert len(requests) == 1


def test_message_with_very_many_parts_is_read_in_batches(clients: ClientSocket, outside: Context) -> None:
    sender = open_socket(outside, zmq.DEALER, queue=10)
    secure_client(sender, PAIR.public, generate())
    sender.connect(f"tcp://{clients.address}")
    wait_for(lambda: writable(sender))
    sender.send_multipart([b"part"] * 1000)
    sender.send(b"whole")
    assert clients.poll_target.poll(60_000)
    for _ in range(50):
        assert clients.receive(1, 1000) == []
        assert clients.poll_target.getsockopt(zmq.RCVMORE), "all parts were read in one go"
    assert [message for _, message in take(clients)] == [b"whole"]
    assert clients.dropped == 1
    sender.close()


def test_nothing_is_sent_before_the_connection_is_up(outside: Context) -> None:
    connection = Connection.to_server(outside, "127.0.0.1:1", PAIR.public, generate())
    assert not connection.up
    assert not connection.send(b"too early")
    connection.close()


def test_invalid_target_is_a_config_error(outside: Context, tmp_path: Path) -> None:
    for address in ("a-name:80", "127.0.0.1"):
        with pytest.raises(ConfigError, match=re.escape(address)):
            Connection.to_server(outside, address, PAIR.public, generate())
    with pytest.raises(ConfigError, match="CURVE"):
        Connection.to_server(outside, "127.0.0.1:80", "short", generate())
    with pytest.raises(ConfigError, match="can't connect"):
        Connection.to_path(outside, tmp_path / ("x" * 120))


def test_wrong_key_is_distinguished_from_an_absent_server(clients: ClientSocket, outside: Context) -> None:
    right = connect(outside, clients)
    wrong = Connection.to_server(outside, clients.address, generate().public, generate())
    absent = Connection.to_server(outside, "127.0.0.1:1", PAIR.public, generate())
    wait_for(lambda: not wrong.up and wrong.rejected)
    assert not right.rejected
    assert not absent.up
    assert not absent.rejected
    for opened in (right, wrong, absent):
        opened.close()


@pytest.mark.processes
def test_lost_connection_stays_lost(inside: tuple[Context, Gate], outside: Context) -> None:
    context, gate = inside
    address = own_address()
    clients = ClientSocket.on_network(context, PAIR, address, gate)
    connection = connect(outside, clients)
    clients.close()
    wait_for(lambda: not connection.up)
    again = bind_again(context, gate, address)
    # ZeroMQ reconnects automatically. A new connection must work, but not this one.
    fresh = connect(outside, again)
    assert stays_false(lambda: connection.up or connection.send(b"stale") or bool(again.receive(1, 1)), 0.8)
    assert connection.lost
    for opened in (connection, fresh, again):
        opened.close()


@pytest.mark.processes
def test_loss_between_two_checks_is_detected(inside: tuple[Context, Gate], outside: Context) -> None:
    context, gate = inside
    address = own_address()
    clients = ClientSocket.on_network(context, PAIR, address, gate)
    connection = connect(outside, clients)
    clients.close()
    again = bind_again(context, gate, address)
    # ZeroMQ reconnects before the next check, as the second connection shows.
    fresh = connect(outside, again)
    stays_false(lambda: False, 0.8)
    wait_for(lambda: not connection.up)  # detected at the first check, unless ZeroMQ was delayed
    for opened in (connection, fresh, again):
        opened.close()


def test_descriptor_signals_connect_message_and_loss(clients: ClientSocket, outside: Context) -> None:
    connection = Connection.to_server(outside, clients.address, PAIR.public, generate())
    poller = Poller()
    poller.register(connection)
    received: list[bytes] = []

    def turn() -> None:
        received.extend(connection.receive(10))
        if not connection.up and not connection.lost:
            assert poller.poll(60) == {connection}

    while not received and not connection.up:
        turn()
    connection.send(b"question")
    [(client_id, _)] = take(clients)
    connection.receive(10)
    clients.send(client_id, b"answer")
    while not received:
        received.extend(connection.receive(10))
        if not received:
            assert poller.poll(60) == {connection}
    clients.close()
    while connection.up:
        assert poller.poll(60) == {connection}
    connection.close()


def test_unix_socket_is_private_to_its_owner(tmp_path: Path, outside: Context) -> None:
    path = tmp_path / "agent.sock"
    with zmq_context() as context:
        clients = ClientSocket.on_path(context, path)
        assert path.stat().st_mode & 0o777 == 0o600
        connection = Connection.to_path(outside, path)
        wait_for(lambda: connection.up)
        assert connection.send(b"local")
        assert [data for _, data in take(clients)] == [b"local"]
        with pytest.raises(InUseError, match=r"agent\.sock"):
            ClientSocket.on_path(outside, path)
        assert connection.up
        connection.close()
        clients.close()


def test_stale_socket_is_replaced_but_a_file_is_not(tmp_path: Path, outside: Context) -> None:

    path = tmp_path / "agent.sock"
    with socket.socket(socket.AF_UNIX) as left_over:
        left_over.bind(str(path))
    ClientSocket.on_path(outside, path).close()
    path.unlink(missing_ok=True)
    path.write_text("precious")
    with pytest.raises(ConfigError, match="not a socket"):
        ClientSocket.on_path(outside, path)
    assert path.read_text() == "precious"
    with pytest.raises(ConfigError, match="can't listen"):
        ClientSocket.on_path(outside, tmp_path / "missing" / "agent.sock")
