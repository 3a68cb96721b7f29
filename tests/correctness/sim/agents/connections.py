"""Virtual versions of `Connection` and `ClientSocket` (`coordd/transport/clients.py`).

They behave as ZeroMQ over TCP does. Messages arrive in order, or the connection is lost. A partition
delays them, until their sender's kernel gives up. A frozen process keeps its connections, and
completes no handshake. A process that exits closes them.
"""

from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import cast

from coordd.transport.clients import ClientSocket, Connection, Context
from coordd.transport.security import KeyPair
from tests.correctness.sim.agents.loop import running_loop
from tests.correctness.sim.randomness import SeededRandom
from tests.correctness.sim.virtual.clock import Schedule
from tests.correctness.sim.virtual.network import Network

CLIENT_GIVES_UP_S, SERVER_GIVES_UP_S = 3.0, 30.0
"""TCP_MAXRT of each side: how long sent data may stay unacknowledged."""
KEEPALIVE_S = 60.0
"""After this time, TCP's keepalive notices that the other side is gone."""
RETRANSMIT_S = 0.2
MIN_RECONNECT_S, MAX_RECONNECT_S = 0.05, 0.5
MAX_UNREAD = 2048
"""`send` fails once the queues of both sides hold this many messages."""


class Switch:
    """Connects clients to the listeners of all hosts, as far as `network` allows."""

    def __init__(self, schedule: Schedule, network: Network, rng: SeededRandom) -> None:
        self.schedule = schedule
        self.network = network
        self.rng = rng
        self.listeners: dict[str, VirtualClientSocket] = {}
        self.opened = 0
        """How many connections were opened."""
        self.on_send: Callable[[str, str, bytes, bool], None] = lambda sender, receiver, frame, is_request: None
        """Called for each message that is sent, with the names of both hosts."""


class _Endpoint:
    """One side of an established connection."""

    peer: "_Endpoint"

    def __init__(
        self, switch: Switch, host: str, rng: SeededRandom, on_frame: Callable[[bytes | None], None], *, is_client: bool
    ) -> None:
        """`on_frame` receives each message, and None when the connection is lost."""
        self.host = host
        self.is_open = True
        self.unread = 0
        self._switch = switch
        self._is_client = is_client
        self._gives_up_s = CLIENT_GIVES_UP_S if is_client else SERVER_GIVES_UP_S
        self._rng = rng
        self._on_frame = on_frame
        self._in_flight: deque[tuple[float, bytes | None]] = deque()
        """Messages with their arrival times. None closes the connection."""

    def send(self, frame: bytes) -> bool:
        if not self.is_open or len(self._in_flight) + self.peer.unread >= MAX_UNREAD:
            return False
        self._switch.on_send(self.host, self.peer.host, frame, self._is_client)
        self._transmit(frame)
        return True

    def close(self) -> None:
        if self.is_open:
            self.is_open = False
            self._transmit(None)

    def _transmit(self, frame: bytes | None) -> None:
        schedule, conditions = self._switch.schedule, self._switch.network.usual
        arrival = schedule.now + conditions.min_delay + self._rng.expovariate(1.0) * conditions.mean_delay
        self._in_flight.append((arrival, frame))
        if len(self._in_flight) == 1:
            schedule.at(arrival, self._deliver)

    def _deliver(self) -> None:
        schedule, in_flight = self._switch.schedule, self._in_flight
        if self._switch.network.connected(self.host, self.peer.host):
            while in_flight and in_flight[0][0] <= schedule.now:
                self.peer._arrive(in_flight.popleft()[1])
            if in_flight:
                schedule.at(in_flight[0][0], self._deliver)
        elif schedule.now - in_flight[0][0] < self._gives_up_s:
            schedule.after(RETRANSMIT_S, self._deliver)
        else:
            in_flight.clear()
            self._arrive(None)
            schedule.after(KEEPALIVE_S, self.peer._arrive, None)

    def _arrive(self, frame: bytes | None) -> None:
        if self.is_open:
            self.is_open = frame is not None
            self.unread += self.is_open
            self._on_frame(frame)
        elif frame is not None:
            self._transmit(None)  # a reset


