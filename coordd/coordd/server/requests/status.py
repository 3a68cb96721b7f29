"""Report the status of this server and its cluster: servers, the metrics of `coordctl info`, and
their history."""

from collections import deque
from collections.abc import Callable
from contextlib import suppress

from coordd.access.authorizer import ALLOW_ALL
from coordd.errors import StorageError
from coordd.messages import client as wire
from coordd.messages import levels as features
from coordd.messages.metrics_history import Sample
from coordd.messages.server_health import GetServerStatuses, ServerStatuses
from coordd.resolver.hosts import is_numeric
from coordd.server.consensus.node import Node
from coordd.server.deps import Deps
from coordd.server.members.feature_levels import Levels
from coordd.server.requests.log_reader import LogReader
from coordd.server.runtime.metrics import backup_metrics, state_metrics
from coordd.server.runtime.state_memo import StateMemo
from coordd.types import Member, ServerId
from coordd.version import version

SAMPLE_S = 5.0
MAX_SAMPLES = 120
"""Number of samples, which cover ten minutes."""


class History:
    """Key metrics of the last ten minutes. Catch-up periods are excluded, because the entries
    received then were written earlier."""

    def __init__(self, node: Node, metrics: Callable[[], dict[str, str | int | float | bool]]) -> None:
        self._node = node
        self._metrics = metrics
        self._samples: deque[tuple[float, Sample]] = deque(maxlen=MAX_SAMPLES)

    def run_once(self, now: float) -> None:
        if self._samples and now - self._samples[-1][0] < SAMPLE_S:
            return
        if not self._up_to_date(now):
            return
        replica, metrics = self._node.raft.replica, self._metrics() if self._node.leading else {}
        p50, p99 = (float(metrics.get(f"write_{name}_ms", 0)) for name in ("p50", "p99"))
        self._samples.append((now, Sample(0, replica.log.last, replica.term, p50, p99)))

    def _up_to_date(self, now: float) -> bool:
        """Return whether this server leads, or lags the commit index by only seconds."""
        replica = self._node.raft.replica
        known = replica.freshness
        return self._node.leading or (now - known.at < SAMPLE_S and replica.log.last >= known.commit)

    def samples(self, now: float) -> tuple[Sample, ...]:
        """Return the samples, the oldest first."""
        return tuple(
            Sample(int(1000 * (now - at)), sample.last_index, sample.term, sample.write_p50_ms, sample.write_p99_ms)
            for at, sample in self._samples
        )


VERSION = version()
"""Version of the running code. A newer one may have been installed since the start."""


