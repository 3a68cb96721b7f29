"""A client's server list: which servers to connect to, and which to send a request to. No I/O.

**Seeds and the list.** The client starts with the configured addresses, the seeds. The first server
it reaches sends the list of all servers with their public keys. The list is trusted because that
server was authenticated. From then on the client connects to the listed servers.

It falls back to the seeds if no listed server responds, or if the leader is unreachable at its
listed address. A client behind port forwarding may reach only the seeds, and after a move the
leader may not yet be at the address that the others know.

**Another cluster's list** is ignored, unless the client's cluster was bootstrapped again (`ClusterSwitch`),
as happens when servers lose their disks but keep their secret or keys. The client should then
switch, but not because of one stray server, such as one that bootstrapped alone or has an old disk.
It switches only if, for five seconds:

- no server claims to belong to the client's cluster,
- more than half of the seeds lead to the other cluster,
- the other cluster has a leader, and more than half as many voters as the old one,
- the client accepts the other cluster (`admission.py`).

**Names.** `links.py` resolves host names, and reports their addresses with `resolved`.

**Several keys for one address.** A server may have its old or its new key, and a list may still have
a dead member at the address of its replacement. If a server rejects one key, the client tries the next.

**State.** Each address has one `Peer`, and there is one `Leader` (`peers.py`). Only the events below
change which server is connected, silent or leading. `targets`, `up` and `leader` are derived from the
records after each such event, because every request reads them.
"""

import math
import random
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence, Set
from types import MappingProxyType

from coordd.client.protocol.peers import Leader, Link, Origin, Peer
from coordd.messages.client import ServerInfo, Servers

MAX_SERVERS = 32
"""More than a cluster ever has, including some servers that were replaced."""

_SUSPICION_S = 5.0
_CONNECT_S = 0.5
"""How long the connection to a named leader may take. Replacing a killed leader takes less."""
_DETOUR_S = 1.0
"""How long the leader must be overdue until forwarding counts as a detour. A short stall is none."""
_REFUSALS_BEFORE_SILENT = 3
"""A search for the leader leaves out silent servers at first. A blocking read would wait seconds at a frozen one."""


