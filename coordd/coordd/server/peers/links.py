"""Sends and receives peer messages, and drops those whose claimed sender does not own the
connection's key."""

from collections.abc import Mapping, Sequence

from coordd.errors import TransportError
from coordd.messages.bootstrap import BootstrapEnvelope
from coordd.messages.codec import decode_peer, encode_peer
from coordd.messages.peer import ForwardedReply, ForwardedRequest, Hello, PeerMessage, SnapshotChunk, SnapshotCredit
from coordd.processes.log_output import Log
from coordd.resolver.host_address import readvertise_address
from coordd.resolver.hosts import Resolver
from coordd.server.peers.addresses import PeerAddresses
from coordd.server.peers.key_rotation import keys_of
from coordd.server.peers.roster import Roster
from coordd.server.runtime.metrics import ServerMetrics
from coordd.server.settings import ServerSettings
from coordd.settings.formats import split_address, split_seed
from coordd.transport.peers import Lane, PeerSockets
from coordd.transport.security import Gate
from coordd.types import Member, ServerId

_NOT_RAFT = frozenset((SnapshotChunk, SnapshotCredit, ForwardedRequest, ForwardedReply))
_MAX_SMALL_BYTES, _MAX_MEDIUM_BYTES = 1024, 64 * 1024
_REFRESH_S = 5.0
_BEFORE_CLUSTER = (Hello, BootstrapEnvelope)


def lane_of(message: PeerMessage, size: int) -> Lane:
    """Return the connection for a message of this encoded size."""
    if type(message) not in _NOT_RAFT:
        return Lane.RAFT
    if isinstance(message, SnapshotChunk | SnapshotCredit) or size > _MAX_MEDIUM_BYTES:
        return Lane.BULK
    return Lane.SMALL if size <= _MAX_SMALL_BYTES else Lane.MEDIUM


def seeds_in(settings: ServerSettings) -> list[tuple[str, str]]:
    """Return (name, host) for each `join` entry that has a port and is not under this server's name.
    One host may resolve to several servers."""
    seeds = [split_seed(seed) for seed in settings.seeds]
    return [(name, address.rpartition(":")[0]) for name, address in seeds if name != settings.name and ":" in address]


