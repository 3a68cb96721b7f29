"""Virtual versions of `Connection` and `ClientSocket` (`coordd/transport/clients.py`).

They behave as ZeroMQ over TCP does (`tcp.py`). A frozen process keeps its connections, and completes
no handshake. A process that exits closes them.
"""

import math
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import cast

from coordd.transport.clients import ClientSocket, Connection, Context
from coordd.transport.security import KeyPair
from tests.correctness.sim.agents.loop import VirtualLoop, running_loop
from tests.correctness.sim.agents.switch import Route, Switch
from tests.correctness.sim.agents.tcp import (
    CLIENT_PORT_GIVES_UP_S,
    MAX_RECONNECT_S,
    MIN_RECONNECT_S,
    Endpoint,
    SocketOptions,
)
from tests.correctness.sim.randomness import SeededRandom

_CLIENT = SocketOptions(1024, 1024)
_CLIENT_PORT = SocketOptions(1024, 32, CLIENT_PORT_GIVES_UP_S)
_LOCAL = SocketOptions(1024, 1024, math.inf)
"""Both sides of an agent's Unix socket."""
_LARGE_BYTES, _MAX_UNREAD_BYTES = 16 * 1024, 16 * 1024 * 1024
"""A server refuses large frames for a connection that has this many bytes queued."""


