"""Connecting sockets recover after another program has listened on a server's port, and always close."""

import asyncio
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from unittest import mock

import pytest
import zmq

from coordd.client import AsyncClient, Client
from coordd.errors import CoorddError
from coordd.settings.formats import split_address
from coordd.transport import sockets
from coordd.transport.clients import ClientSocket
from coordd.transport.peers import Lane, PeerSockets
from coordd.transport.security import generate
from coordd.types import ServerId
from tests.support.foreign_server import REPLIES, foreign_server
from tests.support.waiting import TIMEOUT_S, wait_for
from tests.unit.client.fake_server import FakeServer
from tests.unit.transport.support import gated_context, own_address

pytestmark = pytest.mark.processes

PAIR, PEER = generate(), ServerId("peer")
KINDS = [kind if kind == "HTTP" else pytest.param(kind, marks=pytest.mark.extended) for kind in REPLIES]


@pytest.mark.parametrize("kind", KINDS)
def test_idle_client_reconnects(kind: str) -> None:
    address = own_address()
    with Client([(address, PAIR.public)]):
        with foreign_server(address, REPLIES[kind]) as served:
            wait_for(lambda: served)
        server = FakeServer(lambda request: None, address, PAIR)
        try:
            assert wait_for(lambda: server.list_requests)
        finally:
            server.stop()


@pytest.mark.parametrize("kind", KINDS)
def test_every_lane_of_a_peer_reconnects(kind: str) -> None:
    address, own = own_address(), generate()
    with gated_context() as (context, gate), closing(PeerSockets(context, own, own_address(), gate)) as peers:
        gate.accept([own.public])
        with foreign_server(address, REPLIES[kind]) as served:
            peers.set_peers({PEER: (address, PAIR.public)})
            wait_for(lambda: len(served) >= len(Lane))
        wait_for(lambda: PEER in peers.refused_peers())
        with closing(PeerSockets(context, PAIR, address, gate)) as other:
            arrived: set[bytes] = set()

            def all_lanes_work() -> bool:
                peers.refused_peers()
                for lane in Lane:
                    peers.send(PEER, lane.name.encode(), lane)
                arrived.update(message for _, message in other.receive(100, 10_000))
                return len(arrived) == len(Lane)

            assert wait_for(all_lanes_work)


def open_client(address: str) -> Callable[[], object]:
    return Client([(address, PAIR.public)]).close


def open_client_and_stop_its_loop(address: str) -> Callable[[], object]:
    async def start() -> AsyncClient:
        client = AsyncClient([(address, PAIR.public)], timeout=0.05)
        with pytest.raises(CoorddError):
            await client.kv_get("key")
        return client

    return asyncio.new_event_loop().run_until_complete(start()).close


def close_after_many_attempts(owner: str, address: str) -> None:
    """Close a socket's owner once its monitor is full, or would be if nobody read it."""
    sockets._BASE_OPTIONS += ((zmq.RECONNECT_IVL, 1),)
    with gated_context() as (context, gate), ExitStack() as stack:
        if owner == "peer":
            peers = PeerSockets(context, generate(), "127.0.0.1:0", gate)
            peers.set_peers({PEER: (address, PAIR.public)})
            close = peers.close
        else:
            close = {"client": open_client, "stopped loop": open_client_and_stop_its_loop}[owner](address)
        served = stack.enter_context(foreign_server(address, b""))
        wait_for(lambda: len(served) > 100)
        before, enough = 0, 1500 * (len(Lane) if owner == "peer" else 1)
        while before < len(served) < enough:  # a full monitor stops the attempts
            before = len(served)
            time.sleep(0.5)
        close()


def close_listener_with_late_guard(address: str) -> None:
    resume = threading.Event()
    with gated_context() as (context, gate):
        listener = ClientSocket.on_network(context, PAIR, address, gate)
        with mock.patch.object(gate, "_answer_some", resume.wait):
            for _ in range(1100):
                socket.create_connection(split_address(address)).close()
            time.sleep(0.5)
            threading.Timer(0.5, resume.set).start()
            listener.close()


def run_in_process(function: Callable[..., None], *arguments: str) -> int:
    """Return the exit code. A blocked `close` holds the GIL, so no thread could time it out."""
    program = f"import {__name__} as test; test.{function.__name__}{arguments!r}"
    return subprocess.run([sys.executable, "-c", program], timeout=2 * TIMEOUT_S, check=False).returncode


@pytest.mark.extended
@pytest.mark.parametrize("owner", ["client", "stopped loop", "peer"])
def test_close_returns_after_many_failed_handshakes(owner: str) -> None:
    assert run_in_process(close_after_many_attempts, owner, own_address()) == 0


@pytest.mark.extended
def test_listener_closes_with_unread_events() -> None:
    assert run_in_process(close_listener_with_late_guard, own_address()) == 0
