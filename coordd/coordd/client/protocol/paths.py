"""Distinguishes a slow path to a server from a busy server. No I/O.

Both keep sending late replies, so neither is silent (`lateness.py`). Another path helps only in the
first case. So a late call starts a race of two pings:

    0.0 s   an urgent ping to the server, which answers it ahead of its backlog
    0.5 s   no reply: an ordinary ping to another server. In a race for the leader it is forwarded
    1.0 s   still no reply, but the second ping took at most 0.3 s: the path is slow

A leader that is too busy to read the first ping delays or refuses the second one.

Calls and subscriptions avoid a slow path. The race is repeated until the first ping is answered in
time, or the second one is refused.
"""

import math
from collections.abc import Callable

import msgspec

from coordd.client.protocol.exchange import Exchange
from coordd.client.protocol.fleet import Fleet
from coordd.client.protocol.lateness import QUIET_S, SILENCE_S
from coordd.client.protocol.peers import Link
from coordd.client.protocol.servers import ServerList
from coordd.client.protocol.uploads import BULK_BYTES
from coordd.errors import BusyError, NotFoundError
from coordd.messages.client import Error, Forwarding, Keepalive, ReplyBody

URGENT_PING = Keepalive(client=2**63 - 1)
"""The keepalive of a registration is urgent. No client has this id, so it renews nothing."""
_FAST_S = 0.3
_INTERVAL_S = 1.5
"""The minimum time between two races for one server. It grows with the fleet."""


class _Race(msgspec.Struct, eq=False):
    link: Link
    began_at: float
    received_bytes: int
    """The link's count at the start."""
    due_at: float
    direct: int = 0
    """The request id of the first ping, or 0 once it is answered."""
    is_on_urgent_connection: bool = False
    rival: int = 0
    """The request id of the second ping, once it is sent."""
    rival_deadline: float = math.inf
    needs_forwarding: bool = False
    is_rival_fast: bool = False
    is_over: bool = False

    @property
    def is_unanswered(self) -> bool:
        """Whether neither the first ping nor a later request was answered. A server may drop a reply."""
        return self.direct > self.link.acknowledged

    @property
    def is_behind_bulk(self) -> bool:
        """Whether the client's own data may delay the first ping. Copies would only add to that."""
        link = self.link
        is_in_frame = link.heard_at > link.frame_at + _FAST_S
        bulk_bytes = max(link.uploads.bytes, link.received_bytes - self.received_bytes)
        return not self.is_on_urgent_connection and (is_in_frame or bulk_bytes >= BULK_BYTES)


class Paths:
    def __init__(
        self, servers: ServerList, exchange: Exchange, fleet: Fleet, on_slow: Callable[[str, float], None]
    ) -> None:
        self.next_deadline = math.inf
        self.races: dict[str, _Race] = {}
        """By server. A race stays until the next one may begin, and while its first ping is unanswered."""
        self._servers = servers
        self._exchange = exchange
        self._fleet = fleet
        self._on_slow = on_slow
        exchange.on_late = self._late

    def lost(self, server: str) -> None:
        self.races.pop(server, None)

    def answered(self, request: int, body: ReplyBody, now: float) -> bool:
        """Process the reply to a ping. Return False if the request was none."""
        for server, race in self.races.items() if request else ():
            if request == race.direct:
                race.direct = 0
                if now < race.began_at + QUIET_S and race.link.is_slow:
                    self._servers.set_slow(server, is_slow=False)
                return True
            if request == race.rival:
                if type(body) is Forwarding:
                    race.needs_forwarding = False
                elif type(body) is not Error or body.code == NotFoundError.code:  # a client without subscriptions
                    race.is_rival_fast = now <= race.rival_deadline and not race.needs_forwarding
                elif body.code == BusyError.code:
                    self._servers.set_slow(server, is_slow=False)
                return True
        return False

    def tick(self, now: float) -> None:
        for server, race in list(self.races.items()):
            if race.due_at > now:
                continue
            if not race.is_over:
                if race.rival or not (race.is_unanswered and self._send_rival(server, race, now)):
                    self._finish(server, race, now)
            elif race.link.is_slow:
                self._begin(server, now)
            elif race.is_unanswered:
                race.due_at = math.inf
            else:
                del self.races[server]
        self.next_deadline = min((race.due_at for race in self.races.values()), default=math.inf)

    def _late(self, server: str, now: float) -> None:
        last = self.races.get(server)
        if len(self._servers.up) > 1 and (last is None or last.due_at == math.inf):
            self._begin(server, now)

    def _begin(self, server: str, now: float) -> None:
        link, last = self._servers.peers[server].link, self.races.get(server)
        race = self.races[server] = _Race(link, now, link.received_bytes, now + QUIET_S)
        race.is_on_urgent_connection = is_urgent = link.is_urgent_up
        if last and last.is_unanswered and last.is_on_urgent_connection == is_urgent and not link.is_slow:
            race.direct = last.direct  # pings must not pile up at a busy server
        else:
            race.direct = self._exchange.next_request()
            self._exchange.send_message(server, URGENT_PING, "", race.direct, now + SILENCE_S, is_urgent=is_urgent)
        self.next_deadline = min(self.next_deadline, race.due_at)

    def _send_rival(self, server: str, race: _Race, now: float) -> bool:
        """Send the second ping. Return False if there is no other server."""
        other = self._servers.choose(now, leading=True, avoid=server)
        if other is None or other == server:
            return False
        leader = self._servers.named if self._servers.is_leader(server) else ""
        race.rival, race.needs_forwarding = self._exchange.next_request(), bool(leader)
        race.rival_deadline, race.due_at = now + _FAST_S, now + QUIET_S
        self._exchange.send_message(other, Keepalive(), "", race.rival, now + SILENCE_S, forward_to=leader)
        return True

    def _finish(self, server: str, race: _Race, now: float) -> None:
        race.is_over, race.due_at = True, race.began_at + _INTERVAL_S * self._fleet.slowdown
        if race.is_unanswered and race.is_rival_fast and not (race.is_behind_bulk or race.link.is_slow):
            self._servers.set_slow(server, is_slow=True)
            self._exchange.bypass(server, now)
            self._on_slow(server, now)
