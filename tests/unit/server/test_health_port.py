"""What a server tells probes over plain HTTP."""

import socket
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec
import pytest

from coordd.errors import InUseError
from coordd.server.consensus.node import Node
from coordd.server.health_port import CURRENT_SECONDS, HealthPort, find_obstacle
from tests.support.ports import own_ports
from tests.unit.server.support import NodeHarness


@pytest.fixture
def port() -> Iterator[HealthPort]:
    opened = HealthPort(f"127.0.0.1:{own_ports(1)[0]}")
    yield opened
    opened.close()


def connect(port: HealthPort, data: bytes = b"") -> socket.socket:
    connection = socket.create_connection(("127.0.0.1", port.port), timeout=30)
    connection.sendall(data)
    return connection


def ask(port: HealthPort, harness: NodeHarness, request: bytes) -> bytes:
    """Return all that is answered until the connection ends."""
    answer: list[bytes] = []

    def read() -> None:
        with connect(port, request) as connection, suppress(ConnectionResetError):
            while part := connection.recv(4096):
                answer.append(part)

    reader = threading.Thread(target=read)
    reader.start()
    while reader.is_alive():
        port.turn(harness.node, harness.now)
        reader.join(0.01)
    return b"".join(answer)


def test_a_leader_is_ready_and_a_server_without_a_cluster_alive(port: HealthPort, tmp_path: Path) -> None:
    harness = NodeHarness(tmp_path / "a", bootstrapped=False)
    assert ask(port, harness, b"GET /alive HTTP/1.1\r\nHost: s1\r\n\r\n").startswith(b"HTTP/1.1 200 ")
    assert ask(port, harness, b"GET /ready HTTP/1.0\r\n\r\n").endswith(b"belongs to no cluster yet\n")
    harness = NodeHarness(tmp_path / "b")
    harness.become_leader()
    assert ask(port, harness, b"GET /ready?now HTTP/1.1\r\n\r\n").startswith(b"HTTP/1.1 200 ")
    assert ask(port, harness, b"HEAD /ready HTTP/1.1\r\n\r\n").endswith(b"\r\n\r\n")


def test_a_server_is_ready_as_long_as_it_hears_of_what_is_committed(tmp_path: Path) -> None:
    harness = NodeHarness(tmp_path, servers=3)
    assert find_obstacle(harness.node, harness.now) == "has not caught up with a leader"
    harness.become_leader()
    assert find_obstacle(harness.node, harness.now) == ""
    harness.peers_respond = False
    assert find_obstacle(harness.node, harness.now + CURRENT_SECONDS + 1) == "has not caught up with a leader"


@pytest.mark.parametrize(("standby", "obstacle"), [(True, ""), (msgspec.UNSET, "has no vote yet")])
def test_a_learner_is_ready_only_as_a_standby(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, standby: object, obstacle: str
) -> None:
    harness = NodeHarness(tmp_path)
    harness.become_leader()
    (me,) = harness.configuration.members
    learner = msgspec.structs.replace(me, voter=False, standby=standby)
    changed = msgspec.structs.replace(harness.configuration, members=(learner,))
    monkeypatch.setattr(Node, "configuration", changed)
    assert find_obstacle(harness.node, harness.now) == obstacle
    monkeypatch.setattr(Node, "configuration", msgspec.structs.replace(changed, members=()))
    assert find_obstacle(harness.node, harness.now) == "is not a member of the cluster"


@pytest.mark.parametrize(
    ("request_", "status"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", b"HTTP/1.1 404 "),
        (b"PUT /ready HTTP/1.1\r\n\r\n", b"HTTP/1.1 400 "),
        (b"\x00\xff\r\n\r\n", b"HTTP/1.1 400 "),
        (b"GET /" + 5000 * b"a", b""),
    ],
)
def test_odd_requests_end(port: HealthPort, tmp_path: Path, request_: bytes, status: bytes) -> None:
    answer = ask(port, NodeHarness(tmp_path), request_)
    assert answer.startswith(status) if status else not answer


def test_silent_connections_neither_stay_nor_keep_others_out(port: HealthPort, tmp_path: Path) -> None:
    harness = NodeHarness(tmp_path)
    silent = [connect(port) for _ in range(40)]
    assert ask(port, harness, b"GET /alive HTTP/1.1\r\n\r\n").startswith(b"HTTP/1.1 200 ")
    harness.now += 3
    port.turn(harness.node, harness.now)
    for connection in silent:
        assert connection.recv(1) == b""
        connection.close()


def test_an_address_in_use_is_refused(port: HealthPort) -> None:
    with pytest.raises(InUseError, match="health_address"):
        HealthPort(f"127.0.0.1:{port.port}")
