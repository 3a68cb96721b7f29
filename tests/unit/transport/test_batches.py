"""Batches of messages: negotiation, limits, order and losses."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import msgspec
import pytest
import zmq
from hypothesis import given
from hypothesis import strategies as st

from coordd.transport import batches
from coordd.transport.clients import ClientSocket, Connection, Poller
from coordd.transport.sockets import Context, Socket, open_socket, readable, writable
from tests.support.waiting import wait_for
from tests.unit.transport.support import collect, zmq_context

MESSAGES = [b"one", b"two", b"three"]


@pytest.fixture
def context() -> Iterator[Context]:
    with zmq_context() as context:
        yield context


@pytest.fixture
def server(context: Context, tmp_path: Path) -> Iterator[ClientSocket]:
    with closing(ClientSocket.on_path(context, tmp_path / "socket")) as server:
        yield server


@pytest.fixture
def raw_client(context: Context, server: ClientSocket) -> Iterator[Socket]:
    dealer = open_socket(context, zmq.DEALER, queue=10)
    dealer.connect(server.address)
    wait_for(lambda: writable(dealer))
    yield dealer
    dealer.close()


@pytest.fixture
def raw_server(context: Context, tmp_path: Path) -> Iterator[Socket]:
    router = open_socket(context, zmq.ROUTER, queue=10)
    router.bind(f"ipc://{tmp_path / 'socket'}")
    yield router
    router.close()


@pytest.fixture
def connection(context: Context, raw_server: Socket, tmp_path: Path) -> Iterator[Connection]:
    with closing(Connection.to_path(context, tmp_path / "socket")) as connection:
        wait_for(lambda: connection.up)
        yield connection


def frames(socket: Socket, count: int) -> list[list[bytes]]:
    return collect(lambda: [socket.recv_multipart()] if readable(socket) else [], count)


def send_batch(raw_client: Socket, server: ClientSocket) -> bytes:
    """Send a batch, and return the client's routing id."""
    raw_client.send(batches.pack(MESSAGES))
    return collect(lambda: server.receive(10, 1000), 3)[0][0]


@given(st.lists(st.sampled_from([1, 200, 240, 5000, batches.MAX_BYTES, batches.MAX_BYTES + 1]), max_size=200))
def test_split_keeps_the_order_and_yields_frames_that_unpack(sizes: list[int]) -> None:
    messages = [bytes([position % 128]) * size for position, size in enumerate(sizes)]
    packed = [batches.pack(batch) for batch in batches.split(messages)]
    unpacked = [batches.unpack(frame) if frame[:1] == batches.MARK else [frame] for frame in packed]
    assert [message for batch in unpacked for message in batch or ()] == messages
    assert all(len(frame) < 16 * 1024 for frame in packed)


def test_client_sends_and_receives_batches(connection: Connection, raw_server: Socket) -> None:
    assert connection.send_all([b"alone"]) == connection.send_all(MESSAGES) == []
    received = frames(raw_server, 2)
    assert [frame for _, frame in received] == [b"alone", batches.pack(MESSAGES)]
    for frame in (batches.MARK + b"malformed", batches.pack(MESSAGES)):
        raw_server.send_multipart([received[0][0], frame])
    assert collect(lambda: connection.receive(10), 3) == MESSAGES


def test_every_message_of_a_refused_batch_is_reported(connection: Connection, raw_server: Socket) -> None:
    connection.send_all(MESSAGES)
    raw_server.send_multipart([frames(raw_server, 1)[0][0], batches.pack(MESSAGES)])
    collect(lambda: connection.receive(10), 3)
    raw_server.close()
    wait_for(lambda: not connection.up)
    assert connection.send_all([b"x"] * 100) == list(range(100))


def test_client_that_sent_no_batch_gets_single_replies(raw_client: Socket, server: ClientSocket) -> None:
    raw_client.send(b"request")
    [(client, _)] = collect(lambda: server.receive(10, 1000))
    assert all(server.send_soon(client, message) for message in MESSAGES)
    assert frames(raw_client, 3) == [[message] for message in MESSAGES]


def test_replies_share_a_frame_and_are_not_overtaken(raw_client: Socket, server: ClientSocket) -> None:
    client, large = send_batch(raw_client, server), b"x" * (batches.MAX_BYTES + 1)
    for message in (*MESSAGES, large, b"four"):
        server.send_soon(client, message)
    server.send(client, b"pushed")
    server.send_soon(client, b"five")
    server.flush()
    assert frames(raw_client, 5) == [[batches.pack(MESSAGES)], [large], [b"four"], [b"pushed"], [b"five"]]


def test_dropped_replies_are_counted(raw_client: Socket, server: ClientSocket) -> None:
    client = send_batch(raw_client, server)
    raw_client.close()
    wait_for(lambda: not server.receive(10, 1000) and not server.is_connected(client))
    for message in MESSAGES:
        server.send_soon(client, message)
    assert not server.send(client, b"pushed")
    assert (server.undelivered, server.unsent) == (3, {})


def test_limits_count_the_messages_in_a_batch_and_the_poller_reports_the_rest(
    raw_client: Socket, server: ClientSocket
) -> None:
    poller = Poller()
    poller.register(server)
    raw_client.send(batches.pack(MESSAGES))
    assert [message for _, message in collect(lambda: server.receive(1, 1000))] == [b"one"]
    assert poller.poll(0) == {server}
    assert [message for _, message in server.receive(10, 1)] == [b"two"]
    assert poller.poll(0) == {server}
    assert [message for _, message in server.receive(10, 1000)] == [b"three"]
    assert poller.poll(0) == set()


@pytest.mark.parametrize(
    "content",
    [[b"x"] * (batches.MAX_MESSAGES + 1), [b"x" * batches.MAX_BYTES] * 2, [b"x", 1], [[b"x"]], {}, [b""]],
    ids=["too many", "too large", "number", "nested", "map", "empty message"],
)
def test_malformed_batch_is_dropped(raw_client: Socket, server: ClientSocket, content: object) -> None:
    raw_client.send(batches.MARK + msgspec.msgpack.encode(content))
    raw_client.send(b"next")
    assert [message for _, message in collect(lambda: server.receive(10, 1000))] == [b"next"]
    assert server.dropped == 1
