"""A TCP proxy between a client and an agent, to simulate a partition."""

import contextlib
import socket
import threading

__all__ = ["Link"]

CHUNK = 65536


class Link:
    """Forwards connections from `port` to the local port `target`, with two threads for each connection."""

    def __init__(self, target: int) -> None:
        self._target = target
        self._connected = threading.Event()
        self._connected.set()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def cut(self) -> None:
        """Hold back all data until `reconnect`."""
        self._connected.clear()

    def reconnect(self) -> None:
        self._connected.set()

    def close(self) -> None:
        self._connected.set()
        # `close` alone does not wake a thread that is blocked in `accept`.
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                near, _ = self._listener.accept()
                far = socket.create_connection(("127.0.0.1", self._target))
                for source, sink in ((near, far), (far, near)):
                    threading.Thread(target=self._forward, args=(source, sink), daemon=True).start()

    def _forward(self, source: socket.socket, sink: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(CHUNK):
                self._connected.wait()
                sink.sendall(data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_WR)
