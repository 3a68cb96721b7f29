"""Handle messages from other servers.

A message is accepted only if its key belongs to its sender (`links.py`), it comes from this
cluster, and it is addressed to this server's current identity.
"""

from collections.abc import Callable

from coordd.messages.bootstrap import BootstrapEnvelope
from coordd.messages.peer import (
    AgentHeartbeats,
    AppendEntries,
    ForwardedReply,
    ForwardedRequest,
    Heartbeat,
    Hello,
    InstallSnapshot,
    PeerMessage,
    SnapshotChunk,
    SnapshotCredit,
    StateDigest,
    StateWanted,
)
from coordd.messages.reports import ServerReport
from coordd.raft.events import SnapshotReceived
from coordd.server.assembly import Parts
from coordd.server.bootstrap.driver import BootstrapDriver
from coordd.server.deps import Deps
from coordd.server.members.handshake import Handshake
from coordd.server.members.identity_check import was_removed
from coordd.storage.log_store import LogStore

_MESSAGES, _BYTES = 256, 4 * 1024 * 1024
"""Maximum messages and bytes read per loop iteration."""
_FROM_LEADER = (AppendEntries, Heartbeat, InstallSnapshot, SnapshotChunk)
"""Messages that only a leader sends, so a majority has elected their sender."""


class PeerHandler:
    def __init__(
        self, parts: Parts, deps: Deps, store: LogStore, handshake: Handshake, bootstrap: BootstrapDriver
    ) -> None:
        self._me = deps.me
        self._node = parts.node
        self._links = deps.links
        self._roster = deps.roster
        self._handshake = handshake
        self._bootstrap = bootstrap
        self._snapshots = parts.snapshots
        self._maintenance = parts.maintenance
        self._heartbeats = parts.heartbeats
        self._api = parts.clients.api
        self._reports = parts.autopilot.reports
        self._observed = deps.server_metrics
        self._store = store
        self._log = deps.log
        parts.node.on_configuration = self.configuration_changed
        self._logged_foreign: set[str] = set()
        """Keys that sent messages for another cluster or incarnation, each logged once. Only
        servers with accepted keys get this far."""
        self._is_removed = self._logged_removal = False

    def receive(self, clock: Callable[[], float]) -> None:
        """Handle received messages.

        The clock is read after receiving them. Otherwise, if the process were suspended in between,
        leader stickiness would expire earlier than the leader assumes (rule 60).
        """
        messages = self._links.receive(_MESSAGES, _BYTES)
        now = clock()
        for key, cluster, message in messages:
            self._take(key, cluster, message, now)

    def _take(self, key: str, cluster: str, message: PeerMessage, now: float) -> None:
        if isinstance(message, Hello):
            self._handshake.heard(key, message)
            return
        if isinstance(message, BootstrapEnvelope):
            self._bootstrap.heard(key, message, now)
            return
        if message.receiver != self._me:
            self._drop_foreign(key, cluster)
            return
        if not self._roster.configured and not self._store.identity.cluster_id:
            if not isinstance(message, _FROM_LEADER):
                # An empty server must not vote before it knows its cluster (rule 77).
                self._observed.dropped += 1
                return
            self._links.cluster_id = self._links.cluster_id or cluster
        if cluster != self._links.cluster_id:
            self._drop_foreign(key, cluster)
            return
        match message:
            case SnapshotChunk():
                self._snapshots.chunk(message)
            case SnapshotCredit():
                self._snapshots.credited(message, now)
            case AgentHeartbeats():
                self._heartbeats.taken(message, now)
            case ForwardedRequest():
                self._api.take_forwarded(message, now)
            case ForwardedReply():
                self._api.forwarder.replied(message)
            case StateWanted():
                self._node.resync.wanted(message, now)
            case StateDigest():
                self._maintenance.heard(message, now)
            case ServerReport():
                self._reports.receive(message, now)
            case _:
                self._node.receive(message, now)

    def _drop_foreign(self, key: str, cluster: str) -> None:
        self._observed.dropped += 1
        if key in self._logged_foreign:
            return
        self._logged_foreign.add(key)
        self._log.warning(
            "dropped message: cluster id or incarnation differs", server=self._roster.name_of(key), cluster=cluster
        )

    def advance_snapshots(self, now: float) -> None:
        """Advance snapshot transfers, and report the outcome of finished ones to the Raft core."""
        self._snapshots.run_once(now)
        for outcome in self._snapshots.take_outcomes():
            if isinstance(outcome, SnapshotReceived):
                self._node.snapshot_received(outcome, now)
                self._snapshots.discard_unwanted(self._node.taking_state)
            else:
                self._node.snapshot_sent(outcome, now)

    def tick(self, now: float) -> None:
        """Run periodic work: bootstrap, handshakes and connections."""
        self._bootstrap.run_once(now)
        self._handshake.run_once(now)
        self._links.run_once(now)
        others = [member.id for member in self._node.members if member.id != self._me]
        self._node.check_links(self._links.connected(others), now)
        self._node.resync.run_once(now)
        self._heartbeats.run_once()
        self._log_removal(now)

    def _log_removal(self, now: float) -> None:
        """Advise stopping a removed server, once its clients know the remaining ones."""
        if self._is_removed and not self._logged_removal and self._api.list_watchers.are_informed(now):
            self._logged_removal = True
            when = " once `coordctl group list` no longer shows it" if self._node.machine.has_groups else ""
            self._log.warning("removed", cluster=self._links.cluster_id, advice=f"stop this server{when}")

    def configuration_changed(self) -> None:
        """Connect to the members of a new configuration, and accept only them. The node calls this
        in the middle of a Raft step."""
        replica = self._node.raft.replica
        committed, _ = replica.configuration_at(replica.log.commit)
        every = [configuration for _, configuration in replica.configurations]
        configurations = [configuration for at, configuration in replica.configurations if at >= committed]
        departing = [p.peer for p in replica.leading.peers.values()] if replica.leading else []
        self._roster.follow(configurations, departing, every)
        if configurations:
            self._links.cluster_id = configurations[-1].cluster_id
            self._store.join(self._links.cluster_id)
            self._is_removed = was_removed(self._me, [known for at, known in replica.configurations if at <= committed])
            self._logged_removal &= self._is_removed
        self._links.follow_roster()