class ServerList:
    """`seeds` maps addresses to public keys, or the path of an agent's socket to "". `other_keys`
    has a second key that the server at an address may have. The first list from a server replaces
    `other_keys`."""

    def __init__(
        self, seeds: Mapping[str, str], rng: random.Random, other_keys: Mapping[str, str] = MappingProxyType({})
    ) -> None:
        self.agent = "" in seeds.values()
        """Whether the client is connected to an agent instead of servers. An agent has no key."""
        self.names: dict[str, str] = {}
        """Seeds with a host name, which must be resolved first, with their public keys."""
        self._next_keys: dict[str, str] = {}
        """For names with two keys: the key to try after each of them."""
        self.fault = ""
        """Why none of the names could be resolved, or why the agent's socket can't be opened."""
        self.cluster_id = ""
        self.foreign: Sequence[str] = ()
        """Servers that respond but get no requests, because they are not in the client's cluster."""
        self.members: tuple[ServerInfo, ...] = ()
        """The cluster's servers, from the last list."""
        self.peers = {address: Peer({Origin.SEED: key}) for address, key in seeds.items()}
        self.set_other_keys(other_keys)
        self._leader = Leader()
        self._list_index = (-1, 0)
        self._ask_all = False
        self._sticky = ""
        self._rng = rng
        self.targets: Mapping[str, str] = {}
        """The servers to connect to, as address → public key."""
        self.known: Mapping[str, str] = {}
        """Servers that are worth storing for the next start."""
        self.up: Set[str] = frozenset()
        """Connected servers."""
        self.confirmed = ""
        """The same as `leader` once that server has answered as leader, or else ""."""
        self._trusted = ""
        self._derive()

    # --- views --------------------------------------------------------------------------------------------------------

    @property
    def leader(self) -> str:
        """Address of the server that is believed to lead and to respond, or ""."""
        return self._trusted

    @leader.setter
    def leader(self, address: str) -> None:
        self._leader = Leader(address, term=self._leader.term, epoch=self._leader.epoch)
        self._derive()

    @property
    def named(self) -> str:
        """Address of the leader according to the servers, or "". It may be unreachable from here."""
        return self._leader.address

    @property
    def term(self) -> int:
        """The highest term of a list that named a leader, or 0."""
        return self._leader.term

    @property
    def list_index(self) -> tuple[int, int]:
        """Return the log indexes of the Raft configuration and of the server statuses in the last server list."""
        return self._list_index

    @property
    def epoch(self) -> int:
        """A number that rises with each new leader."""
        return self._leader.epoch

    @property
    def detoured_leader(self) -> str:
        """The leader's address while followers forward this client's requests to it, or ""."""
        return self._leader.address if self._leader.is_detoured or self._is_leader_slow else ""

    @property
    def _is_leader_slow(self) -> bool:
        address = self._leader.reached_at
        return bool(address) and self.peers[address].link.is_slow

    @property
    def silent(self) -> Set[str]:
        """Connected servers that have sent nothing since a reply was overdue."""
        return {address for address, peer in self.peers.items() if peer.is_silent}

    @property
    def ask_all(self) -> bool:
        """Whether to connect to all known addresses, because the cluster may have been bootstrapped
        again."""
        return self._ask_all

    @ask_all.setter
    def ask_all(self, ask_all: bool) -> None:
        self._ask_all = ask_all
        self._derive()

    @property
    def given(self) -> tuple[Set[str], int]:
        """The seed addresses, and their count including unresolved names."""
        seeds, resolved = self._keys(Origin.SEED), self._keys(Origin.RESOLVED)
        return {*resolved, *seeds}, len(seeds) + max(len(resolved), len(self.names))

    @property
    def leaving(self) -> Mapping[str, str]:
        """Connected servers that are no longer targets, such as seeds once listed servers
        respond."""
        return {address: self.peers[address].key_in_use for address in sorted(self.up - self.targets.keys())}

    @property
    def reaches_listed(self) -> bool:
        """Whether a listed server is connected. If not, the servers may have moved."""
        return any(self.peers[address].is_listed for address in self.up)

    @property
    def rejecting(self) -> list[str]:
        """Targets whose handshake failed, so that the key known for them may be wrong."""
        return [address for address, key in self.targets.items() if key and self.peers[address].is_rejecting]

    @property
    def preferred(self) -> str:
        """Return the server for requests that any server can answer, or "" if none is chosen."""
        return self._sticky

    def links(self) -> Iterator[tuple[str, Link]]:
        """Yield the connected servers in a fixed order."""
        return ((address, self.peers[address].link) for address in sorted(self.up))

    def is_foreign(self, servers: Servers) -> bool:
        """Return whether a list is from another cluster, or from a server without one."""
        return self.cluster_id not in ("", servers.cluster_id)

    def is_leader(self, address: str) -> bool:
        """Return whether the named leader is reached at this address, even if it does not respond."""
        return address == self._leader.reached_at

    def needs_list(self, leader: str) -> bool:
        """Return whether the list lacks a named leader, or may have an old key for it."""
        peer = self.peers.get(leader)
        return peer is None or not peer.is_listed or peer.is_rejecting

    def leader_to_forward_to(self, now: float, tried: Collection[str]) -> str:
        """Return the leader's address if a follower should forward a request to it, or "". `tried`
        are the servers that have the request already, and have not answered in time."""
        address = self._leader.reached_at
        is_unreachable = address and (address in tried or self.peers[address].overdue_since <= now)
        return self._leader.address if is_unreachable or self._is_leader_slow else ""

    # --- addresses and keys -------------------------------------------------------------------------------------------

    def remember(self, servers: Mapping[str, str]) -> None:
        """Add servers from an earlier list, which are used like seeds. Seeds keep their keys."""
        self._set_keys(Origin.REMEMBERED, {**servers, **self._keys(Origin.REMEMBERED)})

    def set_other_keys(self, keys: Mapping[str, str]) -> None:
        """Set the public key to try at each address if its server rejects the first key."""
        for address, key in keys.items():
            self._peer(address).other_keys = (key,)

    def resolve(self, is_name: Callable[[str], bool]) -> None:
        """Move the seeds whose address has a host name to `names`."""
        seeds = self._keys(Origin.SEED)
        self.names |= {address: key for address, key in seeds.items() if key and is_name(address)}
        for name in self.names.keys() & seeds.keys():
            for other in self.peers[name].other_keys:
                self._next_keys |= {seeds[name]: other, other: seeds[name]}
        self._set_keys(Origin.SEED, {address: key for address, key in seeds.items() if address not in self.names})

    def resolved(self, seeds: Mapping[str, str], fault: str) -> None:
        """Replace the addresses that were resolved from names. Each address has the key that was
        given with the name. If several servers share a name, only the one with that key accepts the
        client."""
        self.fault = fault
        tried = self._keys(Origin.RESOLVED)
        switched = {
            address: key for address, key in tried.items() if self._next_keys.get(key, "") == seeds.get(address)
        }
        self._set_keys(Origin.RESOLVED, {**seeds, **switched})

    def move_to(self, servers: Servers) -> None:
        """Switch to another cluster's list, because the client's cluster was bootstrapped again."""
        self.cluster_id, self._list_index, self._sticky = "", (-1, 0), ""
        self._leader = Leader(epoch=self._leader.epoch)
        self.follow(servers)

    def follow(self, servers: Servers) -> None:
        """Replace the list, unless the new one is empty, older, or from another cluster."""
        index = servers.index, servers.status_index
        if self.is_foreign(servers) or not servers.servers or index < self._list_index:
            return
        self.cluster_id, self._list_index = servers.cluster_id, index
        for peer in self.peers.values():
            peer.other_keys = ()
        listed = {}
        for address, members in _by_address(servers.servers[:MAX_SERVERS]).items():
            peer = self._peer(address)
            listed[address], *others = _keys_to_try(members, self.targets.get(address, ""), is_up=peer.link.is_up)
            peer.other_keys = tuple(others)
        named = next((server.client_address for server in servers.servers if server.leader), "")
        is_outdated = 0 < servers.term < self._leader.term
        if not is_outdated or {server.id for server in self.members} != {server.id for server in servers.servers}:
            self.members = servers.servers
        self._leader = self._leader if is_outdated else _after_list(self._leader, named, servers.term, listed)
        self._set_keys(Origin.LISTED, listed)

    # --- events -------------------------------------------------------------------------------------------------------

    def connected(self, address: str) -> None:
        peer = self._peer(address)
        peer.link.is_up, peer.is_rejecting, peer.suspect_until = True, False, -math.inf
        self._responsive(address, peer)

    def lost(self, address: str) -> None:
        """Record a closed connection. If the server was silent, it stays overdue."""
        self._peer(address).link = Link()
        if address == self._leader.reached_at:
            self._leader = self._leader._replace(seed="", confirmed=False)
        self._doubt(address)

    def rejected(self, address: str) -> None:
        """Note a failed handshake. If the server may have another key, that is tried next."""
        if address not in self.targets:
            return
        peer = self.peers[address]
        peer.is_rejecting = True
        if next_key := self._next_keys.get(peer.keys.get(Origin.RESOLVED, "")):
            peer.keys[Origin.RESOLVED] = next_key
            self._derive()
        if peer.other_keys:
            other, peer.other_keys = peer.other_keys[0], (*peer.other_keys[1:], self.targets[address])
            peer.keys = {origin: key if origin is Origin.RESOLVED else other for origin, key in peer.keys.items()}
            self._derive()

    def heard(self, address: str, at: float, request: int = 0, size: int = 0) -> bool:
        """Record data on the main connection: a reply of `size` bytes to `request`, or a part of a
        frame. Return whether that may have made room for large writes."""
        if (peer := self.peers.get(address)) is None:
            return False
        link = peer.link
        if at > link.heard_at:
            link.heard_at = at
        if size:
            link.frame_at = at
            link.received_bytes += size
        if peer.overdue_since <= at:
            self._responsive(address, peer)
        if request > link.acknowledged:
            link.acknowledged = request
            if link.uploads.sent:
                link.uploads.acknowledge(request)
                return True
        return False

    def overdue(self, address: str, now: float) -> None:
        """Record that a server has sent nothing for too long, although it owes a reply."""
        peer = self._peer(address)
        peer.overdue_since = min(peer.overdue_since, now)
        self.suspect(address, now)

    def suspect(self, address: str, now: float) -> None:
        """Prefer other servers for 5 s: this one did not answer in time, or refused a request."""
        self._peer(address).suspect_until = now + _SUSPICION_S
        self._doubt(address)

    def set_slow(self, address: str, *, is_slow: bool) -> None:
        """Record whether the path to a server is slow. Unlike silence, that does not end with a late reply."""
        self.peers[address].link.is_slow = is_slow
        if is_slow and self._sticky == address:
            self._sticky = ""
        self._derive()

    def led_by(self, address: str) -> None:
        """Record that a server has answered a request that only a leader answers."""
        leader = self._leader
        is_new = not (leader.confirmed and leader.reached_at == address)
        is_seed = bool(leader.address) and address != leader.address and not self._peer(address).is_listed
        named, seed = (leader.address, address) if is_seed else (address, "")
        self._leader = Leader(named, seed, confirmed=True, term=leader.term, epoch=leader.epoch + is_new)
        self._derive()

    def redirected(self, address: str, leader: str, now: float) -> None:
        """Record that a server does not lead, and names `leader`, or "" if it knows none."""
        known = self._leader
        if address == known.reached_at:
            known = Leader(known.address if known.seed else "", term=known.term, epoch=known.epoch)
        if leader and leader != address:
            if leader != known.address:
                known = Leader(leader, term=known.term, epoch=known.epoch)
            peer = self._peer(known.reached_at)
            if not peer.link.is_up:
                peer.overdue_since = min(peer.overdue_since, now + _CONNECT_S)
            known = known._replace(doubted=peer.is_silent)
        self._leader = known
        self._derive()

    def forwarded(self, leader: str, now: float) -> None:
        """Record that a follower forwards a request to this leader."""
        # Only the end of a silence clears `is_detoured`, so a slow path must not set it.
        if not self.detoured_leader and leader == self.leader_to_forward_to(now - _DETOUR_S, ()):
            self._leader = self._leader._replace(is_detoured=True)

    # --- choice of a server -------------------------------------------------------------------------------------------

    def choose(self, now: float, *, leading: bool, avoid: str = "", refusals: int = 0) -> str | None:
        """Return a connected server, or None. With `leading`, that is the leader if it is known,
        and any server if not. Without `leading`, the same server is chosen each time while it
        works. `avoid` is chosen only if there is no other. `refusals` counts those that the request has had."""
        if leading and self._trusted in self.up and self._trusted != avoid:
            return self._trusted
        if leading:
            return self._pick(now, avoid, avoid_silent=refusals < _REFUSALS_BEFORE_SILENT)
        if self._sticky not in self.up or self._sticky == avoid:
            self._sticky = self._pick(now, avoid) or ""
        return self._sticky or None

    def switch(self, now: float) -> None:
        """Prefer another connected server, if there is one."""
        self._sticky = self._pick(now, self._sticky) or ""

    def _pick(self, now: float, avoid: str, *, avoid_silent: bool = True) -> str | None:
        """Return one of the best connected targets, at random."""
        ranks = {
            address: (address == avoid, avoid_silent and peer.is_silent, peer.link.is_slow, peer.suspect_until > now)
            for address, peer in sorted(self.peers.items())
            if peer.link.is_up and address in self.targets
        }
        best = min(ranks.values(), default=None)
        return self._rng.choice([address for address, rank in ranks.items() if rank == best]) if ranks else None

    # --- the records --------------------------------------------------------------------------------------------------

    def _peer(self, address: str) -> Peer:
        if address not in self.peers:
            self.peers[address] = Peer()
        return self.peers[address]

    def _keys(self, origin: Origin) -> dict[str, str]:
        return {address: peer.keys[origin] for address, peer in self.peers.items() if origin in peer.keys}

    def _set_keys(self, origin: Origin, keys: Mapping[str, str]) -> None:
        for peer in self.peers.values():
            peer.keys.pop(origin, None)
        for address, key in keys.items():
            self._peer(address).keys[origin] = key
        self._derive()

    def _responsive(self, address: str, peer: Peer) -> None:
        peer.overdue_since = peer.link.stuck_since = math.inf
        if address == self._leader.reached_at:
            self._leader = self._leader._replace(doubted=False, is_detoured=False)
        self._derive()

    def _doubt(self, address: str) -> None:
        if self._sticky == address:
            self._sticky = ""
        if self._leader.reached_at == address:
            self._leader = self._leader._replace(doubted=True)
        self._derive()

    def _derive(self) -> None:
        """Compute the views from the records, and drop the records that nothing refers to."""
        leader = self._leader
        for address in filter(None, (leader.address, leader.seed)):
            self._peer(address)
        self.up = frozenset(address for address, peer in self.peers.items() if peer.link.is_up)
        listed = self._keys(Origin.LISTED)
        every = {address: peer.keys[max(peer.keys)] for address, peer in self.peers.items() if peer.keys}
        answering = (self.up - self.silent) & listed.keys()
        is_enough = answering and leader.address in ("", *answering) and not self._ask_all
        self.targets, self.known = listed if is_enough else every, listed or every
        for address, peer in list(self.peers.items()):
            peer.key_in_use = self.targets.get(address, peer.key_in_use)
            if not (peer.keys or peer.other_keys or peer.link.is_up or address in (leader.address, leader.seed)):
                del self.peers[address]
        if leader.seed and leader.seed not in self.targets:
            self._leader = leader = leader._replace(seed="", confirmed=False, doubted=False)
        if self._sticky not in self.targets:
            self._sticky = ""
        is_usable = leader.reached_at in self.targets and not (leader.doubted or self._is_leader_slow)
        self._trusted = leader.reached_at if is_usable else ""
        self.confirmed = self._trusted if leader.confirmed else ""


