"""The network between hosts: who listens where, each host's bandwidth, and faults of links.

    undo = switch.block("s1", CLIENT_PORT, ["h1"])        # a firewall rule
    undo = switch.limit(switch.uplinks, "s1", 64_000, queue_s=0.4)
    undo = switch.drop_large_packets("s1")                # an MTU black hole
    undo = switch.delay([("s1", "h1")], 8.0, ramp_s=20)   # a queue that fills

Partitions are those of `Network`. TCP needs both directions, so a link that is cut in one direction
stops its connections altogether. A one-way fault is a blocked port: connections that the other side
has opened keep working.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from tests.correctness.sim.randomness import SeededRandom
from tests.correctness.sim.virtual.clock import Schedule
from tests.correctness.sim.virtual.network import Link, Network

PEER_PORT, CLIENT_PORT = "8310", "8311"
MAX_PACKET_BYTES = 1400
_HEADER_BYTES = 66
"""Ethernet's, IP's and TCP's headers of one packet."""
_MIN_SEGMENT_S = 0.005
"""A fast line carries several packets in one event, which saves CPU time."""
_ANY_HOST = ""

Undo = Callable[[], object]


class Route(NamedTuple):
    """The host that opens a connection, and the host and port that accept it."""

    source: str
    target: str
    port: str


class Line:
    """A host's uplink or downlink: a FIFO queue that drains at a fixed rate, like `tc`'s `tbf`.

    Each connection keeps at most `window_bytes` in the queue. So busy connections get equal shares
    of the bandwidth, and together they fill the queue and delay all others, as with TCP.
    """

    def __init__(self, bits_per_s: float, queue_s: float) -> None:
        self._bytes_per_s = bits_per_s / 8
        self._queue_bytes = queue_s * self._bytes_per_s
        self._free_at = 0.0
        self.segment_bytes = max(MAX_PACKET_BYTES, int(self._bytes_per_s * _MIN_SEGMENT_S))
        self.queued: Counter[object] = Counter()
        """The bytes in the queue, for each connection that has any."""

    @property
    def window_bytes(self) -> float:
        return max(self.segment_bytes, self._queue_bytes / max(1, len(self.queued)))

    def enqueue(self, connection: object, size: int, now: float) -> float:
        """Queue a segment, and return the time at which it will have left."""
        packets = -(-size // MAX_PACKET_BYTES)
        self._free_at = max(self._free_at, now) + (size + packets * _HEADER_BYTES) / self._bytes_per_s
        self.queued[connection] += size
        return self._free_at

    def dequeue(self, connection: object, size: int) -> None:
        self.queued[connection] -= size
        if not self.queued[connection]:
            del self.queued[connection]


class Switch:
    """Connects the hosts. Their links have unlimited bandwidth until `limit` is called."""

    def __init__(self, schedule: Schedule, network: Network, rng: SeededRandom) -> None:
        self.schedule = schedule
        self.network = network
        self.rng = rng
        self.listeners: dict[str, Any] = {}
        """By address. Each has a `host` and `is_frozen()`."""
        self.uplinks: dict[str, Line] = {}
        self.downlinks: dict[str, Line] = {}
        self.opened = 0
        """How many connections were opened."""
        self.carried: Counter[Link] = Counter()
        """The bytes that have arrived over each link, without the packets' headers."""
        self.on_send: Callable[[str, str, bytes, bool], None] = lambda sender, receiver, frame, is_request: None
        """Called for each message from or to a client, with the names of both hosts."""
        self._blocked: list[Route] = []
        self._black_holes: list[str] = []
        self._delays: dict[Link, Callable[[], float]] = {}

    def block(self, target: str, port: str, sources: Iterable[str] = (_ANY_HOST,)) -> Undo:
        """Drop all packets of the connections that `sources`, by default all hosts, open to a port."""
        routes = [Route(source, target, port) for source in sources]
        self._blocked += routes

        def unblock() -> None:
            for route in routes:
                self._blocked.remove(route)

        return unblock

    def drop_large_packets(self, host: str) -> Undo:
        """Drop frames above `MAX_PACKET_BYTES` from and to a host. Each one blocks its connection."""
        self._black_holes.append(host)
        return lambda: self._black_holes.remove(host)

    def limit(self, lines: dict[str, Line], host: str, bits_per_s: float, queue_s: float = 0.0) -> Undo:
        """Limit a host's line in `uplinks` or `downlinks`. When saturated, it adds a delay of `queue_s`."""
        lines[host] = Line(bits_per_s, queue_s)
        return lambda: lines.pop(host)

    def delay(self, links: list[Link], seconds: float, ramp_s: float = 0.0) -> Undo:
        """Delay the data on these (sender, receiver) links. The delay grows from 0 to `seconds` within `ramp_s`."""
        began = self.schedule.now

        def current() -> float:
            return seconds * min(1.0, (self.schedule.now - began) / ramp_s) if ramp_s else seconds

        self._delays |= dict.fromkeys(links, current)
        return lambda: [self._delays.pop(link) for link in links]

    def delay_s(self, sender: str, receiver: str) -> float:
        current = self._delays.get((sender, receiver))
        return 0.0 if current is None else current()

    def lines(self, sender: str, receiver: str) -> list[Line]:
        """Return the limited lines between two hosts."""
        if sender == receiver or not (self.uplinks or self.downlinks):
            return []
        return [line for line in (self.uplinks.get(sender), self.downlinks.get(receiver)) if line is not None]

    def passes(self, route: Route, size: int = 0) -> bool:
        """Return whether a frame of this size gets through on a connection, in either direction."""
        source, target, port = route
        if source == target:
            return True
        if self._blocked and (route in self._blocked or (_ANY_HOST, target, port) in self._blocked):
            return False
        if size > MAX_PACKET_BYTES and (source in self._black_holes or target in self._black_holes):
            return False
        return self.network.connected(source, target)

    def find_route(self, source: str, address: str) -> Route | None:
        """Return the route to an address, or None if no handshake with it would complete now."""
        listener = self.listeners.get(address)
        if listener is None or listener.is_frozen():
            return None
        route = Route(source, listener.host, address.rpartition(":")[2])
        return route if self.passes(route) else None

    def sent_bytes(self, host: str) -> int:
        """Return the bytes from this host that have arrived at other hosts."""
        return sum(size for (sender, receiver), size in self.carried.items() if sender == host != receiver)

    def received_bytes(self, host: str) -> int:
        return sum(size for (sender, receiver), size in self.carried.items() if receiver == host != sender)
