"""Corrects cached results with the agent's own state while the catalog can't be updated.

During an outage, DNS and `?cached` reads answer from the last results that the servers sent. For
its own host the agent knows better: instances that were registered, deregistered, put into
maintenance, or whose checks have changed since. Instances on other hosts stay as they are.

The servers keep drains, so those in a cached result stay too. For a result without any instance of
this host, the drains of the last full sync apply.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping

from msgspec.structs import replace

from coordd.access.authorizer import Authorizer
from coordd.messages import drain
from coordd.messages.node_check import AGENT_STOPPED, ALIVE, NODE_CHECK
from coordd.messages.query import (
    Catalog,
    CatalogEntry,
    CheckInfo,
    Checks,
    Health,
    HealthEntry,
    ListChecks,
    NodeCatalog,
    NodeInfo,
    QueryResult,
    ServiceHealth,
    ServiceInfo,
)
from coordd.services.query_selection import is_plain_lookup, limit_to_selection
from coordd_agent.catalog.anti_entropy import AntiEntropy
from coordd_agent.catalog.diff import LocalNode
from coordd_agent.catalog.drains import with_effects
from coordd_agent.cluster_client import ClusterClient
from coordd_agent.services.registry import Registry

LINGER_S = 20.0
"""How long the overlay stays after an outage. Subscriptions take up to 15 s to resume."""


def local_checks(node: str, registry: Registry) -> tuple[CheckInfo, ...]:
    """Return this host's checks sorted by id, including maintenance checks."""
    checks = []
    for _, check in sorted(registry.catalog_checks().items()):
        service = registry.services.get(check.service_id)
        name, tags = (service.definition.name, service.definition.tags) if service else ("", ())
        checks.append(CheckInfo(node, check, name, tags, create_index=0, modify_index=0))
    return tuple(checks)


def local_entry(node: LocalNode, registry: Registry) -> CatalogEntry:
    """Return this host in the form of the catalog. All indexes are 0."""
    info = NodeInfo(node.name, node.address, node.node_id, node.meta, node.tagged_addresses, 0, 0, node.later)
    services = sorted(registry.services.items())
    return CatalogEntry(
        info,
        tuple(ServiceInfo(node.name, service.definition, 0, 0, later=service.later) for _, service in services),
        local_checks(node.name, registry),
    )


def shows_agent_down(node: str, query: object, cached: QueryResult | None) -> bool:
    """Return whether a result has an instance on this node whose agent counts as failed or stopped."""
    entries = cached.entries if isinstance(query, ServiceHealth) and isinstance(cached, Health) else ()
    checks = (info.check for entry in entries if entry.node.node == node for info in entry.checks)
    return any(c.status == "critical" and (c.id == NODE_CHECK or c.notes == AGENT_STOPPED) for c in checks)


class _Snapshot:
    """This host's state, indexed for queries. `refused` are the ids of services that the catalog rejects."""

    def __init__(
        self, node: LocalNode, registry: Registry, refused: Collection[str], has_pending_tags: Callable[[str], bool]
    ) -> None:
        entry, later = local_entry(node, registry), registry.later_fields()
        self.entry = entry
        self.checks = {info.check.id: info for info in entry.checks}
        self._refused = refused
        self._has_pending_tags = has_pending_tags
        self._services = {info.service.id: replace(info, later=later[info.service.id]) for info in entry.services}
        self._by_name: defaultdict[str, list[ServiceInfo]] = defaultdict(list)
        self._by_owner: defaultdict[str, list[CheckInfo]] = defaultdict(list)
        for service in self._services.values():
            self._by_name[service.service.name.lower()].append(service)
        for check in entry.checks:
            self._by_owner[check.check.service_id].append(check)

    def health(
        self, query: ServiceHealth, cached: Health, authorizer: Authorizer | None, synced_drains: Mapping[str, str] = {}
    ) -> Health:
        node = self.entry.node
        own = {entry.service.service.id: entry for entry in cached.entries if entry.node.node == node.node}
        if any(entry.node.node_id not in ("", node.node_id) for entry in own.values()):
            return cached  # the node belongs to another agent
        # Records are checks of the node, so each instance has them all.
        drains = drain.reasons(info.check for info in next(iter(own.values())).checks) if own else synced_drains
        entries = [
            self._instance(service, own.get(service.service.id), drains)
            for service in self._matching(query)
            if service.service.id in own or self._may_add(service.service.id, service.service.name, authorizer)
        ]
        if not own and not entries:
            return cached
        entries += [entry for entry in cached.entries if entry.node.node != node.node]
        entries.sort(key=lambda entry: (entry.node.node, entry.service.service.id))
        return replace(cached, entries=tuple(entries))

    def check_list(self, query: ListChecks, cached: Checks, authorizer: Authorizer | None) -> Checks:
        node = self.entry.node.node
        own = {info.check.id: info for info in cached.checks if info.node == node and info.check.id != NODE_CHECK}
        tags = {info.check.service_id: info.service_tags for info in own.values()}
        records = {key: info for key, info in own.items() if drain.is_record(info.check)}
        # A list of one service or status has the effects without their records.
        drains = {info.check.service_id: info.check.notes for info in own.values() if drain.is_effect(info.check)}
        drains |= drain.reasons(info.check for info in records.values())
        services = (info.service for info in self.entry.services)
        local = {info.check.id: info for info in with_effects(node, self.entry.checks, services, drains)} | records
        checks = [
            self._with_catalog_tags(_updated(own.get(key), info), tags.get(info.check.service_id, ()))
            for key, info in local.items()
            if _selects(query, info)
            and (
                (key in own and own[key].service_name == info.service_name)
                or self._may_add(info.check.service_id, info.service_name, authorizer)
            )
        ]
        checks += [info for info in cached.checks if info.node != node or info.check.id == NODE_CHECK]
        return replace(cached, checks=tuple(sorted(checks, key=lambda info: (info.node, info.check.id))))

    def _matching(self, query: ServiceHealth) -> Iterable[ServiceInfo]:
        if query.address:
            return (info for info in self._services.values() if info.service.address == query.address)
        return self._by_name.get(query.service.lower(), ())

    def _may_add(self, service_id: str, name: str, authorizer: Authorizer | None) -> bool:
        is_visible = authorizer is not None and authorizer.sees(self.entry.node.node, name)
        return is_visible and service_id not in self._refused

    def _instance(self, service: ServiceInfo, cached: HealthEntry | None, drains: Mapping[str, str]) -> HealthEntry:
        node = self.entry.node
        # The agent that answers is alive.
        alive = CheckInfo(node.node, ALIVE, service_name="", service_tags=(), create_index=0, modify_index=0)
        checks = [alive, *self._by_owner.get("", ()), *self._by_owner.get(service.service.id, ())]
        records = (replace(alive, check=drain.record(key, reason)) for key, reason in drains.items())
        checks = with_effects(node.node, (*checks, *records), [service.service], drains)
        if cached is None:
            return HealthEntry(node, service, tuple(checks))
        definition, old = service.service, {info.check.id: info for info in cached.checks}
        if self._has_catalog_tags(definition.id):
            definition = replace(definition, tags=cached.service.service.tags)
        updated = tuple(
            self._with_catalog_tags(_updated(old.get(info.check.id), info), definition.tags) for info in checks
        )
        return HealthEntry(cached.node, replace(cached.service, service=definition, later=service.later), updated)

    def _with_catalog_tags(self, info: CheckInfo, tags: tuple[str, ...]) -> CheckInfo:
        """Return the check with these service tags, if the catalog may override the registered ones."""
        return replace(info, service_tags=tags) if self._has_catalog_tags(info.check.service_id) else info

    def _has_catalog_tags(self, service_id: str) -> bool:
        info = self._services.get(service_id)
        return info is not None and info.service.enable_tag_override and not self._has_pending_tags(service_id)