def _by_address(servers: Sequence[ServerInfo]) -> dict[str, list[ServerInfo]]:
    """Group members by their client address, those that are most likely alive first."""
    groups: dict[str, list[ServerInfo]] = {server.client_address: [] for server in servers}
    for server in sorted(servers, key=lambda server: (not server.leader, not server.voter)):
        groups[server.client_address].append(server)
    return groups


def _keys_to_try(members: Sequence[ServerInfo], current: str, *, is_up: bool) -> list[str]:
    """Return the keys of the members at one address. The `current` one stays first, because rejections
    may have led to it, unless it has no connection and another member there leads."""
    first = members[0]
    keys = list(dict.fromkeys(key for member in members for key in (member.public_key, member.next_key) if key))
    if current in keys and (is_up or not first.leader or current == first.next_key):
        at = keys.index(current)
        return keys[at:] + keys[:at]
    return keys or [""]


def _after_list(known: Leader, named: str, term: int, listed: Collection[str]) -> Leader:
    """Return the leader after a list that names `named`, or "". Without a higher term, a list does
    not overrule a leader that works."""
    if not named:
        return known if known.address in listed or known.seed else Leader(term=known.term, epoch=known.epoch)
    if named == known.address:
        return known._replace(term=max(term, known.term))
    if term > known.term or known.doubted or not known.confirmed or known.address not in listed:
        return Leader(named, term=max(term, known.term), epoch=known.epoch + bool(known.address or known.term))
    return known


