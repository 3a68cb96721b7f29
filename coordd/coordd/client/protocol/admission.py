"""Decides which connected servers may get a client's requests, by the cluster that they report. No I/O.

An address and a key don't identify a cluster: a server that has lost its disk may keep both. A
connection that is *held* stays open, but the rest of the client does not know it. It only gets
requests for the server list, without a token, until its answer admits it.

| The server reports | By default | With `accepted` |
|---|---|---|
| the client's cluster | admitted | admitted |
| nothing yet, or no cluster | admitted | held |
| another cluster, while the client's own responds | held | held |
| another cluster, while the client's own does not | admitted | admitted if it is in `accepted` |
"""

import math
from collections.abc import Mapping, Set

import msgspec

from coordd.client.protocol.exchange import Exchange
from coordd.client.protocol.servers import ServerList
from coordd.messages.client import ReplyBody, Servers, ServersRequest

_ANSWER_S = 5.0
"""How long a held server may take to answer before it is asked again."""
_LEADERLESS_S = 2.0
"""How long the client's cluster may lack a leader beside another cluster before that is logged:
longer than an election, and well within a command's default timeout."""

Candidates = Mapping[str, Mapping[str, str]]
"""Other clusters by id, each with the servers that have reported it, as address → public key."""


class _Held(msgspec.Struct):
    first_request: int
    """Replies with a lower id belong to requests from before the connection was held."""
    poll_at: float


class Admission:
    def __init__(self, servers: ServerList, exchange: Exchange) -> None:
        self.accepted: Set[str] | None = None
        """The ids of the other clusters that the client may use, or None for any."""
        self.held: dict[str, _Held] = {}
        self.candidates: Candidates = {}
        """The clusters that lack only their place in `accepted`. Each change makes a new object."""
        self.next_deadline = math.inf
        self._servers = servers
        self._exchange = exchange
        self._reported: dict[str, str] = {}
        """The cluster id that each connection has last reported, or "" for none."""
        self._warn_at: float | None = None
        """When `leaderless_warning` is due. None while it has no reason, and infinite once it was returned."""

    def accepts(self, cluster_id: str) -> bool:
        return self.accepted is None or cluster_id in self.accepted

    def admits(self, server: str) -> bool:
        own, reported = self._servers.cluster_id, self._reported.get(server, "")
        if own in ("", reported):
            return True
        if not reported:
            return self.accepted is None
        return self.accepts(reported) and not self.reaches_own

    @property
    def reaches_own(self) -> bool:
        """Return whether a server of the client's cluster is connected, and is not silent."""
        return bool(self._own_servers())

    @property
    def foreign_cluster(self) -> str:
        """Return the id of the other cluster that gets the requests while the client's own does not respond, or ""."""
        reported = (self._reported.get(server, "") for server in sorted(self._servers.up))
        return next((cluster_id for cluster_id in reported if cluster_id not in ("", self._servers.cluster_id)), "")

    def _own_servers(self) -> list[str]:
        responsive = self._servers.up - self._servers.silent
        return sorted(server for server in responsive if self._reported.get(server) == self._servers.cluster_id)

    def unwanted(self) -> list[str]:
        """Return the admitted servers that must be held, because of what they have reported."""
        return [server for server in sorted(self._servers.up & self._reported.keys()) if not self.admits(server)]

    def report(self, server: str, servers: Servers) -> None:
        self._reported[server] = servers.cluster_id

    def leaderless_warning(self, server: str, other: Servers, now: float) -> str:
        """Return a log message, once, if servers without a leader keep the client from a held server's cluster.
        The client can't tell a recovered cluster from an empty one, so the operator must decide."""
        if self._servers.leader:
            self._warn_at = None
        elif any(member.leader for member in other.servers):
            if self._warn_at is None:
                self._warn_at = now + _LEADERLESS_S
            if self._warn_at <= now:
                self._warn_at, own = math.inf, ", ".join(self._own_servers())
                return (
                    f"the cluster {self._servers.cluster_id} has no leader, and the cluster {other.cluster_id} at "
                    f"{server} is not used while {own} responds: restore the quorum or, if "
                    f"`coordctl operator recover` has replaced the cluster, stop {own}"
                )
        return ""

    def hold(self, server: str, now: float) -> None:
        self.held[server] = _Held(self._exchange.next_request(), now)
        self.next_deadline = now

    def lost(self, server: str) -> None:
        self._reported.pop(server, None)
        self.held.pop(server, None)

    def answered(self, server: str, request: int, body: ReplyBody, poll_at: float) -> Servers | None:
        """Process a frame from a held server, and return its list if it answers a poll with one."""
        held = self.held[server]
        if request < held.first_request:
            return None
        held.poll_at, self.next_deadline = poll_at, min(self.next_deadline, poll_at)
        return body if isinstance(body, Servers) else None

    def poll_soon(self, now: float) -> None:
        for held in self.held.values():
            held.poll_at = self.next_deadline = now

    def tick(self, now: float) -> None:
        for server, held in self.held.items():
            if held.poll_at <= now:
                held.poll_at = now + _ANSWER_S
                request = self._exchange.next_request()
                self._exchange.send_message(server, ServersRequest(watch=True), "", request, held.poll_at)
        self.next_deadline = min((held.poll_at for held in self.held.values()), default=math.inf)

    def update_views(self) -> None:
        """Compute `candidates`, and the servers that the errors of calls name as foreign."""
        own, targets = self._servers.cluster_id, self._servers.targets
        foreign = {server: self._reported[server] for server in sorted(self.held.keys() & self._reported.keys())}
        self._servers.foreign = [server for server, cluster_id in foreign.items() if cluster_id != own]
        candidates: dict[str, dict[str, str]] = {}
        for server, cluster_id in foreign.items():
            if cluster_id not in ("", own) and server in targets and not (self.accepts(cluster_id) or self.reaches_own):
                candidates.setdefault(cluster_id, {})[server] = targets[server]
        if candidates != self.candidates:
            self.candidates = candidates