class VirtualClientSocket:
    """A `ClientSocket`. `on_readable` is called when a message arrives."""

    def __init__(
        self, switch: Switch, host: str, address: str, on_readable: Callable[[], None], is_frozen: Callable[[], bool]
    ) -> None:
        self.host = host
        self.address = address
        self.is_frozen = is_frozen
        self.fd = -1
        self.drained = True
        self.dropped = self.undelivered = 0
        self.unsent: dict[bytes, list[bytes]] = {}
        self.buffered: deque[tuple[bytes, bytes]] = deque()
        self._switch = switch
        self._on_readable = on_readable
        self._endpoints: dict[bytes, _Endpoint] = {}
        self._sender = ""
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

    def accept(self, connection: bytes, rng: SeededRandom) -> _Endpoint:
        def on_frame(frame: bytes | None) -> None:
            if frame is not None:
                self.buffered.append((connection, frame))
                self._on_readable()

        self._endpoints[connection] = _Endpoint(self._switch, self.host, rng, on_frame, is_client=False)
        return self._endpoints[connection]

    def receive(self, max_messages: int, max_bytes: int) -> list[tuple[bytes, bytes]]:
        return list(self.iter_messages(max_messages, max_bytes))

    def iter_messages(self, max_messages: int, max_bytes: int) -> Iterator[tuple[bytes, bytes]]:
        while self.buffered and max_messages > 0 and max_bytes > 0:
            connection, frame = self.buffered.popleft()
            endpoint = self._endpoints[connection]
            endpoint.unread -= 1
            self._sender = endpoint.peer.host
            max_messages, max_bytes = max_messages - 1, max_bytes - len(frame)
            yield connection, frame
        self.drained = not self.buffered

    def sender(self) -> str:
        return "" if self.address.startswith("ipc://") else self._sender

    def send(self, connection: bytes, frame: bytes) -> bool:
        return connection in self._endpoints and self._endpoints[connection].send(frame)

    send_soon = send

    def flush(self) -> None:
        pass

    def is_connected(self, connection: bytes) -> bool:
        return connection in self._endpoints and self._endpoints[connection].is_open

    def decongested(self) -> list[bytes]:
        return []

    def disconnect(self) -> None:
        """Close all connections, and keep listening."""
        for endpoint in self._endpoints.values():
            endpoint.close()

    def close(self) -> None:
        self.disconnect()
        if self._switch.listeners.get(self.address) is self:
            del self._switch.listeners[self.address]


class VirtualConnection:
    """A `Connection` of a client on the running loop."""

    def __init__(self, switch: Switch, host: str, address: str, rng: SeededRandom) -> None:
        self.lost = self.rejected = False
        self._switch = switch
        self._host = host
        self._address = address
        self._rng = rng
        self._loop = running_loop()
        self.poll_target = self._loop.new_descriptor()
        self._endpoint: _Endpoint | None = None
        self._received: deque[bytes] = deque()
        self._is_closed = False
        switch.schedule.after(rng.uniform(0.001, 0.003), self._connect, MIN_RECONNECT_S)

    def _connect(self, backoff_s: float) -> None:
        if self._is_closed:
            return
        switch = self._switch
        listener = switch.listeners.get(self._address)
        if listener is None or listener.is_frozen() or not switch.network.connected(self._host, listener.host):
            switch.schedule.after(backoff_s, self._connect, min(2 * backoff_s, MAX_RECONNECT_S))
            return
        switch.opened += 1
        self._endpoint = _Endpoint(switch, self._host, self._rng, self._on_frame, is_client=True)
        self._endpoint.peer = listener.accept(f"{self._host}/{switch.opened}".encode(), self._rng.branch("back"))
        self._endpoint.peer.peer = self._endpoint
        self._loop.notify(self.poll_target)

    def _on_frame(self, frame: bytes | None) -> None:
        if frame is not None:
            self._received.append(frame)
        self._loop.notify(self.poll_target)

    @property
    def up(self) -> bool:
        self.lost = self._endpoint is not None and not self._endpoint.is_open
        return self._endpoint is not None and not self.lost

    def send(self, frame: bytes) -> bool:
        return self._endpoint is not None and self._endpoint.send(frame)

    def send_all(self, messages: list[bytes]) -> list[int]:
        return [position for position, message in enumerate(messages) if not self.send(message)]

    def receive(self, max_messages: int) -> list[bytes]:
        frames = [self._received.popleft() for _ in range(min(max_messages, len(self._received)))]
        if self._endpoint is not None:
            self._endpoint.unread -= len(frames)
        return frames

    def close(self) -> None:
        self._is_closed = True
        if self._endpoint is not None:
            self._endpoint.close()


class VirtualConnector:
    """The `Connector` of a client on `host`. It checks no keys."""

    def __init__(self, switch: Switch, host: str) -> None:
        self._switch = switch
        self._host = host

    def to_server(
        self, context: Context, address: str, server_key: str, pair: KeyPair, max_backoff: float = 0.0
    ) -> Connection:
        return self._open(address)

    def to_path(self, context: Context, path: Path) -> Connection:
        return self._open(f"ipc://{path}")

    def _open(self, address: str) -> Connection:
        rng = self._switch.rng.branch(self._switch.rng.getrandbits(64))
        return cast(Connection, VirtualConnection(self._switch, self._host, address, rng))