def _updated(cached: CheckInfo | None, local: CheckInfo) -> CheckInfo:
    """Return the local check, with catalog-only fields such as indexes taken from the cached
    one."""
    if cached is None:
        return local
    return replace(cached, check=local.check, service_name=local.service_name, service_tags=local.service_tags)


def _selects(query: ListChecks, info: CheckInfo) -> bool:
    return (
        query.node.lower() in ("", info.node.lower())
        and query.service.lower() in ("", info.service_name.lower())
        and query.status in ("", info.check.status)
        and query.output in ("", info.check.output)
        and (not query.ids or info.check.id in query.ids)
    )


class LocalOverlay:
    def __init__(
        self, registry: Registry, anti_entropy: AntiEntropy, cluster: ClusterClient, on_change: Callable[[], None]
    ) -> None:
        """`on_change` is called when the results of `apply` may have changed."""
        self._registry = registry
        self._anti_entropy = anti_entropy
        self._cluster = cluster
        self._on_change = on_change
        self._cached_snapshot: _Snapshot | None = None
        self._linger: asyncio.TimerHandle | None = None

    def apply(self, query: object, cached: QueryResult, authorizer: Authorizer | None) -> QueryResult:
        """Overlay this host's current state on a cached result. Rows are added only if `authorizer`
        may read them, and never to the instances that a prepared query has selected."""
        if not self._is_active or self._anti_entropy.has_conflict:
            return cached
        if isinstance(query, ServiceHealth) and isinstance(cached, Health) and not query.mesh:
            health = self._snapshot.health(query, cached, authorizer, self._anti_entropy.drains)
            return limit_to_selection(health, cached)[0] if query.prepared else health
        if isinstance(query, ListChecks) and isinstance(cached, Checks):
            return self._snapshot.check_list(query, cached, authorizer)
        return cached

    def answer_locally(self, query: object, authorizer: Authorizer | None) -> QueryResult | None:
        """Answer a query without a cached result, or return None if this host has nothing to show."""
        node = self._anti_entropy.node.name
        if isinstance(query, NodeCatalog) and query.node.lower() == node.lower():
            return Catalog((self._snapshot.entry,)) if authorizer is not None and authorizer.sees(node) else None
        if not is_plain_lookup(query):
            return None
        health = self._snapshot.health(query, Health(()), authorizer, self._anti_entropy.drains)
        return health if health.entries else None

    def registry_changed(self, checks: Collection[str]) -> None:
        """Handle new results for these checks, or changed registrations if `checks` is empty."""
        snapshot, states = self._cached_snapshot, self._registry.checks
        if snapshot and checks and all(snapshot.checks[key].check.status == states[key].status for key in checks):
            return  # as in the catalog, outputs may lag
        self._cached_snapshot = None
        if self._is_active:
            self._on_change()

    def stall_changed(self) -> None:
        """Follow `AntiEntropy.is_stalled`."""
        if self._linger is not None:
            self._linger.cancel()
        loop = asyncio.get_running_loop()
        self._linger = None if self._anti_entropy.is_stalled else loop.call_later(LINGER_S, self._end_linger)
        self._cached_snapshot = None
        self._on_change()

    def _end_linger(self) -> None:
        self._linger = None
        self._on_change()

    @property
    def _is_active(self) -> bool:
        return self._anti_entropy.is_stalled or self._linger is not None or not self._cluster.connected

    @property
    def _snapshot(self) -> _Snapshot:
        if self._cached_snapshot is None:
            sync = self._anti_entropy
            self._cached_snapshot = _Snapshot(sync.node, self._registry, sync.refused_services, sync.has_pending_tags)
        return self._cached_snapshot
