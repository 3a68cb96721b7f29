"""Messages between servers: bytes with an authenticated sender. A message that can't be delivered
at once is dropped.

A server has one ROUTER, which receives everything. For each peer it has a DEALER for each `Lane`:

    s1 --DEALER (Raft)--> s2's ROUTER
    s1 --DEALER (bulk)--> s2's ROUTER
    …
    s1's ROUTER <--(Raft)-- s2's DEALER

So neither snapshot chunks nor the requests of clients can delay a heartbeat. Nothing is sent
back over an incoming connection, so its routing id, which the sender may choose, has no meaning.
The key from the handshake identifies the sender.

A message is one frame. Nothing is queued for a disconnected peer, and the queue of a closed
connection is dropped. Raft resends what is lost, and a flood of old messages after a partition
would be useless.

A peer is connected if the connection to it is authenticated and its queue is not full. ZeroMQ
notices a closed connection at once, and one that acknowledges nothing after 3 s. `connected_peers`
asks ZeroMQ each time, so this module keeps no such state.
"""

import enum
import time
from collections.abc import Mapping
from contextlib import ExitStack, closing, suppress
from typing import TypeAlias

import zmq

from coordd.errors import CoorddError
from coordd.messages.codec import MAX_FRAME_BYTES
from coordd.transport.monitor import Monitor
from coordd.transport.security import Gate, KeyPair, secure_client
from coordd.transport.sockets import (
    Context,
    Incoming,
    Socket,
    bind,
    endpoint,
    open_socket,
    set_io_thread,
    wire_size,
    writable,
)
from coordd.types import ServerId

Peer: TypeAlias = tuple[str, str]
"""The numeric raft address and the public key of a peer."""


class Lane(enum.IntEnum):
    """The connections to one peer."""

    RAFT = 0
    BULK = 1
    """Snapshots, and large forwarded requests and replies."""
    SMALL = 2
    """Forwarded messages that fit one packet. Under light traffic they arrive even if larger packets
    are dropped. ZeroMQ joins messages that are sent together."""
    MEDIUM = 3
    """The other forwarded messages."""


QUEUES = {Lane.RAFT: 64, Lane.BULK: 8, Lane.SMALL: 1024, Lane.MEDIUM: 256}
"""Queue lengths, in messages."""
_SMALL_BYTES = 1024
_RECONNECT_S = 1.0
"""Longer than ZeroMQ's own backoff, so that it reconnects first if it has not given up."""


class _Dealer:
    """The socket of one lane to a peer. Raises: CoorddError, ZMQError."""

    def __init__(self, context: Context, pair: KeyPair, peer: Peer, queue: int) -> None:
        address, key = peer
        with ExitStack() as opened:
            self.socket = opened.enter_context(open_socket(context, zmq.DEALER, queue=queue))
            set_io_thread(self.socket, context, servers=True)
            secure_client(self.socket, key, pair)
            self._target = endpoint(self.socket, address)
            self.monitor = opened.enter_context(closing(Monitor(self.socket)))
            self.socket.connect(self._target)
            self.close = opened.pop_all().close

    def run_once(self) -> None:
        """Read the monitor, and reconnect if ZeroMQ may have given up."""
        monitor = self.monitor
        monitor.read()
        if monitor.closed_at is not None and time.monotonic() - monitor.closed_at >= _RECONNECT_S:
            monitor.closed_at = None
            with suppress(zmq.ZMQError):  # ZeroMQ may have forgotten the endpoint
                self.socket.disconnect(self._target)
            self.socket.connect(self._target)


