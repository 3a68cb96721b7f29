"""Find the address at which each server can be reached.

A server is identified by its key, so any address may be tried. These numeric addresses are the
server's *places*:

1. those behind its known address,
2. while it is not reached, those behind its addresses in this server's configuration file,
3. the host from which it was last heard, which finds a server that has moved.

Each place is tried for one second, or for up to three if the server has been away for longer. An
open connection is kept, even if a host name gets another address later. If a server is not reached
for ten seconds, the operator is told once, with advice.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import NamedTuple

from coordd.resolver.hosts import Resolver
from coordd.settings.formats import with_port

_PATIENCE_SECONDS, _MAX_PATIENCE = 1.0, 3.0
"""Shortest and longest time for which one place is tried. A handshake may take over a second."""
_PATIENCE_SHARE = 0.5
"""Time for one place, as a share of the time for which there has been no connection."""
_SETTLED_SECONDS = 1.0
_TELL_SECONDS = 10.0
"""How long a server may be away before the operator is told. Restarts take some seconds."""


class Trouble(NamedTuple):
    """A server that is not reached: why, and what to do about it."""

    key: str
    address: str
    reason: str
    advice: str


@dataclass(slots=True)
class _Way:
    """The search for one server."""

    address: str
    """The known address, perhaps with a host name."""
    place: str = ""
    """The numeric address in use, or "" if there is none."""
    tried_since: float | None = None
    """Since when this place has been tried without a connection."""
    up_since: float | None = None
    lost_since: float | None = None
    """Since when there has been no connection to any place."""
    refused_at: str = ""
    """The last place where the other side closed a connection before it was established."""
    told: bool = False

    @property
    def patience(self) -> float:
        """Return for how many seconds to try the present place."""
        away = (self.tried_since or 0.0) - (self.lost_since or 0.0)
        return min(max(_PATIENCE_SECONDS, _PATIENCE_SHARE * away), _MAX_PATIENCE)


class Ways:
    """The places of all servers that one server connects to."""

    def __init__(self, resolver: Resolver) -> None:
        self._resolver = resolver
        self._ways: dict[str, _Way] = {}
        self._listed: Mapping[str, Sequence[str]] = {}
        """Addresses in this server's configuration file, by key."""
        self._seen_at: dict[str, str] = {}
        """Host from which each key was last heard."""
        self._resolved = 0
        """The resolver's `changes` when the places were last computed."""

    def find(
        self,
        contacts: Mapping[str, str],
        connected: Collection[str],
        listed: Mapping[str, Sequence[str]] = MappingProxyType({}),
    ) -> dict[str, str]:
        """Return the place to connect to for each key, or "". `contacts` has the known address of
        each key, and `listed` further ones from this server's configuration file."""
        self._resolved, self._listed = self._resolver.changes, listed
        earlier, self._ways = self._ways, {}
        for key, address in contacts.items():
            way = earlier.get(key)
            if way is None or way.address != address:
                way = _Way(address)
            self._ways[key] = way
            if not way.place or key not in connected:
                places = self._places(key, way)
                if way.place not in places:
                    way.place, way.tried_since = next(iter(places), ""), None
        self._seen_at = {key: host for key, host in self._seen_at.items() if key in contacts}
        return {key: way.place for key, way in self._ways.items()}

    def seen(self, key: str, host: str) -> None:
        """Note the host from which a message under this key came."""
        if host:
            self._seen_at[key] = host

    def turn(self, connected: Collection[str], refused: Collection[str], now: float) -> bool:
        """Move on to the next place of each server that is not reached. Returns whether `find` must
        be called again. For the `refused` keys the other side has just closed a connection."""
        moved = False
        for key, way in self._ways.items():
            if key in connected:
                way.up_since = now if way.up_since is None else way.up_since
                way.tried_since = way.lost_since = None
                way.refused_at, way.told = "", False
                continue
            way.up_since = None
            if key in refused:
                way.refused_at = way.place
            if way.tried_since is None:
                way.tried_since = now
                way.lost_since = now if way.lost_since is None else way.lost_since
            elif now - way.tried_since >= way.patience:
                self._resolver.failed(way.address, way.place)
                places = self._places(key, way)
                if len(places) > 1:
                    next_one = places.index(way.place) + 1 if way.place in places else 0
                    way.place, way.tried_since, moved = places[next_one % len(places)], None, True
        return moved or self._resolver.changes != self._resolved

    def troubles(self, now: float) -> list[Trouble]:
        """Return the servers that the operator must be told of now. Each is returned once."""
        found = []
        for key, way in self._ways.items():
            if way.lost_since is not None and now - way.lost_since >= _TELL_SECONDS and not way.told:
                way.told = True
                found.append(Trouble(key, way.address, *self._explain(way)))
        return found

    def place_of(self, key: str, now: float) -> str:
        """Return the numeric address at which this key has been reached for a second, or ""."""
        way = self._ways.get(key)
        return way.place if way and way.up_since is not None and now - way.up_since >= _SETTLED_SECONDS else ""

    def _places(self, key: str, way: _Way) -> list[str]:
        places = list(self._resolver.addresses(way.address))
        if way.lost_since is not None:
            places += [place for address in self._listed.get(key, ()) for place in self._resolver.addresses(address)]
        if host := self._seen_at.get(key):
            places.append(with_port(host, int(way.address.rpartition(":")[2])))
        return list(dict.fromkeys(places))

    def _explain(self, way: _Way) -> tuple[str, str]:
        """Return why a server is not reached, and what to do."""
        if not way.place:
            reason = self._resolver.fault(way.address) or "its name is still being looked up"
            return reason, "give that name an address in DNS or in /etc/hosts, or write the right name"
        if way.refused_at:
            reason = f"who answers at {way.refused_at} has another key, or does not know the key of this server"
            return reason, "correct the address if that is another host, else the public keys"
        advice = "start it, or tell where it is now: in DNS if its address has a name, else by `coordctl operator raft move-peer`"
        return f"nobody answers at {way.place}", advice
