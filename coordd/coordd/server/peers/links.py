"""Send and receive messages of other servers, and accept only those whose key belongs to the
sender."""

from collections.abc import Mapping, Sequence

from coordd.errors import TransportError
from coordd.messages.bootstrap import FoundingNote
from coordd.messages.codec import decode_peer, encode_peer
from coordd.messages.peer import Hello, PeerMessage, SnapshotChunk, SnapshotCredit
from coordd.processes.log_output import Log
from coordd.resolver.hosts import Resolver
from coordd.server.peers.addresses import Ways
from coordd.server.peers.key_rotation import keys_of
from coordd.server.peers.roster import Roster
from coordd.server.runtime.metrics import ServerMetrics
from coordd.server.settings import ServerSettings
from coordd.settings.formats import split_address, split_seed
from coordd.settings.host_address import seen_from_outside
from coordd.transport.peers import PeerSockets
from coordd.transport.security import Gate
from coordd.types import Member, ServerId

_BULK = (SnapshotChunk, SnapshotCredit)
_LOOK_SECONDS = 5.0
_BEFORE_CLUSTER = (Hello, FoundingNote)


def seeds_in(settings: ServerSettings) -> list[tuple[str, str]]:
    """Return the name and the host of the other servers in `join`. A name that no server has may be
    a DNS name that stands for several."""
    seeds = [split_seed(seed) for seed in settings.seeds]
    return [(name, address.rpartition(":")[0]) for name, address in seeds if name != settings.name and ":" in address]


def own_hosts_in(settings: ServerSettings) -> list[str]:
    """Return the hosts that `join` names for this server, and those that it names for nobody."""
    seeds = [split_seed(seed) for seed in settings.seeds]
    return [address.rpartition(":")[0] for name, address in seeds if name in ("", settings.name) and ":" in address]