def own_hosts_in(settings: ServerSettings) -> list[str]:
    """Return the hosts in `join` that are listed under this server's name or without a name."""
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
        self._addresses = PeerAddresses(resolver)
        self._resolver = resolver
        self._own_hosts = own_hosts
        self._seeds = seeds
        self._observed = observed
        self._log = log
        self._missing: dict[ServerId, str] = {}
        """Keys of servers to which no connection can be opened, and why."""
        self._listed_otherwise: frozenset[str] = frozenset()
        self._own_address = "", ""
        """Cached: this server's known address, and the address at which peers reach it."""
        self._refresh_at = 0.0

    def follow_roster(self) -> None:
        """Connect to the servers in the roster, and accept exactly these."""
        contacts = self._roster.contacts()
        self._gate.accept(contacts)
        addresses = self._addresses.find(contacts, self._sockets.connected_peers(), self._in_file(contacts))
        # Connections are identified by key, so they survive when the key's server id becomes known.
        earlier = self._missing
        self._missing = self._sockets.set_peers(
            {ServerId(key): (address, key) for key, address in addresses.items() if address}
        )
        for key in self._missing.keys() - earlier.keys():
            self._log.warning("no connection", server=self._roster.name_of(key), reason=self._missing[key])

        # Without a leader this server queries the servers in its configuration file, so warn about
        # stale keys there.
        earlier_names, self._listed_otherwise = self._listed_otherwise, self._roster.listed_with_stale_key()
        for name in sorted(self._listed_otherwise - earlier_names):
            self._log.warning(
                "key in [[servers]] differs from the cluster's", server=name, advice="update the key in [[servers]]"
            )

    def _in_file(self, contacts: Mapping[str, str]) -> dict[str, tuple[str, ...]]:
        """Return, for each key, the Raft addresses that the configuration file has for it."""
        names = {key: self._roster.name_of(key) for key in contacts}
        listed = {contact.public_key: contact.raft_address for contact in self._roster.listed().values()}
        addresses = {}
        for key, address in contacts.items():
            hosts = [host for name, host in self._seeds if name == names[key] or name not in names.values()]
            seeds = [f"{host}:{address.rpartition(':')[2]}" for host in hosts]
            addresses[key] = (*([listed[key]] if key in listed else []), *seeds)
        return addresses

    def run_once(self, now: float) -> None:
        """Try other addresses of unreachable peers, and log those that stay unreachable."""
        if (
            self._addresses.run_once(self._sockets.connected_peers(), self._sockets.refused_peers(), now)
            or self._missing
        ):
            self.follow_roster()
        # Members reject connections from a server that is in no configuration, so those failures
        # are not worth logging.
        is_unlisted = not self._roster.configured and not self._roster.listed()
        for peer in self._addresses.unreachable(now) if not is_unlisted else ():
            self._log.warning(
                "peer unreachable",
                server=self._roster.name_of(peer.key),
                address=peer.address,
                reason=peer.reason,
                advice=peer.advice,
            )

    def address_of(self, member: Member, now: float) -> str:
        """Return the numeric address at which a member has been reached for a second, or "". For
        this server itself, return the address at which others can reach it."""
        if self._roster.key_in_use() in keys_of(member):
            return self._external_address(member.raft_address, now)
        return next(filter(None, (self._addresses.stable_address(key, now) for key in keys_of(member))), "")

    def address_of_key(self, key: str, now: float) -> str:
        """Return the numeric address at which the server with this key has been reached for a second, or ""."""
        return self._addresses.stable_address(key, now)

    def _external_address(self, known: str, now: float) -> str:
        """Return the address at which peers most likely reach this server. Its host may have
        changed address, or had none at bootstrap."""
        if now >= self._refresh_at or known != self._own_address[0]:
            self._refresh_at = now + _REFRESH_S
            port = known.rpartition(":")[2]
            addresses = [address for host in self._own_hosts for address in self._resolver.addresses(f"{host}:{port}")]
            self._own_address = known, readvertise_address(known, [split_address(place)[0] for place in addresses])
        return self._own_address[1]

    def send(self, message: PeerMessage) -> bool:
        """Send a message. Returns False if it was dropped; Raft repeats the messages that matter."""
        if isinstance(message, _BEFORE_CLUSTER):
            return False
        frame = encode_peer(self.cluster_id, message)
        lane, sent = lane_of(message, len(frame)), False
        # While a server changes its key pair it has two keys, and a connection under one of them.
        for key in self._roster.keys_of(message.receiver):
            sent = sent or self._sockets.send(ServerId(key), frame, lane)
        return sent

    def send_to_key(self, key: str, message: Hello | BootstrapEnvelope) -> bool:
        """Send a hello or a bootstrap message. These do not require the receiver's server id."""
        return self._sockets.send(ServerId(key), encode_peer("", message))

    def accepts_boot(self, key: str, hello: Hello, now: float) -> bool:
        """Return False if the hello may come from a second host with a member's identity
        (`duplicate_hosts.py`)."""
        hosts = self._roster.hosts
        is_connected = self._roster.configured and key in self._sockets.connected_peers()
        if hosts.accept(key, hello, now, is_connected=is_connected):
            return True
        connected_at, source = self._addresses.stable_address(key, now), self._sockets.host_of(key)
        # The key's last message may have come from either host.
        is_other = bool(connected_at) and source != split_address(connected_at)[0]
        if advice := hosts.withhold(key, hello, hello.raft_address or (source if is_other else ""), connected_at, now):
            self._log.error("two hosts use one identity", server=hello.name, advice=advice)
        return False

    def connected(self, servers: list[ServerId]) -> frozenset[ServerId]:
        """Return those of these servers to which messages can be sent now."""
        keys = self._sockets.connected_peers()
        return frozenset(server for server in servers if not keys.isdisjoint(self._roster.keys_of(server)))

    def reaches(self, server: ServerId) -> bool:
        return bool(self.connected([server]))

    def receive(self, max_messages: int, max_bytes: int) -> list[tuple[str, str, PeerMessage]]:
        """Return the received messages, each with the sender's key and the cluster id. Messages
        with a spoofed sender are dropped."""
        received = []
        for key, frame in self._sockets.receive(max_messages, max_bytes):
            try:
                envelope = decode_peer(frame)
            except TransportError:
                self._observed.dropped += 1
                continue
            message = envelope.message
            is_authentic = self._roster.accepts_hello if isinstance(message, _BEFORE_CLUSTER) else self._roster.accepts
            if is_authentic(message.sender, key):
                if isinstance(message, Hello):
                    self._addresses.seen(key, self._sockets.host_of(key))
                received.append((key, envelope.cluster_id, message))
            else:
                self._observed.dropped += 1
        return received
