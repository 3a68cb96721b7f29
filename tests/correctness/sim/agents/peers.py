"""A virtual version of `PeerSockets` (`coordd/transport/peers.py`).

A server opens one connection to each peer for each lane, and only sends on it. The product's
`PeerLinks` encodes the messages and chooses their lanes.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping

from coordd.transport.peers import QUEUES, Lane, Peer
from coordd.types import ServerId
from tests.correctness.sim.agents.switch import Route, Switch
from tests.correctness.sim.agents.tcp import MAX_RECONNECT_S, MIN_RECONNECT_S, Endpoint, SocketOptions
from tests.correctness.sim.randomness import SeededRandom

_RECEIVE_QUEUE = 64


class VirtualPeerSockets:
    """Also the `Gate` of its port. `on_readable` is called when a message arrives."""

    def __init__(
        self,
        switch: Switch,
        host: str,
        address: str,
        key: str,
        rng: SeededRandom,
        on_readable: Callable[[], None],
        is_frozen: Callable[[], bool],
    ) -> None:
        self.switch = switch
        self.host = host
        self.address = address
        self.key = key
        self.is_frozen = is_frozen
        self.accepted: frozenset[str] = frozenset()
        self.buffered: deque[tuple[Endpoint, str, bytes]] = deque()
        self._rng = rng
        self._on_readable = on_readable
        self._peers: dict[ServerId, Peer] = {}
        self._dealers: dict[ServerId, dict[Lane, _Dealer]] = {}
        self._incoming: list[Endpoint] = []
        switch.listeners[address] = self

    def accept(self, keys: Iterable[str]) -> None:
        self.accepted = frozenset(keys)

    def set_peers(self, peers: Mapping[ServerId, Peer]) -> dict[ServerId, str]:
        for server in [known for known, peer in self._peers.items() if peers.get(known) != peer]:
            for dealer in self._dealers.pop(server).values():
                dealer.close()
        for server, peer in peers.items():
            if server not in self._dealers:
                self._dealers[server] = {
                    lane: _Dealer(self, peer, queue, self._rng.branch(self._rng.getrandbits(64)))
                    for lane, queue in QUEUES.items()
                }
        self._peers = dict(peers)
        return {}

    def send(self, server: ServerId, frame: bytes, lane: Lane = Lane.RAFT) -> bool:
        endpoint = self._dealers[server][lane].endpoint if server in self._dealers else None
        return endpoint is not None and endpoint.send(frame)

    def receive(self, max_messages: int, max_bytes: int) -> list[tuple[str, bytes]]:
        received = []
        while self.buffered and max_messages > 0 and max_bytes > 0:
            endpoint, key, frame = self.buffered.popleft()
            endpoint.mark_read(frame)
            max_messages, max_bytes = max_messages - 1, max_bytes - len(frame)
            if key in self.accepted:
                received.append((key, frame))
        return received

    def host_of(self, key: str) -> str:
        return ""

    def refused_peers(self) -> frozenset[ServerId]:
        return frozenset()

    def on_refused(self, peer_key: str, listener: VirtualPeerSockets) -> None:
        """Handle a failed handshake with `listener`, which was expected to have `peer_key`."""

    def connected_peers(self) -> frozenset[ServerId]:
        endpoints = ((server, dealers[Lane.RAFT].endpoint) for server, dealers in self._dealers.items())
        return frozenset(server for server, endpoint in endpoints if endpoint is not None and endpoint.is_writable)

    def open_endpoint(self, route: Route, key: str, rng: SeededRandom) -> Endpoint:
        """Return this side of a new connection from the peer with this key."""

        def on_frame(frame: bytes | None) -> None:
            if frame is None:
                self._incoming.remove(endpoint)
            else:
                self.buffered.append((endpoint, key, frame))
                self._on_readable()

        endpoint = Endpoint(self.switch, self.host, route, SocketOptions(1, _RECEIVE_QUEUE), rng, on_frame)
        self._incoming.append(endpoint)
        return endpoint

    def close(self) -> None:
        self.set_peers({})
        for endpoint in self._incoming:
            endpoint.close()
        del self.switch.listeners[self.address]


class _Dealer:
    """One lane to one peer. It reconnects by itself, and queues nothing meanwhile."""

    def __init__(self, sockets: VirtualPeerSockets, peer: Peer, queue: int, rng: SeededRandom) -> None:
        self.endpoint: Endpoint | None = None
        self._sockets = sockets
        self._address, self._key = peer
        self._options = SocketOptions(queue, 1)
        self._rng = rng
        self._is_closed = False
        sockets.switch.schedule.after(rng.uniform(0.001, 0.003), self._connect, MIN_RECONNECT_S)

    def _connect(self, backoff_s: float) -> None:
        if self._is_closed:
            return
        own, switch = self._sockets, self._sockets.switch
        route, listener = switch.find_route(own.host, self._address), switch.listeners.get(self._address)
        if route and listener and not own.is_frozen() and listener.key == self._key and own.key in listener.accepted:
            self.endpoint = Endpoint(switch, own.host, route, self._options, self._rng, self._on_lost)
            self.endpoint.join(listener.open_endpoint(route, own.key, self._rng))
        else:
            if route and listener:
                own.on_refused(self._key, listener)
            switch.schedule.after(backoff_s, self._connect, min(2 * backoff_s, MAX_RECONNECT_S))

    def _on_lost(self, frame: bytes | None) -> None:
        self.endpoint = None
        self._sockets.switch.schedule.after(MIN_RECONNECT_S, self._connect, 2 * MIN_RECONNECT_S)

    def close(self) -> None:
        self._is_closed = True
        if self.endpoint is not None:
            self.endpoint.close()
