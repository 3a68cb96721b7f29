"""Tests that a client which fills the receive queue and disconnects can't abort the process.

libzmq 4.3.5 aborts if one of its heartbeats falls due on a closed connection that it has stopped reading.
`transport.sockets` therefore enables no heartbeats.
"""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.processes

ACTOR = """
import time
from coordd.transport.clients import ClientSocket, Connection
from coordd.transport.security import Gate, generate
from tests.support.waiting import wait_for
from tests.unit.transport.support import collect, gated_context, zmq_context

pair = generate()
with gated_context() as (inside, gate), zmq_context() as outside:
    clients = ClientSocket.on_network(inside, pair, "127.0.0.1:0", gate)
    connection = Connection.to_server(outside, clients.address, pair.public, generate())
    wait_for(lambda: connection.up)
    sent = 0

    def full():
        global sent
        tried = [connection.send(bytes(4096)) for _ in range(500)]
        sent += sum(tried)
        return sent > 1500 and not any(tried)

    wait_for(full)
    connection.close()
    # Wait for longer than any heartbeat interval. There is no event to wait for.
    time.sleep(2.5)
    # Only what has reached the server survives: the kernel drops unsent data after 3 s.
    collect(lambda: clients.receive(100, 10_000_000))
    other = Connection.to_server(outside, clients.address, pair.public, generate())
    wait_for(lambda: other.up)
    assert other.send(b"after")
    wait_for(lambda: any(data == b"after" for _, data in clients.receive(100, 10_000_000)))
    other.close()
    clients.close()
print("alive")
"""


def test_client_that_fills_the_queue_and_leaves_disconnects_no_other() -> None:
    done = subprocess.run([sys.executable, "-c", ACTOR], capture_output=True, text=True, timeout=200, check=False)
    assert (done.stdout, done.returncode) == ("alive\n", 0), done.stderr[-2000:]