class PeerSockets:
    """The sockets between this server and the others. Only one thread may use them. `bind_address`
    is numeric, and may have port 0 for a free one. Raises: InUseError, ConfigError."""

    def __init__(self, context: Context, pair: KeyPair, bind_address: str, gate: Gate) -> None:
        self._context = context
        self._pair = pair
        self._gate = gate
        self._peers: dict[ServerId, Peer] = {}
        self._lanes: dict[ServerId, list[_Dealer]] = {}
        self._last_frames: dict[str, zmq.Frame] = {}
        """The last small message of each sender, which carries its address."""
        self.drained = False
        """See `poller.Receiver`."""
        self.buffered = ()
        self.dropped = 0
        """Number of incoming messages that were malformed, or had no authenticated and accepted
        sender."""
        self._router = open_socket(context, zmq.ROUTER, queue=QUEUES[Lane.RAFT], max_bytes=wire_size(MAX_FRAME_BYTES))
        self._incoming = Incoming(self._router)
        set_io_thread(self._router, context, servers=True)
        gate.secure_server(self._router, "raft", pair)
        target = endpoint(self._router, bind_address)
        self._guarded = gate.guard.watch(self._router, self._incoming, "raft")
        bind(self._router, target, bind_address)
        self.address = self._router.getsockopt_string(zmq.LAST_ENDPOINT).removeprefix("tcp://")

    @property
    def poll_target(self) -> Socket:
        return self._router

    def set_peers(self, peers: Mapping[ServerId, Peer]) -> dict[ServerId, str]:
        """Connect to exactly these peers. Connections whose address and key are the same stay.
        Returns the peers to which no connection could be made, with the reason. Whose messages are
        accepted is up to `Gate.accept`."""
        for server in [known for known, peer in self._peers.items() if peers.get(known) != peer]:
            self._disconnect(server)
        known = {key for _, key in peers.values()}
        self._last_frames = {key: frame for key, frame in self._last_frames.items() if key in known}
        missing = {server: peer for server, peer in peers.items() if server not in self._peers}
        return {server: error for server, peer in missing.items() if (error := self._connect(server, peer))}

    def send(self, server: ServerId, frame: bytes, lane: Lane = Lane.RAFT) -> bool:
        """Send a message. Returns False if the peer is unknown, not connected or too slow."""
        if server not in self._lanes:
            return False
        try:
            self._lanes[server][lane].socket.send(frame, zmq.NOBLOCK)
        except zmq.Again:
            return False
        return True

    def receive(self, max_messages: int, max_bytes: int) -> list[tuple[str, bytes]]:
        """Return the waiting messages as (public key of the sender, message), up to the one that
        exceeds `max_bytes`. Those under keys that are no longer accepted are dropped."""
        received: list[tuple[str, bytes]] = []
        accepted, size = self._gate.accepted, 0
        self.drained = False
        for count in range(max_messages):
            if (count == 1 and self._incoming.drained()) or (message := self._incoming.receive()) is None:
                self.drained = True
                break
            frame = message[1]
            key = _authenticated_key(frame)
            if key is None or key not in accepted:
                self.dropped += bool(message[0])
                continue
            data = frame.bytes
            received.append((key, data))
            size += len(data)
            if len(data) < _SMALL_BYTES:
                self._last_frames[key] = frame
            if size >= max_bytes:
                break
        return received

    def host_of(self, key: str) -> str:
        """Return the IP address from which this key last sent a small message, or ""."""
        frame = self._last_frames.get(key)
        return str(frame.get("Peer-Address")).removeprefix("::ffff:") if frame is not None else ""

    def refused_peers(self) -> frozenset[ServerId]:
        """Return the peers to which a handshake has failed since the last call. Another server is
        at that address, or the peer does not accept this server's key.

        Call this periodically: it also reconnects the lanes that ZeroMQ has given up.
        """
        for lanes in self._lanes.values():
            for dealer in lanes:
                dealer.run_once()
        return frozenset(server for server, lanes in self._lanes.items() if lanes[Lane.RAFT].monitor.handshake_failed)

    def connected_peers(self) -> frozenset[ServerId]:
        """Return the peers to which a message could be sent now."""
        return frozenset(server for server, lanes in self._lanes.items() if writable(lanes[Lane.RAFT].socket))

    def close(self) -> None:
        for server in list(self._peers):
            self._disconnect(server)
        self._guarded.stop()
        self._router.close()

    def _connect(self, server: ServerId, peer: Peer) -> str:
        """Connect to a peer. Returns the reason if that is impossible, else ""."""
        lanes: list[_Dealer] = []
        try:
            for queue in QUEUES.values():
                dealer = _Dealer(self._context, self._pair, peer, queue)
                lanes.append(dealer)
        except (CoorddError, zmq.ZMQError) as error:
            for dealer in lanes:
                dealer.close()
            return str(error)
        self._peers[server], self._lanes[server] = peer, lanes
        return ""

    def _disconnect(self, server: ServerId) -> None:
        del self._peers[server]
        for dealer in self._lanes.pop(server):
            dealer.close()


def _authenticated_key(frame: zmq.Frame) -> str | None:
    """Return the key from the handshake, or None if the frame came without a handshake."""
    try:
        key = frame.get("User-Id")
    except zmq.ZMQError:
        return None
    return key if isinstance(key, str) else None
