"""A second connection to a server, on which renewals and heartbeats overtake bulk data. No I/O.

A priority is useless behind a full socket, in either direction. A client can't know which replies will
be large, and views must stay in order with their progress reports. So all of that stays on the *main*
connection, and the urgent requests move to an *urgent* one. It is opened when

- an urgent request is late while other data is in flight,
- large writes stay unacknowledged. Pings then show whether their server lives, or
- the leader stays silent.

It closes after a minute without such a reason. Servers need not know which connection is which.

If a server answers a ping there while its main connection stays silent, the main one is stuck, for
example behind a segment that an MTU black hole drops. The server's kernel would retry that for 30 s, so
the client reconnects. Replies to urgent requests are no such evidence: an overloaded server sends them first.
"""

import math
from collections.abc import Callable

from coordd.client.protocol.exchange import Exchange
from coordd.client.protocol.fleet import Fleet
from coordd.client.protocol.lateness import SILENCE_S
from coordd.client.protocol.peers import Link, Peer
from coordd.client.protocol.servers import ServerList
from coordd.client.protocol.uploads import BULK_BYTES
from coordd.messages.client import Keepalive

_TICK_S = 0.2
_KEEP_S = 60.0
_PING_S = 0.35
_LOST_REPLY_S = 5.0
"""After this long a reply may have been dropped, because the server's queue for the client was full."""


class Lanes:
    def __init__(self, servers: ServerList, exchange: Exchange, fleet: Fleet, log: Callable[[str], None]) -> None:
        self.wanted: frozenset[str] = frozenset()
        """The servers to which an urgent connection should be open."""
        self.stuck: list[str] = []
        """The servers whose main connection the shell should close. It takes them out."""
        self.next_deadline = math.inf
        self._servers = servers
        self._exchange = exchange
        self._fleet = fleet
        self._log = log
        if not servers.agent:
            exchange.on_upload, exchange.on_congested = self._check_soon, self._want
            exchange.on_quiet, exchange.on_silent = self._ping_main, self._silent

    def connected(self, server: str, now: float) -> None:
        if server not in self._servers.up:  # it has just been held (`admission.py`)
            return
        self._servers.peers[server].link.is_urgent_up = True
        self._exchange.resend_urgent(server, now)
        self.tick(now)

    def lost(self, server: str, now: float) -> None:
        """Record that the urgent connection is closed. It is opened again for the next reason."""
        self.wanted -= {server}
        if server in self._servers.up:
            link = self._servers.peers[server].link
            was_up, link.is_urgent_up, link.urgent_until = link.is_urgent_up, False, -math.inf
            link.urgent_ping = 0
            if was_up:
                self._exchange.resend_urgent(server, now)

    def heard(self, server: str, request: int, now: float) -> None:
        peer = self._servers.peers[server]
        peer.link.urgent_heard_at = now
        if request == peer.link.urgent_ping:
            peer.link.urgent_ping = 0
            if peer.is_silent:
                peer.link.stuck_since = min(peer.link.stuck_since, now)

    def bulk_received(self, server: str, now: float) -> None:
        if server in self.wanted:
            self._want(server, now)

    def tick(self, now: float) -> None:
        self.next_deadline = math.inf
        for server, link in self._servers.links():
            peer = self._servers.peers[server]
            is_uploading = link.uploads.bytes >= BULK_BYTES
            if is_uploading or (peer.is_silent and self._is_needed(server)):
                self._check_soon(now)
                if self._is_due(peer, now):
                    self._want(server, now)
                    self._ping_urgent(server, link, now)
            if is_uploading and link.uploads.since + _LOST_REPLY_S <= now:
                self._ping_main(server, now)  # only a reply on the main connection makes room for held writes
            if link.stuck_since + SILENCE_S <= now and peer.is_silent:
                self._log(f"replies from {server} are stuck although it responds: reconnecting; check the path's MTU")
                link.stuck_since = math.inf
                self.stuck.append(server)
            if link.urgent_until > now:
                self.next_deadline = min(self.next_deadline, link.urgent_until)
        self.wanted = frozenset(server for server, link in self._servers.links() if link.urgent_until > now)

    def _is_needed(self, server: str) -> bool:
        """Return whether no other server can take this one's place."""
        return server == self._servers.named or len(self._servers.up) == 1

    def _is_due(self, peer: Peer, now: float) -> bool:
        """Return whether to open the urgent connection now. A large fleet waits longer, so that its
        handshakes don't add to a server's overload."""
        if peer.is_silent:
            return peer.overdue_since + SILENCE_S + self._fleet.reconnect_window <= now
        return peer.link.uploads.since + _TICK_S <= now

    def _ping_urgent(self, server: str, link: Link, now: float) -> None:
        if link.is_urgent_up and not link.urgent_ping and max(link.heard_at, link.urgent_pinged_at) + _PING_S <= now:
            link.urgent_ping, link.urgent_pinged_at = self._ping(server, now, is_urgent=True), now

    def _silent(self, server: str, now: float) -> None:
        self._ping_main(server, now)
        self._check_soon(now)

    def _ping_main(self, server: str, now: float) -> None:
        """Ask for a sign of life, unless the last ping may still be answered."""
        link = self._servers.peers[server].link
        if link.ping <= link.acknowledged or link.pinged_at + _LOST_REPLY_S <= now:
            link.ping, link.pinged_at = self._ping(server, now, is_urgent=False), now

    def _ping(self, server: str, now: float, *, is_urgent: bool) -> int:
        """Send a request that servers of any version answer at once, and return its id."""
        request = self._exchange.next_request()
        self._exchange.send_message(server, Keepalive(), "", request, now + _KEEP_S, is_urgent=is_urgent)
        return request

    def _want(self, server: str, now: float) -> None:
        self._servers.peers[server].link.urgent_until = now + _KEEP_S
        self.wanted |= {server}
        self.next_deadline = min(self.next_deadline, now + _KEEP_S)

    def _check_soon(self, now: float) -> None:
        self.next_deadline = min(self.next_deadline, now + _TICK_S)