class Overview:
    """A read-only view of the server's other components."""

    def __init__(self, node: Node, deps: Deps, levels: Levels, log: LogReader) -> None:
        self._node = node
        self._deps = deps
        self._roster = deps.roster
        self._resolver = deps.resolver
        self._now = 0.0
        self._levels = levels
        self._log = log
        self._history = History(node, deps.metrics)
        self._published = ServerStatuses({})
        self._stored = StateMemo(lambda state: state.query(GetServerStatuses(), ALLOW_ALL).value)

    def run_once(self, now: float) -> None:
        """Take a sample for the history if one is due, and read the servers' statuses. To be called
        about ten times a second."""
        self._now = now
        self._history.run_once(now)
        if self._node.has_state:
            with suppress(StorageError):  # clients need the server list even if the state is damaged
                stored = self._stored.get(self._node.machine)
                self._published = stored if isinstance(stored, ServerStatuses) else self._published

    def leader_address(self) -> str:
        """Return the client address of another server that seems to lead, or ""."""
        replica = self._node.raft.replica
        configuration = replica.configuration
        if replica.leader is None or configuration is None or replica.leader == replica.me:
            return ""
        member = configuration.member(replica.leader)
        return self._addresses(member)[1] if member else ""

    def numeric(self, address: str) -> str:
        """Return the numeric form of an address, if it is known. Clients may have other name servers
        than this host."""
        return self._resolver.choose(address) or address

    def _addresses(self, member: Member) -> tuple[str, str]:
        """Return the numeric Raft and client addresses. If a name doesn't resolve, use its port on
        the host where the member is reached."""
        addresses = []
        for address in self._roster.addresses(member):
            if self._resolve_error(address) and (reached_at := self._deps.links.address_of(member, self._now)):
                address = f"{reached_at.rpartition(':')[0]}:{address.rpartition(':')[2]}"
            addresses.append(self.numeric(address))
        return addresses[0], addresses[1]

    def _resolve_error(self, address: str) -> str:
        """Return why no numeric address is known, or ""."""
        return "" if self._resolver.choose(address) else self._resolver.error(address)

    def lost_names(self) -> list[str]:
        """Return a message for each member whose client address doesn't resolve."""
        configuration = self._node.configuration
        return [
            f"{member.name}: {error}; clients get {self._addresses(member)[1]}"
            for member in (configuration.members if configuration else ())
            if (error := self._resolve_error(self._roster.addresses(member)[1]))
        ]

    def _name(self, member: Member) -> str:
        address = self._roster.addresses(member)[1]
        return "" if is_numeric(address) else address

    def servers(self) -> wire.Servers:
        """Return the cluster's servers with the addresses and keys that clients need."""
        cluster_id, cluster_name = self._deps.links.cluster_id, self._deps.settings.cluster_name
        replica = self._node.raft.replica
        configuration = replica.configuration
        known = map(self._roster.with_new_key, configuration.members if configuration else self._roster.vouched)
        members = tuple(
            wire.ServerInfo(
                m.id,
                *self._addresses(m),
                m.public_key,
                m.voter,
                m.id == replica.leader,
                m.next_key or "",
                self._name(m),
                self._published.statuses.get(m.id, ""),
                hello.join_port if (hello := self._levels.last_hello(m)) else 0,
                bool(m.standby) and not m.promote,
            )
            for m in known
        )
        if configuration is not None:
            term = replica.term if any(member.leader for member in members) else 0
            index, changed = replica.configuration_index, self._published.changed
            return wire.Servers(cluster_id, cluster_name, members, index, term=term, status_index=changed)
        listed = tuple(
            wire.ServerInfo(
                ServerId(c.name),
                self.numeric(c.raft_address),
                self.numeric(c.client_address),
                c.public_key,
                voter=True,
                leader=False,
            )
            for _, c in sorted(self._roster.listed().items())
        )
        return wire.Servers("", cluster_name, members or listed)

    def progress(self) -> dict[str, str | int | float | bool]:
        """Return the metrics that need no permission."""
        replica = self._node.raft.replica
        return {
            "server": str(replica.me),
            "role": replica.role.value,
            "term": replica.term,
            "leader": replica.leader or "",
            "commit_index": replica.log.commit,
            "applied_index": self._node.machine.applied,
            "refilling": replica.resyncing,
        }

    def info(self, now: float, *, history: bool = False) -> wire.Info:
        node, replica = self._node, self._node.raft.replica
        log = replica.log
        metrics: dict[str, str | int | float | bool] = {
            **self.progress(),
            "version": VERSION,
            "last_index": log.last,
            "durable_index": log.durable,
            "base_index": log.base_index,
            "identity_conflict": replica.is_superseded,
            "lease": node.raft.lease_valid(now),
            "disk_full": node.disk_full,
            **({"acl_enabled": node.machine.acl_enabled} if node.is_initialized else {}),
            "feature_level": node.machine.feature_level,
            "feature_level_supported": features.SUPPORTED,
            "upgrade_held": self._levels.holds_upgrade,
            "state_digest": f"{node.machine.digest:032x}",
        }
        metrics |= self._deps.server_metrics.values()
        metrics |= self._log.metrics()
        metrics |= self._deps.metrics()
        metrics |= state_metrics(node.machine, int(metrics.get("state_bytes", 0)))
        metrics |= backup_metrics(node.machine, self._deps.wall())
        histograms = {name: latency.histogram() for name, latency in self._deps.server_metrics.durations.items()}
        return wire.Info(metrics, self._peers(now), self._history.samples(now) if history else (), histograms)

    def _peers(self, now: float) -> tuple[wire.PeerInfo, ...]:
        replica = self._node.raft.replica
        configuration, leading = replica.configuration, replica.leading
        rows = []
        for member in configuration.members if configuration else ():
            role = "voter" if member.voter else "standby" if member.standby else "learner"
            if configuration and member.id in configuration.leaving:
                role = "leaving"
            if member.id == replica.leader:
                role = "leader"
            progress = leading.peers.get(member.id) if leading else None
            contact = int((now - progress.contact) * 1000) if progress else -1
            match = progress.match if progress else 0
            priority = progress.priority if progress and progress.boot else None
            if leading and member.id == replica.me:
                match, contact, priority = replica.log.durable, 0, replica.settings.priority
            level = self._levels.supported_by(member) or 0
            rows.append(wire.PeerInfo(member.id, role, match, contact, level, priority))
        return tuple(rows)
