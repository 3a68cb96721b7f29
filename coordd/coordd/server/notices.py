"""Log notices for the operator: how this server can join a cluster, which peers are unreachable
while there is no leader, which host names don't resolve, that another cluster has the same name, and
that ACLs are disabled."""

from coordd.processes.log_output import Log
from coordd.server.consensus.node import Node
from coordd.server.deps import Deps
from coordd.server.members.bootstrap_state import BootstrapState
from coordd.server.members.server_discovery import misses_leader
from coordd.server.peers.key_rotation import keys_of
from coordd.server.requests.status import Overview
from coordd.server.settings import ServerSettings
from coordd.types import Configuration, ServerId, server_name

_ANSWER_S = 3.0
"""How long after startup peers have to report whether a cluster already exists."""
_LEADERLESS_S = 5.0
"""How long this server may lack a leader before it is logged. Most elections take less."""
_AGAIN_S = 60.0
_FOREIGN_AGAIN_S = 600.0
_NAME_CHECK_S = 10.0
"""Interval between checks of the servers' host names."""


def log_config_differences(
    log: Log, settings: ServerSettings, me: ServerId, public_key: str, configuration: Configuration | None
) -> None:
    """Log at startup which addresses and keys differ from those in the cluster's configuration."""
    for entry in settings.moved:
        how = "move-peer and change-key" if entry.public_key else "move-peer"
        advice = f"{how}, then remove it from [[moved]]"
        log.warning("peer address overridden", server=entry.name, raft=entry.raft_address, advice=advice)
    member = configuration.member(me) if configuration else None
    if member is not None and public_key not in keys_of(member):
        log.warning("server key differs from the stored key; requesting a key change", key=public_key)


class Notices:
    """Logs one server's operator notices."""

    def __init__(self, node: Node, deps: Deps, overview: Overview, bootstrap: BootstrapState) -> None:
        self._node = node
        self._overview = overview
        self._bootstrap = bootstrap
        self._deps = deps
        self._links = deps.links
        self._log = deps.log
        self._has_tokens = not deps.is_group
        self._since: float | None = None
        """Since when this server lacks a configuration or a leader, or None."""
        self._next_step = ""
        """The advice that was logged last."""
        self._warn_at = 0.0
        self._access_on = True
        """Whether access control was on when it was last checked."""
        self._lost_names: list[str] = []
        self._check_names_at = 0.0
        self._foreign_logged_at: dict[str, float] = {}

    def run_once(self, now: float) -> None:
        if self._has_tokens and self._node.machine.acl_enabled != self._access_on:
            self._warn_if_acl_disabled()
        if now >= self._check_names_at:
            self._check_names_at = now + _NAME_CHECK_S
            self._warn_unresolved_names()
        if self._deps.foreign_clusters:
            self._report_foreign_clusters(now)
        configuration = self._node.configuration
        if configuration is not None and not misses_leader(self._node.raft.replica, now):
            self._since = None
            return
        if self._since is None:
            self._since, self._warn_at = now, now + _LEADERLESS_S
        if configuration is None:
            self._warn_at = now + _LEADERLESS_S
            self._log_next_step(now - self._since)
        elif now >= self._warn_at and configuration.member(self._node.raft.replica.me):
            self._warn_at = now + _AGAIN_S
            self._warn_unreachable([member.id for member in configuration.members])

    def _warn_if_acl_disabled(self) -> None:
        """Warn if ACLs are disabled. Waits until the state has caught up, because a new server's
        state is empty."""
        replica = self._node.raft.replica
        if replica.leader is None or not self._node.is_initialized or self._node.machine.applied < replica.log.commit:
            return
        self._access_on = self._node.machine.acl_enabled
        if not self._access_on:
            self._log.warning(
                "access control is off: everything is allowed until `coordctl acl bootstrap`, or, if it was on before, "
                "`coordctl acl default deny`"
            )

    def _report_foreign_clusters(self, now: float) -> None:
        self._deps.foreign_clusters.expire(now)
        reports = self._deps.describe_foreign_clusters(self._node.raft.replica.log.last)
        self._deps.server_metrics.foreign_clusters = len(reports)
        self._foreign_logged_at = {
            key: at for key, at in self._foreign_logged_at.items() if key in reports and now - at < _FOREIGN_AGAIN_S
        }
        for cluster_id in sorted(reports.keys() - self._foreign_logged_at.keys()):
            self._foreign_logged_at[cluster_id] = now
            self._log.error(reports[cluster_id])

    def _warn_unresolved_names(self) -> None:
        before, self._lost_names = self._lost_names, self._overview.lost_names()
        for text in self._lost_names:
            if text not in before:
                self._log.warning(text, advice="give the name an address, or use `coordctl operator raft move-peer`")

    def _log_next_step(self, waited: float) -> None:
        """Log the operator's next step whenever it changes."""
        has_advice = self._bootstrap.knows_cluster or self._bootstrap.refusal
        if not has_advice and (self._deps.settings.bootstrap or waited < _ANSWER_S):
            return
        if (text := self._bootstrap.next_step()) != self._next_step:
            self._next_step = text
            self._log.warning(text)

    def _warn_unreachable(self, members: list[ServerId]) -> None:
        others = [member for member in members if member != self._node.raft.replica.me]
        unreached = sorted(map(server_name, set(others) - self._links.connected(others)))
        self._log.warning(
            f"no leader, can't reach {', '.join(unreached)}"
            if unreached
            else "no leader, though all servers are reachable",
            advice="a majority of the voters must run and reach each other",
        )
