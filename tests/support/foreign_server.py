"""A TCP server that is not coordd, such as a proxy on the port of a stopped server."""

import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress


def _greeting(mechanism: bytes) -> bytes:
    return b"\xff" + bytes(8) + b"\x7f\x03\x01" + mechanism.ljust(52, b"\0")


REPLIES = {
    "nothing": b"",
    "HTTP": b"HTTP/1.1 400 Bad Request\r\n\r\n",
    "TLS alert": b"\x15\x03\x03\x00\x02\x02\x46",
    "ZeroMQ without CURVE": _greeting(b"NULL"),
    "ZeroMQ error": _greeting(b"CURVE") + b"\x04\x0a\x05ERROR\x03400",
}


@contextmanager
def foreign_server(address: str, reply: bytes) -> Iterator[list[object]]:
    """Send `reply` on each connection, and close it. Yield the growing list of served clients."""
    host, _, port = address.rpartition(":")
    served: list[object] = []

    def serve() -> None:
        with suppress(OSError):  # the listener was shut down
            while True:
                connection, client = listener.accept()
                with connection, suppress(OSError):
                    connection.settimeout(1)
                    connection.sendall(reply)
                    while reply and connection.recv(4096):  # a reset could overtake the reply
                        pass
                served.append(client)

    with socket.create_server((host, int(port))) as listener:
        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        try:
            yield served
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join()
