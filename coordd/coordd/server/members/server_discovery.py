"""Queries other servers for the cluster's members, when this server is joining or has no leader.

Servers accept only members, and learn of members only from a leader. If s3 was down while s4 was
added and became leader, s3 would reject s4 forever. So s3 queries the client ports of the servers
it knows, as any client may. It accepts members reported by a server with a known key, until its own
log is known to have all committed entries.

A queried server may itself be stale or removed. So all known servers are queried in parallel, and
the next round adds the servers they reported. A configuration no newer than this server's committed
one is ignored.
"""

import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice

from msgspec import UNSET

from coordd.errors import ConfigError, CoorddError
from coordd.messages.client import PROTOCOL_VERSION, Request, Servers, ServersRequest
from coordd.messages.codec import decode_reply, encode_request
from coordd.raft.replica import Replica
from coordd.server.consensus.node import Node
from coordd.server.deps import Deps
from coordd.server.members.identity_check import require_key
from coordd.server.peers.foreign_clusters import Sighting
from coordd.server.peers.roster import MAX_VOUCHED
from coordd.transport.clients import Connection, Context
from coordd.transport.security import generate
from coordd.types import Index, Member, server_name

_TIMEOUTS = 3
"""How many election timeouts without a leader must pass before others are asked."""
_ROUND_S = 2.0
"""Minimum delay between query rounds; jitter adds up to the same again."""
_ROUNDS_AMONG_MEMBERS = 2
_SILENT_ROUNDS = 2
_REPLY_MESSAGES = 16
_MAX_QUERIES = 2 * MAX_VOUCHED
"""Maximum queries per round."""


def misses_leader(replica: Replica, now: float) -> bool:
    """Return whether this server has not heard from a leader for too long, or not since it started.
    Querying right after a start finds new members before the servers that can report them are
    gone."""
    return replica.leading is None and now - replica.leader_contact > _TIMEOUTS * replica.election_timeout


def newer_members(reply: Servers, cluster_id: str, committed: Index) -> list[Member]:
    """Return the members in this reply, or none if it is from another cluster or no newer than the
    locally committed configuration (`committed`). An uncommitted configuration is not compared,
    since it may come from a deposed leader."""
    if not reply.cluster_id or cluster_id not in ("", reply.cluster_id) or reply.index <= committed:
        return []
    return _members_in(reply)


def _members_in(reply: Servers) -> list[Member]:
    return [
        Member(
            s.id,
            s.raft_address,
            s.client_address,
            s.public_key,
            s.voter,
            standby=s.standby or UNSET,
            next_key=s.next_key or UNSET,
        )
        for s in reply.servers[:MAX_VOUCHED]
    ]


def _is_leader(key: str, reply: Servers) -> bool:
    """Return whether the sender of this reply, identified by `key`, is the leader. Other servers
    may not know the newest keys yet. `key` is "" if the sender is unknown."""
    return bool(key) and any(server.leader and key in (server.public_key, server.next_key) for server in reply.servers)


@dataclass(slots=True)
class _Query:
    address: str
    numeric: str
    key: str
    connection: Connection
    sent: bool = False