class PeerLinks:
    """The connections of one server to the others. The loop's thread owns it."""

    def __init__(
        self,
        sockets: PeerSockets,
        gate: Gate,
        roster: Roster,
        resolver: Resolver,
        observed: ServerMetrics,
        log: Log,
        seeds: Sequence[tuple[str, str]] = (),
        cluster_id: str = "",
        own_hosts: Sequence[str] = (),
    ) -> None:
        """Create the connections. `seeds` comes from `seeds_in`, `own_hosts` from `own_hosts_in`."""
        self.cluster_id = cluster_id
        """The cluster that this server belongs to, or ""."""
        self._sockets = sockets
        self._gate = gate
        self._roster = roster
        self._ways = Ways(resolver)
        self._resolver = resolver
        self._own_hosts = own_hosts
        self._seeds = seeds
        self._observed = observed
        self._log = log
        self._missing: dict[ServerId, str] = {}
        """Keys of servers to which no connection can be opened, and why."""
        self._listed_otherwise: frozenset[str] = frozenset()
        self._own_place = "", ""
        """The known address of this server, and where others reach it, when that was last looked for."""
        self._look_at = 0.0

    def follow_roster(self) -> None:
        """Connect to the servers in the roster, and accept exactly these."""
        contacts = self._roster.contacts()
        self._gate.accept(contacts)
        places = self._ways.find(contacts, self._sockets.connected_peers(), self._in_file(contacts))
        # Connections are named by keys, so that they survive when the identity behind a key becomes
        # known.
        earlier = self._missing
        self._missing = self._sockets.set_peers({ServerId(key): (place, key) for key, place in places.items() if place})
        for key in self._missing.keys() - earlier.keys():
            self._log.warning("no connection", server=self._roster.name_of(key), reason=self._missing[key])

        # Without a leader this server asks the servers in its configuration file. So old keys there
        # are reported.
        earlier_names, self._listed_otherwise = self._listed_otherwise, self._roster.listed_otherwise()
        for name in sorted(self._listed_otherwise - earlier_names):
            self._log.warning(
                "another key in [[servers]] than the cluster has", server=name, advice="write the new one there"
            )

    def _in_file(self, contacts: Mapping[str, str]) -> dict[str, tuple[str, ...]]:
        """Return, for each key, the Raft addresses that the configuration file has for it."""
        names = {key: self._roster.name_of(key) for key in contacts}
        listed = {one.public_key: one.raft_address for one in self._roster.listed().values()}
        found = {}
        for key, address in contacts.items():
            hosts = [host for name, host in self._seeds if name == names[key] or name not in names.values()]
            seeds = [f"{host}:{address.rpartition(':')[2]}" for host in hosts]
            found[key] = (*([listed[key]] if key in listed else []), *seeds)
        return found

    def turn(self, now: float) -> None:
        """Try other addresses of servers that are not reached, and log who stays away."""
        if self._ways.turn(self._sockets.connected_peers(), self._sockets.refused_peers(), now) or self._missing:
            self.follow_roster()
        # The members refuse the connections of a server that no configuration names, so there is no
        # point in reporting them.
        is_stranger = not self._roster.configured and not self._roster.listed()
        for trouble in self._ways.troubles(now) if not is_stranger else ():
            self._log.warning(
                "not reached",
                server=self._roster.name_of(trouble.key),
                address=trouble.address,
                reason=trouble.reason,
                advice=trouble.advice,
            )

    def place_of(self, member: Member, now: float) -> str:
        """Return the numeric address at which a member has been reached for a second, or "". For
        this server itself, return the address at which others can reach it."""
        if self._roster.key_in_use() in keys_of(member):
            return self._from_outside(member.raft_address, now)
        return next(filter(None, (self._ways.place_of(key, now) for key in keys_of(member))), "")

    def place_under(self, key: str, now: float) -> str:
        """Return the numeric address at which the server with this key has been reached for a second, or ""."""
        return self._ways.place_of(key, now)

    def _from_outside(self, known: str, now: float) -> str:
        """Return where others most likely reach this server. Its host may have got another address,
        or have had none yet when the cluster was founded."""
        if now >= self._look_at or known != self._own_place[0]:
            self._look_at = now + _LOOK_SECONDS
            port = known.rpartition(":")[2]
            places = [place for host in self._own_hosts for place in self._resolver.addresses(f"{host}:{port}")]
            self._own_place = known, seen_from_outside(known, [split_address(place)[0] for place in places])
        return self._own_place[1]

    def send(self, message: PeerMessage) -> bool:
        """Send a message. Returns False if it was dropped; Raft repeats the messages that matter."""
        if isinstance(message, _BEFORE_CLUSTER):
            return False
        frame, bulk = encode_peer(self.cluster_id, message), isinstance(message, _BULK)
        sent = False
        # While a server changes its key pair it has two keys, and a connection under one of them.
        for key in self._roster.keys_of(message.receiver):
            sent = sent or self._sockets.send(ServerId(key), frame, bulk)
        return sent

    def send_to_key(self, key: str, message: Hello | FoundingNote) -> bool:
        """Send a hello or a founding message. The receiver's identity need not be known for these."""
        return self._sockets.send(ServerId(key), encode_peer("", message))

    def connected(self, servers: list[ServerId]) -> frozenset[ServerId]:
        """Return those of these servers to which messages can be sent now."""
        keys = self._sockets.connected_peers()
        return frozenset(server for server in servers if not keys.isdisjoint(self._roster.keys_of(server)))

    def reaches(self, server: ServerId) -> bool:
        return bool(self.connected([server]))

    def receive(self, max_messages: int, max_bytes: int) -> list[tuple[str, str, PeerMessage]]:
        """Return the received messages, each with the sender's key and the cluster's ID. Messages
        under a false identity are dropped."""
        found = []
        for key, frame in self._sockets.receive(max_messages, max_bytes):
            try:
                envelope = decode_peer(frame)
            except TransportError:
                self._observed.dropped += 1
                continue
            message = envelope.message
            believed = self._roster.believes_hello if isinstance(message, _BEFORE_CLUSTER) else self._roster.believes
            if believed(message.sender, key):
                if isinstance(message, Hello):
                    self._ways.seen(key, self._sockets.host_of(key))
                found.append((key, envelope.cluster_id, message))
            else:
                self._observed.dropped += 1
        return found
