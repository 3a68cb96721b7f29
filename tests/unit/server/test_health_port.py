"""Tests the liveness and readiness probes over plain HTTP."""

import socket
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec
import pytest

from coordd.errors import InUseError
from coordd.messages.server_health import CURRENT_S
from coordd.server.consensus.node import Node
from coordd.server.health_port import HealthPort, find_obstacle
from tests.support.ports import own_ports
from tests.support.server.harness import NodeHarness


@pytest.fixture
def port() -> Iterator[HealthPort]:
    opened = HealthPort(f"127.0.0.1:{own_ports(1)[0]}")
    yield opened
    opened.close()


def connect(port: HealthPort, data: bytes = b"") -> socket.socket:
    connection = socket.create_connection(("127.0.0.1", port.port), timeout=30)
    connection.sendall(data)
    return connection


def probe(port: HealthPort, harness: NodeHarness, request: bytes) -> bytes:
    """Send a request, and return all bytes received until the connection closes."""
    parts: list[bytes] = []

    def read() -> None:
        with connect(port, request) as connection, suppress(ConnectionResetError):
            while part := connection.recv(4096):
                parts.append(part)

    reader = threading.Thread(target=read)
    reader.start()
    while reader.is_alive():
        port.run_once(harness.node, harness.now)
        reader.join(0.01)
    return b"".join(parts)


def test_leader_is_ready_and_a_server_without_a_cluster_alive(port: HealthPort, tmp_path: Path) -> None:
    harness = NodeHarness(tmp_path / "a", bootstrapped=False)
    assert probe(port, harness, b"GET /alive HTTP/1.1\r\nHost: s1\r\n\r\n").startswith(b"HTTP/1.1 200 ")
    assert probe(port, harness, b"GET /ready HTTP/1.0\r\n\r\n").endswith(b"belongs to no cluster yet\n")
    harness = NodeHarness(tmp_path / "b")
    harness.become_leader()
    assert probe(port, harness, b"GET /ready?now HTTP/1.1\r\n\r\n").startswith(b"HTTP/1.1 200 ")
    assert probe(port, harness, b"HEAD /ready HTTP/1.1\r\n\r\n").endswith(b"\r\n\r\n")


def test_server_is_ready_while_it_is_caught_up(tmp_path: Path) -> None:
    harness = NodeHarness(tmp_path, servers=3)
    assert find_obstacle(harness.node, harness.now) == "has not caught up with a leader"
    harness.become_leader()
    assert find_obstacle(harness.node, harness.now) == ""
    harness.peers_respond = False
    assert find_obstacle(harness.node, harness.now + CURRENT_S + 1) == "has not caught up with a leader"


@pytest.mark.parametrize(("standby", "obstacle"), [(True, ""), (msgspec.UNSET, "has no vote yet")])
def test_learner_is_ready_only_as_a_standby(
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
def test_invalid_request_is_rejected(port: HealthPort, tmp_path: Path, request_: bytes, status: bytes) -> None:
    response = probe(port, NodeHarness(tmp_path), request_)
    assert response.startswith(status) if status else not response


def test_idle_connections_are_closed_and_block_no_probe(port: HealthPort, tmp_path: Path) -> None:
    harness = NodeHarness(tmp_path)
    silent = [connect(port) for _ in range(40)]
    assert probe(port, harness, b"GET /alive HTTP/1.1\r\n\r\n").startswith(b"HTTP/1.1 200 ")
    harness.now += 3
    port.run_once(harness.node, harness.now)
    for connection in silent:
        assert connection.recv(1) == b""
        connection.close()


def test_address_in_use_is_refused(port: HealthPort) -> None:
    with pytest.raises(InUseError, match="health_address"):
        HealthPort(f"127.0.0.1:{port.port}")