class ServerDiscovery:
    """Queries other servers for the cluster's members."""

    def __init__(self, node: Node, deps: Deps, context: Context) -> None:
        self._node = node
        self._links = deps.links
        self._roster = deps.roster
        self._resolver = deps.resolver
        self._settings = deps.settings
        self._join = deps.settings.member_to_join
        self._foreign_clusters = deps.foreign_clusters
        self.on_cluster: Callable[[Servers], None] = lambda servers: None
        """Called with each list of a cluster that has this server's cluster name."""
        self._context = context
        self._log = deps.log
        self._rng = random.SystemRandom()
        self._queries: list[_Query] = []
        self._ask_at = 0.0
        self._rounds = 0
        """Query rounds since a leader was last heard from."""
        self._silent = 0
        """Query rounds since the last reply."""
        self._learned_at = float("-inf")
        if self._join is not None:
            deps.resolver.addresses(self._join.address)  # start resolving the name for the first round

    def run_once(self, now: float) -> None:
        """Send due queries and handle the replies. Raises: ConfigError if the cluster has another
        name, or has another key for this server."""
        for query in self._queries:
            self._advance(query, now)
        if self._roster.vouched and self._is_current(now):
            self._roster.clear_vouched()
            self._links.follow_roster()
        if now < self._ask_at:
            return
        self.close()
        if not misses_leader(self._node.raft.replica, now):
            self._rounds = 0
            return
        self._ask_at = now + _ROUND_S * (1 + self._rng.random())
        self._warn_if_silent()
        for address, numeric, key in islice(self._resolved_targets(), _MAX_QUERIES):
            try:
                connection = Connection.to_server(self._context, numeric, key, generate())
            except CoorddError as error:
                self._log.warning("member list request failed", server=self._roster.name_of(key), reason=str(error))
            else:
                self._queries.append(_Query(address, numeric, key, connection))
        self._rounds += 1
        self._silent += 1

    def _resolved_targets(self) -> Iterator[tuple[str, str, str]]:
        """Yield the client address, numeric address and key of each server to query. A host name
        may resolve to several servers, of which only one has the key."""
        for address, key in self._targets():
            for numeric in self._resolver.addresses(address):
                yield address, numeric, key

    def _targets(self) -> set[tuple[str, str]]:
        """Return the client addresses and keys of the servers to query. Later rounds add those in
        the configuration file, which the cluster may have removed."""
        if self._roster.configured and self._rounds < _ROUNDS_AMONG_MEMBERS:
            return self._roster.to_ask(listed=False)
        named = {(self._join.address, self._join.public_key)} if self._join is not None else set()
        return self._roster.to_ask(listed=True) | named

    def _warn_if_silent(self) -> None:
        if self._join is not None and not self._roster.configured and self._silent >= _SILENT_ROUNDS:
            self._silent = 0
            reason = self._resolver.error(self._join.address) or "check that this is its client address"
            self._log.warning(f"no answer from the server in [join]: {reason}", address=self._join.address)

    def _advance(self, question: _Query, now: float) -> None:
        connection = question.connection
        if not question.sent and connection.up:
            request = Request(PROTOCOL_VERSION, 1, "", int(1000 * _ROUND_S), ServersRequest(state=True))
            question.sent = connection.send(encode_request(request))
        for frame in connection.receive(_REPLY_MESSAGES):
            self._silent = 0
            try:
                self._handle_reply(question.key, frame, now)
            except ConfigError:
                raise
            except CoorddError as error:
                self._log.warning("unreadable list of servers", reason=str(error))

    def _handle_reply(self, key: str, frame: bytes, now: float) -> None:
        reply = decode_reply(frame).body
        if isinstance(reply, Servers):
            names = (server_name(server.id) for server in reply.servers if key in (server.public_key, server.next_key))
            self.handle_servers(reply, now, next(names, self._roster.name_of(key)), key)

    def handle_servers(self, reply: Servers, now: float, sender: str, key: str = "") -> None:
        """Handle a server list from a trusted `sender`, which is a name or an address. Raises: ConfigError."""
        if reply.cluster_id and reply.cluster_name != self._settings.cluster_name:
            if self._join is not None and key == self._join.public_key and not self._roster.configured:
                raise ConfigError(
                    f"the server named in [join] belongs to cluster {reply.cluster_name},"
                    f" cluster_name is {self._settings.cluster_name}"
                )
            return
        if reply.cluster_id and reply.servers:
            self.on_cluster(reply)
            sighting = Sighting(sender, reply.state.applied if reply.state else 0, now)
            self._foreign_clusters.record(self._links.cluster_id, reply.cluster_id, sighting)
        replica = self._node.raft.replica
        committed = replica.configuration_at(replica.log.commit)[0]
        # A leader whose list is older than the committed configuration has been deposed.
        if reply.cluster_id == self._links.cluster_id and reply.index >= committed and _is_leader(key, reply):
            require_key(self._settings, replica.me, self._roster.key_in_use(), _members_in(reply))
        members = newer_members(reply, self._links.cluster_id, committed)
        if not members:
            return
        before = self._roster.contacts()
        self._learned_at = now
        self._roster.vouch(members, reply.index)
        self._links.follow_roster()
        if new := self._roster.contacts().keys() - before.keys():
            self._log.info(
                "learned the member list",
                by=self._roster.name_of(key) or "join",
                servers=sorted(map(self._roster.name_of, new)),
            )

    def _is_current(self, now: float) -> bool:
        """Return whether the log has every entry that was committed when members were last
        reported. Only a leader with a quorum can prove this."""
        replica = self._node.raft.replica
        commit, at = self._node.raft.vouched(now)
        return at > self._learned_at and replica.log.commit >= commit

    def close(self) -> None:
        """Close all open queries."""
        for query in self._queries:
            query.connection.close()
            if not query.sent:
                self._resolver.failed(query.address, query.numeric)
        self._queries = []