ASK_S = 1.0
"""Interval at which all connected servers are polled while the cluster's identity is in doubt."""
_SWITCH_AFTER_S = 5.0


class ClusterSwitch:
    """The lists received from other clusters since a server of the client's own cluster last
    responded."""

    def __init__(self) -> None:
        self._since: float | None = None
        self._lists: dict[str, Servers] = {}
        self._reported = False

    def __bool__(self) -> bool:
        return self._since is not None

    def begin(self, now: float) -> None:
        self._since = now if self._since is None else self._since

    def close(self) -> None:
        self._since, self._reported = None, False
        self._lists.clear()

    def heard(self, address: str, servers: Servers) -> None:
        self._lists[address] = servers

    def decide(self, given: Collection[str], count: int, known: Collection[ServerInfo], now: float) -> Servers | None:
        """Return the newest list of the cluster to switch to, or None. `count` is the number of
        seeds (`given`), including unresolved names. `known` are the servers of the client's
        cluster."""
        if self._since is None or now - self._since < _SWITCH_AFTER_S:
            return None
        voters = sum(entry.voter for entry in known)
        for newest in sorted(self._lists.values(), key=lambda entry: entry.index, reverse=True):
            votes = sum(
                address in given and entry.cluster_id == newest.cluster_id for address, entry in self._lists.items()
            )
            is_led = any(entry.leader for entry in newest.servers)
            if is_led and 2 * votes > count and 2 * sum(entry.voter for entry in newest.servers) > voters:
                return newest
        return None

    def report(self, now: float) -> str:
        """Return a log message, once, if only servers of another cluster have responded for a long
        time."""
        if self._reported or self._since is None or now - self._since < 2 * _SWITCH_AFTER_S or not self._lists:
            return ""
        self._reported = True
        return (
            f"only servers of another cluster respond ({', '.join(sorted(self._lists))}): "
            "start this cluster's servers, or configure only the other cluster's servers and restart this program"
        )
