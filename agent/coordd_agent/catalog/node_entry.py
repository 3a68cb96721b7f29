"""Reads this node's catalog entry for anti-entropy. The entry may be larger than one response."""

import contextlib
from collections.abc import Collection

from msgspec.structs import replace

from coordd.client.request_types import expect
from coordd.errors import InvalidError
from coordd.messages.definition import NODE_MAINTENANCE
from coordd.messages.query import (
    Catalog,
    CatalogEntry,
    CheckInfo,
    Checks,
    Health,
    ListChecks,
    ListNodes,
    NodeCatalog,
    NodeInfo,
    Nodes,
    ServiceHealth,
    ServiceInfo,
)
from coordd.services.check_kinds import CONFLICT_CHECK, NODE_CHECK, REFUSED_CHECK
from coordd_agent.catalog.diff import CatalogCopy, LocalNode, catalog_copy
from coordd_agent.cluster_client import ClusterClient
from coordd_agent.services.registry import Registry

_IDS_PER_QUERY = 100
_MAX_SMALL_ENTRY = 200
"""An entry with up to this many services and checks is first requested in one piece."""


async def read_entry(
    cluster: ClusterClient, node: LocalNode, registry: Registry, previous: CatalogCopy | None
) -> CatalogCopy:
    """Read the entry. `previous` is the last copy, if it is still valid. Raises: CoorddError.

    The pages are not a snapshot. The next full sync repairs what another writer changes meanwhile.
    """
    if len(registry.services) + len(registry.checks) <= _MAX_SMALL_ENTRY:
        with contextlib.suppress(InvalidError):  # the response is too large
            return await _read_pages(cluster, node.name, after=None)
    with contextlib.suppress(InvalidError):
        return await _read_pages(cluster, node.name, after="")
    return await _read_partially(cluster, node, registry, previous or catalog_copy(None))


async def _read_pages(cluster: ClusterClient, node: str, after: str | None) -> CatalogCopy:
    services: list[ServiceInfo] = []
    checks: list[CheckInfo] = []
    is_filtered = False
    while True:
        result = await cluster.read(NodeCatalog(node, after))
        page = expect(result.value, Catalog)
        is_filtered |= result.filtered
        for entry in page.entries:
            services += entry.services
            checks += entry.checks
        if not (after := page.next):
            break
    if page.entries and page.entries[0].node.node != node:
        services, checks = [], []  # the name differs in case, and a rename removes these with the old node
    copy = catalog_copy(CatalogEntry(page.entries[0].node, tuple(services), tuple(checks)) if page.entries else None)
    copy.is_filtered = is_filtered
    return copy


# --- compatibility: servers up to 0.7 don't paginate the entry ----------------------------------------------------------


async def _read_partially(
    cluster: ClusterClient, node: LocalNode, registry: Registry, previous: CatalogCopy
) -> CatalogCopy:
    """Assemble a copy from other queries. None of them lists a node's services, so the copy counts
    as filtered. A service keeps its previous definition if one of its checks shows that it exists."""
    nodes = expect((await cluster.read(ListNodes(node.node_id))).value, Nodes).nodes
    info = next((info for info in nodes if info.node.lower() == node.name.lower()), None)
    if info is not None and info.node != node.name:  # as in `_read_pages`
        return catalog_copy(CatalogEntry(info, (), ()))
    checks = await _read_checks(cluster, node.name, {*registry.catalog_checks(), *previous.checks})
    services = await _read_overridable(cluster, node.name, registry)
    copy = catalog_copy(CatalogEntry(info or NodeInfo(node.name, "", "", {}, {}, 0, 0), tuple(services), tuple(checks)))
    copy.is_filtered = copy.is_oversized = True
    tags = {row.check.service_id: row.service_tags for row in checks}
    for key in tags.keys() - {"", *copy.services}:
        if key in previous.services:
            copy.services[key] = replace(previous.services[key], tags=tags[key])
            copy.later_fields[key] = previous.later_fields.get(key, {})
        elif (local := registry.services.get(key)) and local.definition.enable_tag_override:
            # This differs from the registration, so the service is written, with the catalog's tags.
            copy.services[key] = replace(local.definition, tags=tags[key], enable_tag_override=False)
        else:
            copy.hidden.add((key, ""))
    return copy


async def _read_checks(cluster: ClusterClient, node: str, known_ids: Collection[str]) -> list[CheckInfo]:
    with contextlib.suppress(InvalidError):  # a restricted token gets no pages
        return list(expect((await cluster.read(ListChecks(node))).value, Checks).checks)
    ids = sorted({*known_ids, NODE_CHECK, NODE_MAINTENANCE, CONFLICT_CHECK, REFUSED_CHECK})
    checks: list[CheckInfo] = []
    for start in range(0, len(ids), _IDS_PER_QUERY):
        query = ListChecks(node, ids=tuple(ids[start : start + _IDS_PER_QUERY]))
        checks += expect((await cluster.read(query)).value, Checks).checks
    return checks


async def _read_overridable(cluster: ClusterClient, node: str, registry: Registry) -> list[ServiceInfo]:
    """Return the instances with `enable_tag_override`, whose tags a blind write would reset."""
    names = {
        service.definition.name for service in registry.services.values() if service.definition.enable_tag_override
    }
    services: list[ServiceInfo] = []
    for name in sorted(names):
        with contextlib.suppress(InvalidError):
            entries = expect((await cluster.read(ServiceHealth(name))).value, Health).entries
            services += [entry.service for entry in entries if entry.node.node.lower() == node.lower()]
    return services
