"""Tests the TCP relays of `coordd.testing`."""

import socket
import threading
import time
from contextlib import suppress

from coordd.testing.links import Links
from tests.support.waiting import TIMEOUT_S


def test_connection_that_arrives_during_close_is_closed() -> None:
    """The connection and the close arrive in one loop iteration. A leaked socket would cause a warning, which fails
    the test.
    """
    busy = threading.Event()

    def be_busy() -> None:
        busy.set()
        time.sleep(0.2)

    with socket.create_server(("127.0.0.1", 0)) as target, socket.create_server(("127.0.0.1", 0)) as listening:
        address, links = listening.getsockname(), Links()
        links.add(listening, target.getsockname()[1])
        links._loop.call_soon_threadsafe(be_busy)
        assert busy.wait(TIMEOUT_S)
        with socket.create_connection(address, timeout=TIMEOUT_S) as near:
            links.close()
            with suppress(ConnectionResetError):  # the connection was never accepted
                assert near.recv(1) == b""