class VirtualClientSocket:
    """A `ClientSocket`. `on_readable` is called when a message arrives."""

    def __init__(
        self, switch: Switch, host: str, address: str, on_readable: Callable[[], None], is_frozen: Callable[[], bool]
    ) -> None:
        self.host = host
        self.address = address
        self.is_frozen = is_frozen
        self.key = ""
        """The public key that clients must know, or "" if any will do."""
        self.fd = -1
        self.drained = True
        self.dropped = self.undelivered = 0
        self.unsent: dict[bytes, list[bytes]] = {}
        self.buffered: deque[tuple[bytes, bytes]] = deque()
        self._switch = switch
        self._on_readable = on_readable
        self._endpoints: dict[bytes, Endpoint] = {}
        self._refused: dict[bytes, None] = {}
        self._is_local = address.startswith("ipc://")
        self._client_keys: dict[bytes, str] = {}
        self._sender = self._sender_key = ""
        switch.listeners[address] = self

    @classmethod
    def on_path(cls, switch: Switch, host: str, context: Context, path: Path) -> ClientSocket:
        """Listen on an agent's local socket, for the running loop."""
        loop = running_loop()
        descriptor = loop.new_descriptor()
        socket = cls(switch, host, f"ipc://{path}", lambda: loop.notify(descriptor), lambda: loop.is_paused)
        socket.fd = descriptor
        return cast(ClientSocket, socket)

    @property
    def clients(self) -> list[str]:
        """Return the client's host for each open connection."""
        return [endpoint.peer.host for endpoint in self._endpoints.values() if endpoint.is_open]

    def accept(self, connection: bytes, route: Route, rng: SeededRandom, client_key: str = "") -> Endpoint:
        def on_frame(frame: bytes | None) -> None:
            if frame is not None:
                self.buffered.append((connection, frame))
                self._on_readable()

        options = _LOCAL if self._is_local else _CLIENT_PORT
        self._client_keys[connection] = client_key
        self._endpoints[connection] = Endpoint(self._switch, self.host, route, options, rng, on_frame)
        return self._endpoints[connection]

    def receive(self, max_messages: int, max_bytes: int) -> list[tuple[bytes, bytes]]:
        return list(self.iter_messages(max_messages, max_bytes))

    def iter_messages(self, max_messages: int, max_bytes: int) -> Iterator[tuple[bytes, bytes]]:
        while self.buffered and max_messages > 0 and max_bytes > 0:
            connection, frame = self.buffered.popleft()
            endpoint = self._endpoints[connection]
            endpoint.mark_read(frame)
            self._sender, self._sender_key = endpoint.peer.host, self._client_keys[connection]
            max_messages, max_bytes = max_messages - 1, max_bytes - len(frame)
            yield connection, frame
        self.drained = not self.buffered

    def sender(self) -> str:
        return "" if self._is_local else self._sender

    def sender_key(self) -> str:
        return self._sender_key

    def send(self, connection: bytes, frame: bytes) -> bool:
        endpoint = self._endpoints.get(connection)
        if endpoint is None or not endpoint.is_writable:
            return False
        if len(frame) >= _LARGE_BYTES and endpoint.queued_bytes >= _MAX_UNREAD_BYTES and not self._is_local:
            self._refused[connection] = None
            return False
        self._switch.on_send(self.host, endpoint.peer.host, frame, False)
        return endpoint.send(frame)

    send_soon = send

    def flush(self) -> None:
        pass

    def is_connected(self, connection: bytes) -> bool:
        return connection in self._endpoints and self._endpoints[connection].is_open

    def decongested(self) -> list[bytes]:
        relieved = [each for each in self._refused if self._endpoints[each].queued_bytes < _MAX_UNREAD_BYTES // 2]
        for connection in relieved:
            del self._refused[connection]
        return relieved

    def disconnect(self) -> None:
        """Close all connections, and keep listening."""
        for endpoint in self._endpoints.values():
            endpoint.close()

    def close(self) -> None:
        self.disconnect()
        if self._switch.listeners.get(self.address) is self:
            del self._switch.listeners[self.address]


class VirtualConnection:
    """A `Connection` of a client on `loop`, by default the running one."""

    def __init__(
        self,
        switch: Switch,
        host: str,
        address: str,
        rng: SeededRandom,
        *,
        server_key: str = "",
        own_key: str = "",
        loop: VirtualLoop | None = None,
    ) -> None:
        self.lost = self.rejected = False
        self._switch = switch
        self._host = host
        self._address = address
        self._rng = rng
        self._server_key, self._own_key = server_key, own_key
        self._loop = loop or running_loop()
        self.poll_target = self._loop.new_descriptor()
        self._endpoint: Endpoint | None = None
        self._received: deque[bytes] = deque()
        self._is_closed = False
        switch.schedule.after(rng.uniform(0.001, 0.003), self._connect, MIN_RECONNECT_S)

    def _connect(self, backoff_s: float) -> None:
        if self._is_closed:
            return
        switch = self._switch
        route = switch.find_route(self._host, self._address)
        if route is not None and switch.listeners[self._address].key not in ("", self._server_key):
            self.rejected, route = True, None
            self._loop.notify(self.poll_target)
        if route is None:
            switch.schedule.after(backoff_s, self._connect, min(2 * backoff_s, MAX_RECONNECT_S))
            return
        switch.opened += 1
        name, options = f"{self._host}/{switch.opened}", _LOCAL if self._address.startswith("ipc://") else _CLIENT
        self._endpoint = Endpoint(switch, self._host, route, options, self._rng, self._on_frame)
        listener = switch.listeners[self._address]
        self._endpoint.join(listener.accept(name.encode(), route, self._rng.branch("back"), self._own_key))
        self._loop.notify(self.poll_target)

    def _on_frame(self, frame: bytes | None) -> None:
        if frame is not None:
            self._received.append(frame)
        self._loop.notify(self.poll_target)

    @property
    def up(self) -> bool:
        self.lost = self._endpoint is not None and not self._endpoint.is_open
        return self._endpoint is not None and not self.lost

    def silence_s(self) -> float:
        """Return the seconds since the last byte arrived, even of an incomplete frame, or `math.inf`."""
        return math.inf if self._endpoint is None else self._switch.schedule.now - self._endpoint.received_at

    def send(self, frame: bytes) -> bool:
        if self._endpoint is None or not self._endpoint.is_writable:
            return False
        self._switch.on_send(self._host, self._endpoint.peer.host, frame, True)
        return self._endpoint.send(frame)

    def send_all(self, messages: list[bytes]) -> list[int]:
        return [position for position, message in enumerate(messages) if not self.send(message)]

    def receive(self, max_messages: int, max_bytes: float = math.inf) -> list[bytes]:
        frames: list[bytes] = []
        while self._received and len(frames) < max_messages and max_bytes > 0:
            frames.append(self._received.popleft())
            max_bytes -= len(frames[-1])
        if self._endpoint is not None:
            for frame in frames:
                self._endpoint.mark_read(frame)
        return frames

    def close(self) -> None:
        self._is_closed = True
        if self._endpoint is not None:
            self._endpoint.close()


class VirtualConnector:
    """The `Connector` of a client on `host`. Its connections notify `loop`, by default the running one."""

    def __init__(self, switch: Switch, host: str, loop: VirtualLoop | None = None) -> None:
        self._loop = loop
        self._switch = switch
        self._host = host

    def to_server(
        self, context: Context, address: str, server_key: str, pair: KeyPair, max_backoff: float = 0.0
    ) -> Connection:
        return self._open(address, server_key, pair.public)

    def to_path(self, context: Context, path: Path) -> Connection:
        return self._open(f"ipc://{path}")

    def _open(self, address: str, server_key: str = "", own_key: str = "") -> Connection:
        rng = self._switch.rng.branch(self._switch.rng.getrandbits(64))
        connection = VirtualConnection(
            self._switch, self._host, address, rng, server_key=server_key, own_key=own_key, loop=self._loop
        )
        return cast(Connection, connection)
