"""The relays of a cluster, without its servers."""

import socket
import threading
import time
from contextlib import suppress

from coordd.testing.links import Links


def test_a_connection_that_comes_at_the_very_end_is_closed() -> None:
    """Both reach the relays in one turn of their loop. A socket that they forget is a warning, and thus an error."""
    busy = threading.Event()

    def be_busy() -> None:
        busy.set()
        time.sleep(0.2)

    with socket.create_server(("127.0.0.1", 0)) as target, socket.create_server(("127.0.0.1", 0)) as listening:
        address, links = listening.getsockname(), Links()
        links.add(listening, target.getsockname()[1])
        links._loop.call_soon_threadsafe(be_busy)
        assert busy.wait(60)
        with socket.create_connection(address, timeout=60) as near:
            links.close()
            with suppress(ConnectionResetError):  # it was not even accepted
                assert near.recv(1) == b""
