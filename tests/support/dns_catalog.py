"""An in-memory catalog that replaces the agent's cache in DNS tests and benchmarks."""

from collections.abc import Callable, Iterable
from typing import Any

from coordd.messages.client import ServerInfo
from coordd.messages.command import CheckDefinition, CheckStatus, ServiceDefinition
from coordd.messages.coordinate import Coordinate
from coordd.messages.node_check import NODE_CHECK
from coordd.messages.prepared_query import FindPreparedQuery, PreparedQueries, PreparedQuery, PreparedQueryInfo
from coordd.messages.query import (
    Catalog,
    CatalogEntry,
    CheckInfo,
    Coordinates,
    Health,
    HealthEntry,
    ListCoordinates,
    ListNodes,
    ListServices,
    NodeCatalog,
    NodeInfo,
    Nodes,
    Query,
    QueryResult,
    ServiceHealth,
    ServiceInfo,
    ServiceNames,
)
from coordd.types import make_server_id
from coordd_agent.views.remote import NO_PATH, JoinedNames, JoinedServers, RemoteQuery


def node(name: str, address: str, meta: dict[str, str] | None = None, tagged: dict[str, str] | None = None) -> NodeInfo:
    return NodeInfo(name, address, "", meta or {}, tagged or {}, 1, 1)


def server(name: str, address: str) -> ServerInfo:
    return ServerInfo(make_server_id(name, "0" * 32), f"{address}:8310", f"{address}:8311", "k" * 40, True, False)


class HandmadeCatalog:
    """Answers queries from what was added. The queries in `unknown` are cache misses."""

    def __init__(self) -> None:
        self._nodes: dict[str, NodeInfo] = {}
        self._services: dict[str, list[HealthEntry]] = {}
        self._results: dict[Query, QueryResult] = {}
        self.coordinates: dict[str, Coordinate] = {}
        self.prepared: dict[str, PreparedQuery] = {}
        self.failed_nodes: set[str] = set()
        self.server_list: tuple[ServerInfo, ...] = ()
        self.unknown: set[Query] = {ListServices()}
        self.old = False
        self.on_expiry: Callable[[], None] = lambda: None
        self.flooded = False
        self.waited_for: list[Query] = []
        self.joined: dict[str, HandmadeCatalog | None] = {}
        """Other datacenters by name, the nearest first. None stands for an unreachable one."""

    def add_node(self, info: NodeInfo) -> None:
        self._nodes[info.node.lower()] = info
        self._results.clear()

    def add(
        self, info: NodeInfo, service: ServiceDefinition, *statuses: CheckStatus, check_id: str = "c", **later: Any
    ) -> None:
        self.add_node(info)
        checks = tuple(
            CheckInfo(info.node, CheckDefinition(f"{check_id}{number}", "", status), service.name, service.tags, 1, 1)
            for number, status in enumerate(statuses)
        )
        entry = HealthEntry(info, ServiceInfo(info.node, service, 1, 1, later={**later}), checks)
        self._services.setdefault(service.name.lower(), []).append(entry)

    def remove(self, service: str) -> None:
        del self._services[service]
        self._results.clear()

    def __contains__(self, query: Query) -> bool:
        return False

    def peek(self, query: Query) -> QueryResult | None:
        if query in self.unknown or self.old:
            return None
        if isinstance(query, JoinedNames):
            return tuple(self.joined)
        if isinstance(query, JoinedServers):
            known = self.joined[query.datacenter]
            return known.server_list if known is not None else None
        if isinstance(query, RemoteQuery):
            there = self.joined[query.datacenter]
            return there.peek(query.query) if there is not None else NO_PATH
        if query not in self._results:
            self._results[query] = self._result(query)
        return self._results[query]

    def expire(self) -> None:
        if self.old:
            self.on_expiry()

    def of_this_host(self, query: object) -> None:
        return None

    def crowded(self) -> bool:
        return self.flooded

    async def wait_for(self, queries: Iterable[Query]) -> None:
        self.waited_for += queries
        self.unknown -= set(queries)

    def ages(self) -> dict[Query, float]:
        return dict.fromkeys(self._results, 0.25)

    def _result(self, query: Query) -> QueryResult:
        if isinstance(query, ListCoordinates):
            return Coordinates(tuple(self.coordinates.items()))
        if isinstance(query, FindPreparedQuery):
            prepared = self.prepared.get(query.name)
            return PreparedQueries((PreparedQueryInfo("id", prepared, 1, 1),) if prepared else ())
        if isinstance(query, ServiceHealth) and query.address:
            known = (entry for entries in self._services.values() for entry in entries)
            return Health(tuple(entry for entry in known if entry.service.service.address == query.address))
        if isinstance(query, ServiceHealth) and query.mesh:
            known = (entry for entries in self._services.values() for entry in entries)
            return Health(tuple(entry for entry in known if entry.service.mesh_for.lower() == query.service))
        if isinstance(query, ServiceHealth):
            return Health(tuple(self._services.get(query.service, ())))
        if isinstance(query, NodeCatalog):
            known = self._nodes.get(query.node)
            failure = CheckInfo(query.node, CheckDefinition(NODE_CHECK, "", "critical"), "", (), 1, 1)
            checks = (failure,) if query.node in self.failed_nodes else ()
            return Catalog((CatalogEntry(known, (), checks),) if known else ())
        if isinstance(query, ListServices):
            return ServiceNames(tuple((name, ()) for name in self._services))
        if isinstance(query, ListNodes):
            return Nodes(tuple(self._nodes.values()))
        raise NotImplementedError(query)


def large(count: int, prefix: str = "10.0", meta: dict[str, str] | None = None) -> HandmadeCatalog:
    """Return a catalog with `count` passing instances of the service `big`."""
    catalog = HandmadeCatalog()
    for number in range(count):
        address = f"{prefix}.{number // 250}.{number % 250 + 1}" if "." in prefix else f"{prefix}::{number + 1:x}"
        info = node(f"h{number}", address, meta)
        catalog.add(info, ServiceDefinition(f"big{number}", "big", port=80, address=address), "passing")
    return catalog
