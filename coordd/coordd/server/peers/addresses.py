"""Finds the address at which each peer is reachable.

A server is authenticated by its key, so it is safe to try any address. The candidates are, in
order:

1. the IP addresses that its known address resolves to,
2. while it is unreachable, those of its addresses in this server's configuration file,
3. the host that it last sent from, which finds a server that has moved.

Each candidate is tried for one second, or up to three if the peer has been unreachable for longer.
If a hello arrives from the peer's known host while another host is being tried, the known address is
retried at once. That happens only once per outage, because the peer may send from one address and
listen on another.

An open connection is kept even if DNS changes. A peer that is unreachable for ten seconds is logged
once, with advice.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import NamedTuple

from coordd.resolver.hosts import Resolver
from coordd.settings.formats import with_port

_MIN_TIMEOUT, _MAX_TIMEOUT = 1.0, 3.0
"""Seconds for which one candidate is tried. A handshake may take over a second."""
_TIMEOUT_FRACTION = 0.5
"""The timeout per candidate, as a fraction of the time without a connection."""
_SETTLED_S = 1.0
_WARN_AFTER_S = 10.0
"""How long a peer may be unreachable before a warning. Restarts take a few seconds."""


class UnreachablePeer(NamedTuple):
    """An unreachable peer, with the reason and advice."""

    key: str
    address: str
    reason: str
    advice: str


@dataclass(slots=True)
class _PeerAddress:
    """The connection attempts to one peer."""

    address: str
    """The known address, perhaps with a host name."""
    current: str = ""
    """The numeric address in use, or "" if there is none."""
    tried_since: float | None = None
    """Since when the current candidate has been tried without success."""
    up_since: float | None = None
    lost_since: float | None = None
    """Since when the peer has been unreachable at all candidates."""
    refused_at: str = ""
    """The last candidate that closed the connection during the handshake."""
    reported: bool = False
    has_greeted: bool = False
    """Whether a hello has arrived since the last `run_once`."""
    has_gone_back: bool = False
    """Whether a hello has already caused a switch to the known address in this outage."""

    @property
    def timeout(self) -> float:
        """Return how many seconds to try the current candidate."""
        away = (self.tried_since or 0.0) - (self.lost_since or 0.0)
        return min(max(_MIN_TIMEOUT, _TIMEOUT_FRACTION * away), _MAX_TIMEOUT)


class PeerAddresses:
    """The candidate addresses of all of this server's peers."""

    def __init__(self, resolver: Resolver) -> None:
        self._resolver = resolver
        self._peers: dict[str, _PeerAddress] = {}
        self._listed: Mapping[str, Sequence[str]] = {}
        """Addresses in this server's configuration file, by key."""
        self._seen_at: dict[str, str] = {}
        """Host from which each key was last heard."""
        self._resolved = 0
        """The resolver's `changes` when the candidates were last computed."""

    def find(
        self,
        contacts: Mapping[str, str],
        connected: Collection[str],
        listed: Mapping[str, Sequence[str]] = MappingProxyType({}),
    ) -> dict[str, str]:
        """Return the numeric address to connect to for each key, or "". `contacts` has each key's
        known address, and `listed` further addresses from the configuration file."""
        self._resolved, self._listed = self._resolver.changes, listed
        earlier, self._peers = self._peers, {}
        for key, address in contacts.items():
            peer = earlier.get(key)
            if peer is None or peer.address != address:
                peer = _PeerAddress(address)
            self._peers[key] = peer
            if not peer.current or key not in connected:
                candidates = self._candidates(key, peer)
                if peer.current not in candidates:
                    peer.current, peer.tried_since = next(iter(candidates), ""), None
        self._seen_at = {key: host for key, host in self._seen_at.items() if key in contacts}
        return {key: peer.current for key, peer in self._peers.items()}

    def seen(self, key: str, host: str) -> None:
        """Record the source host of a hello from the peer with this public key."""
        if host:
            self._seen_at[key] = host
            if peer := self._peers.get(key):
                peer.has_greeted = True

    def run_once(self, connected: Collection[str], refused: Collection[str], now: float) -> bool:
        """Advance each unreachable peer to its next candidate. Return whether `find` must be called
        again. `refused` has the keys of peers that just closed a connection."""
        moved = False
        for key, peer in self._peers.items():
            has_greeted, peer.has_greeted = peer.has_greeted, False
            if key in connected:
                peer.up_since = now if peer.up_since is None else peer.up_since
                peer.tried_since = peer.lost_since = None
                peer.refused_at, peer.reported, peer.has_gone_back = "", False, False
                continue
            peer.up_since = None
            if key in refused:
                peer.refused_at = peer.current
            if peer.tried_since is None:
                peer.tried_since = now
                peer.lost_since = now if peer.lost_since is None else peer.lost_since
            elif now - peer.tried_since >= peer.timeout:
                self._resolver.failed(peer.address, peer.current)
                candidates = self._candidates(key, peer)
                if any(candidate != peer.current for candidate in candidates):
                    position = candidates.index(peer.current) + 1 if peer.current in candidates else 0
                    peer.current, peer.tried_since, moved = candidates[position % len(candidates)], None, True
            # A peer whose queue is full counts as disconnected, so give its connection time to recover.
            is_lost = now - (peer.lost_since or 0.0) >= _MIN_TIMEOUT
            if has_greeted and is_lost and self._go_back(peer, self._seen_at[key]):
                moved = True
        return moved or self._resolver.changes != self._resolved

    def unreachable(self, now: float) -> list[UnreachablePeer]:
        """Return the peers to report as unreachable now. Each is returned once per outage."""
        unreachable = []
        for key, peer in self._peers.items():
            if peer.lost_since is not None and now - peer.lost_since >= _WARN_AFTER_S and not peer.reported:
                peer.reported = True
                unreachable.append(UnreachablePeer(key, peer.address, *self._explain(peer)))
        return unreachable

    def stable_address(self, key: str, now: float) -> str:
        """Return the numeric address at which this key has been reached for a second, or ""."""
        peer = self._peers.get(key)
        return peer.current if peer and peer.up_since is not None and now - peer.up_since >= _SETTLED_S else ""

    def _go_back(self, peer: _PeerAddress, host: str) -> bool:
        """Switch to the known address if the peer sent from there while another host is being tried.
        Return whether the address has changed."""
        source = with_port(host, int(peer.address.rpartition(":")[2]))
        is_being_tried = source.rpartition(":")[0] == peer.current.rpartition(":")[0]
        if peer.has_gone_back or is_being_tried or source not in self._resolver.addresses(peer.address):
            return False
        peer.current, peer.tried_since, peer.has_gone_back = source, None, True
        return True

    def _candidates(self, key: str, peer: _PeerAddress) -> list[str]:
        candidates = list(self._resolver.addresses(peer.address))
        if peer.lost_since is not None:
            candidates += [
                place for address in self._listed.get(key, ()) for place in self._resolver.addresses(address)
            ]
        if host := self._seen_at.get(key):
            candidates.append(with_port(host, int(peer.address.rpartition(":")[2])))
        return list(dict.fromkeys(candidates))

    def _explain(self, peer: _PeerAddress) -> tuple[str, str]:
        """Return why a peer is unreachable, and what to do."""
        if not peer.current:
            reason = self._resolver.error(peer.address) or "its name is still being looked up"
            return reason, "add the name to DNS or /etc/hosts, or correct the name"
        if peer.refused_at:
            reason = (
                f"the peer at {peer.refused_at} has a different key, does not know this server's key, or is not coordd"
            )
            return reason, "correct the address if that is the wrong host; otherwise correct the public keys"
        advice = "start it; if it has moved, update its DNS record or run `coordctl operator raft move-peer`"
        return f"no response from {peer.current}", advice
