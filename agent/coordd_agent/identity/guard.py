"""Keeps an agent from moving by itself from a cluster with access control to one without.

While its cluster has access control, the agent's client sends requests only to servers that have
reported that cluster's id (`coordd/client/protocol/admission.py`). If only another cluster responds, a
second client without a token asks that cluster whether it has access control. The agent accepts it
once it has, or once the setting `accept_cluster` names it. agent/DESIGN.md has the contract.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Coroutine, Mapping

from coordd.backoff import Backoff
from coordd.client.cluster_connection import ClusterConnection
from coordd.client.connections.links import Connector
from coordd.client.protocol.admission import Candidates
from coordd.errors import CoorddError, StorageError
from coordd.messages.query import ResolveToken, TokenRules
from coordd_agent.services.persistence import KnownCluster, Persistence

log = logging.getLogger(__name__)

_GRACE_S = 1.0
"""How long the agent's own servers may take to respond after those of another cluster have."""
_TIMEOUT_S = 5.0
_MIN_RETRY_S, _MAX_RETRY_S = 1.0, 4.0
_UNKNOWN = "unknown"
"""Stands for an id that can't be read. No cluster has it, so each one is examined."""


class ClusterGuard:
    def __init__(
        self,
        client: ClusterConnection,
        persistence: Persistence,
        configured: Mapping[str, str],
        connector: Connector,
        spawn: Callable[[Coroutine[None, None, None]], asyncio.Task[None]],
    ) -> None:
        """`configured` has the servers in the agent's settings, as address → public key."""
        self.is_active = False
        """Whether the agent's cluster has access control, or may have."""
        self._client = client
        self._persistence = persistence
        self._keys = tuple(sorted(set(configured.values())))
        self._connector = connector
        self._spawn = spawn
        self._saved = KnownCluster("", False, self._keys)
        self._named = ""
        self._verified: set[str] = set()
        """Other clusters that have shown their access control."""
        self._probes: dict[str, asyncio.Task[None]] = {}
        self._problems: dict[str, str] = {}
        self._changed = asyncio.Event()
        client.on_candidates = self._changed.set

    @property
    def problem(self) -> str:
        """Return why the agent refuses the only cluster that responds, or ""."""
        return next(iter(self._problems.values()), "")

    def restore(self, *, has_saved_servers: bool, cached_acl: bool | None) -> None:
        """Restore the cluster of the last run, before the client connects. `cached_acl` and the
        client's cluster id are from the disk cache, which is all that an agent of 0.3 has left."""
        client = self._client
        try:
            saved = self._persistence.cluster()
        except StorageError as error:
            log.warning("%s; assuming that the agent's cluster has access control", error)
            saved = KnownCluster(client.cluster_id or _UNKNOWN, True, self._keys)
        if saved is None:
            self.is_active = bool(client.cluster_id) and cached_acl is not False
        else:
            self._saved = saved
            # An operator who replaces all keys in the settings has moved the agent.
            self.is_active = saved.acl_enabled and (has_saved_servers or not set(saved.keys).isdisjoint(self._keys))
            if self.is_active:
                client.cluster_id = saved.id
        self.update()

    def set_acl_enabled(self, is_enabled: bool) -> None:
        """Record what the agent's cluster has reported. False must come from a linearizable read:
        a server that replays its log has a state without access control."""
        self.is_active = is_enabled
        self.update()

    def accept(self, cluster_id: str) -> None:
        """Apply the setting `accept_cluster`."""
        self._named = cluster_id
        self.update()

    def update(self) -> None:
        """Pass the accepted clusters to the client, and have the agent's cluster saved if it is new."""
        if self._client.cluster_id != self._saved.id:
            self._verified.clear()
        self._client.accept_clusters({*self._verified, self._named} - {""} if self.is_active else None)
        self._changed.set()

    async def run(self) -> None:
        while True:
            await self._changed.wait()
            self._changed.clear()
            self._start_probes(self._client.candidate_clusters)
            cluster_id = self._client.cluster_id
            if (known := KnownCluster(cluster_id, self.is_active and bool(cluster_id), self._keys)) != self._saved:
                self._saved = known
                await self._persistence.save_cluster(known)

    def _start_probes(self, candidates: Candidates) -> None:
        for cluster_id in sorted(self._probes.keys() - candidates.keys()):
            self._probes.pop(cluster_id).cancel()
            self._problems.pop(cluster_id, None)
        for cluster_id, servers in candidates.items():
            if cluster_id not in self._probes or self._probes[cluster_id].done():
                self._probes[cluster_id] = self._spawn(self._probe(cluster_id, servers))

    async def _probe(self, cluster_id: str, servers: Mapping[str, str]) -> None:
        """Wait until another cluster has access control, and accept it."""
        await asyncio.sleep(_GRACE_S)
        backoff = Backoff(_MIN_RETRY_S, _MAX_RETRY_S)
        probe = ClusterConnection(servers.items(), timeout=_TIMEOUT_S, connector=self._connector)
        with contextlib.closing(probe):
            probe.cluster_id = cluster_id
            probe.accept_clusters(())  # or the agent's own cluster could return and answer in its place
            while not (has_acl := await _has_access_control(probe)):
                self._refuse(cluster_id, is_open=has_acl is False)
                await asyncio.sleep(backoff.next_with_jitter())
                probe.also_ask(self._client.candidate_clusters.get(cluster_id, {}))
        log.info("the cluster %s has access control: using it while this agent's own does not respond", cluster_id)
        self._verified.add(cluster_id)
        self.update()

    def _refuse(self, cluster_id: str, *, is_open: bool) -> None:
        reason = "has no access control" if is_open else "does not report whether it has access control"
        problem = (
            f"refusing the cluster {cluster_id}, which {reason}; answers continue from the cache. "
            f"Start the servers of this agent's cluster {self._client.cluster_id}, or restore a backup directly at "
            f'the new servers. To use them as they are, set accept_cluster = "{cluster_id}" and reload the agent'
        )
        if problem != self._problems.get(cluster_id):
            self._problems[cluster_id] = problem
            log.error("%s", problem)


async def _has_access_control(client: ClusterConnection) -> bool | None:
    """Return the result of a linearizable read, or None if there is none."""
    try:
        rules = (await client.read(ResolveToken())).value
    except CoorddError:
        return None
    return rules.enabled if isinstance(rules, TokenRules) else None
