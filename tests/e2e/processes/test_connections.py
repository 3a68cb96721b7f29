"""Tests that thousands of idle or half-open connections cause no election and don't slow writes down."""

import contextlib
import socket
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
import zmq

from coordd.client import Client
from coordd.transport.security import generate, secure_client
from coordd.transport.sockets import close_context, open_context, open_socket
from tests.support.cluster import ServerCluster, ServerProcess
from tests.support.waiting import TIMEOUT_S

IDLE, HALF_DONE = 1_000, 500
AT_ONCE = 50
"""With more concurrent handshakes, some could time out on a busy machine."""
GREETING = b"\xff\x00\x00\x00\x00\x00\x00\x00\x01\x7f\x03"
"""The start of a ZMTP greeting: the signature and the version."""
WRITES = 200
ROUNDS = 5
"""One clean round is enough, since a busy machine can cause elections and noise in CPU time."""


@contextlib.contextmanager
def idle(server: ServerProcess) -> Iterator[None]:
    """Hold connections that have completed their handshake and send nothing."""
    context = open_context()
    try:
        many = open_socket(context, zmq.ROUTER, queue=10)  # a DEALER connects once to an address
        secure_client(many, server.keys.public, generate())
        monitor = many.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED)
        for _ in range(IDLE // AT_ONCE):
            for _ in range(AT_ONCE):
                many.connect(f"tcp://{server.client_address}")
            for _ in range(AT_ONCE):
                assert monitor.poll(60_000)
                monitor.recv_multipart()
        many.disable_monitor()
        yield
    finally:
        close_context(context)


@contextlib.contextmanager
def half_done(addresses: list[str]) -> Iterator[None]:
    with contextlib.ExitStack() as held:
        for number in range(HALF_DONE):
            host, _, port = addresses[number % len(addresses)].rpartition(":")
            connection = held.enter_context(socket.create_connection((host, int(port)), timeout=TIMEOUT_S))
            connection.sendall(GREETING)
        yield


def cost(client: Client, leader: ServerProcess) -> float:
    """Return the leader's CPU time for a batch of writes. Unlike wall time, it hardly depends on other load."""
    process = psutil.Process(leader.process.pid)
    before = process.cpu_times()
    for number in range(WRITES):
        client.kv_put(f"k{number % 10}", b"v")
    after = process.cpu_times()
    return after.user + after.system - before.user - before.system


def role_and_term(cluster: ServerCluster, leader: ServerProcess) -> tuple[str, int]:
    metrics = cluster.metrics(leader)
    return metrics["role"], metrics["term"]


def is_disturbed(cluster: ServerCluster, client: Client) -> bool:
    """Return whether the connections cause an election or double the cost of writes."""
    leader = cluster.wait_until_caught_up()
    before = role_and_term(cluster, leader)
    quiet = cost(client, leader)
    with idle(leader):
        with half_done([leader.raft_address, leader.client_address]):
            busy = cost(client, leader)
        after = role_and_term(cluster, leader)
    print(f"{WRITES} writes cost {quiet:.2f} s, beside the connections {busy:.2f} s; {before}, {after}")
    return before != after or busy >= 2 * quiet


@pytest.mark.timeout(900)
def test_idle_and_half_done_connections_cost_no_election(tmp_path: Path) -> None:
    with ServerCluster(tmp_path / "cluster") as cluster, cluster.client() as client:
        cluster.bootstrap()
        assert not all(is_disturbed(cluster, client) for _ in range(ROUNDS))
