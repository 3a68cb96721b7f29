"""Thousands of connections that say nothing, or stop in their handshake, cost a cluster neither its leader nor its speed."""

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
from tests.e2e.cluster import ServerCluster, ServerProcess
from tests.support.waiting import TIMEOUT_S, wait_for

IDLE, HALF_DONE = 1_000, 500
AT_ONCE = 50
"""Of a thousand at once, a busy machine might not be done with one in the time of a handshake."""
GREETING = b"\xff\x00\x00\x00\x00\x00\x00\x00\x01\x7f\x03"
"""Of ZMTP: the signature and the version. The rest never comes."""
WRITES = 200
ROUNDS = 5
"""On a busy machine there may be an election at any time, and a write may cost more than the one before."""


@contextlib.contextmanager
def idle(server: ServerProcess) -> Iterator[None]:
    """Clients that have shaken hands and ask for nothing."""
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
            one = held.enter_context(socket.create_connection((host, int(port)), timeout=TIMEOUT_S))
            one.sendall(GREETING)
        yield


def cost(client: Client, leader: ServerProcess) -> float:
    """Processor time that the leader needs for some writes: what a busy machine does to their speed does not count."""
    process = psutil.Process(leader.process.pid)
    before = process.cpu_times()
    for number in range(WRITES):
        client.kv_put(f"k{number % 10}", b"v")
    after = process.cpu_times()
    return after.user + after.system - before.user - before.system


def seen(cluster: ServerCluster, leader: ServerProcess) -> tuple[str, int]:
    """Its role and its term."""
    metrics = wait_for(lambda: cluster.info(leader), "figures of the leader")
    return metrics["role"], metrics["term"]


def is_burdened(cluster: ServerCluster, client: Client) -> bool:
    """By all these connections."""
    leader = cluster.whole()
    before = seen(cluster, leader)
    quiet = cost(client, leader)
    with idle(leader):
        with half_done([leader.raft_address, leader.client_address]):
            busy = cost(client, leader)
        after = seen(cluster, leader)
    print(f"{WRITES} writes cost {quiet:.2f} s, beside the connections {busy:.2f} s; {before}, {after}")
    return before != after or busy >= 2 * quiet


@pytest.mark.timeout(900)
def test_idle_and_half_done_connections_cost_no_election(tmp_path: Path) -> None:
    with ServerCluster(tmp_path / "cluster") as cluster, cluster.client() as client:
        cluster.bootstrap()
        assert not all(is_burdened(cluster, client) for _ in range(ROUNDS))
