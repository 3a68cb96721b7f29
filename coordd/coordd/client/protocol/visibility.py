"""Tell a deleted row from a row that the token may no longer read. Pure functions.

A filtered result looks the same in both cases, so the token's rules decide: a row that is gone was
deleted if the rules still allow reading it.
"""

from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter, itemgetter
from typing import Any, Literal

from msgspec.structs import replace

from coordd.access.authorizer import Authorizer
from coordd.errors import DeniedError
from coordd.messages import query as q
from coordd.messages.keyspace import prefix_end
from coordd.messages.pages import ORDERS
from coordd.messages.query import QueryResult

RECHECK_RULES_S = 5.0
"""How often the rules are read while they hide a result. A grant need not change that result."""
_INDEPENDENT_ROWS: dict[type, tuple[str, Callable[[Any], Any]]] = {
    **ORDERS,
    q.ServiceNames: ("services", itemgetter(0)),
    q.Locks: ("locks", attrgetter("name")),
}
"""The lists in which old and new rows may be mixed, unlike keys."""


def _subjects(result: QueryResult) -> Iterator[tuple[str, str]]:
    """Yield the resources and names that a token must be allowed to read to get this result."""
    match result:
        case q.KvPairs(pairs):
            yield from (("key", pair.key) for pair in pairs)
        case q.Keys(keys):
            yield from (("key", key) for key in keys)
        case q.Health(entries):
            for entry in entries:
                yield from (("node", entry.node.node), ("service", entry.service.service.name))
        case q.ServiceNames(services):
            yield from (("service", name) for name, _ in services)
        case q.Nodes(nodes):
            yield from (("node", node.node) for node in nodes)
        case q.Catalog(nodes_with_services):
            for node in nodes_with_services:
                yield "node", node.node.node
                yield from (("service", info.service.name) for info in node.services)
        case q.Checks(checks):
            yield from (("node", info.node) for info in checks)
            yield from (("service", info.service_name) for info in checks if info.service_name)
        case q.Locks(locks):
            yield from (("lock", lock.name) for lock in locks)


def is_empty(result: QueryResult) -> bool:
    return next(_subjects(result), None) is None


def _gone(before: QueryResult | None, result: QueryResult) -> set[tuple[str, str]]:
    return set() if before is None or before == result else set(_subjects(before)).difference(_subjects(result))


def needs_rules(before: QueryResult | None, result: QueryResult) -> bool:
    """Return whether missing permissions could explain this filtered result."""
    return is_empty(result) or bool(_gone(before, result))


def is_outdated(before: QueryResult | None, result: QueryResult, current: QueryResult) -> bool:
    """Return whether `current`, a later read, has rows that a filtered result shows as deleted."""
    return not is_empty(current) if is_empty(result) else not _gone(before, result).isdisjoint(_subjects(current))


def _allows_some(authorizer: Authorizer, query: object) -> bool:
    """Return whether the token may read any row that the query could ever return."""

    def allows(resource: str, name: str = "") -> bool:
        return authorizer.allows(resource, name, "read") if name else authorizer.allows_some(resource, "read")

    match query:
        case q.KvList(prefix):
            return next(authorizer.readable("key", prefix, prefix_end(prefix)), None) is not None
        case q.ServiceHealth(service=name) | q.ListChecks(service=name):
            return allows("node") and (not name or allows("service", name))
        case q.NodeCatalog(name):
            return allows("node", name)
        case q.ListNodes():
            return allows("node")
        case q.ListServices():
            return allows("service")
        case q.ListLocks(name):
            return allows("lock", name)
    return True


def is_hidden(authorizer: Authorizer, query: object, result: QueryResult) -> bool:
    """Return whether a filtered result is empty because the token may read nothing that the query covers."""
    return is_empty(result) and not _allows_some(authorizer, query)


def hidden_error(query: object) -> DeniedError:
    nodes = " or its nodes" if isinstance(query, q.ServiceHealth) else ""
    return DeniedError(f"the token may not read {describe(query)}{nodes}: check the token and its policies")


def classify(
    authorizer: Authorizer, query: object, before: QueryResult | None, result: QueryResult
) -> Literal["valid", "lost", "hidden"]:
    """Classify a filtered result. `before` is the query's last valid result.

    - `lost`: the token could read more when `before` arrived.
    - `hidden`: the token may read nothing that the query covers, and there is no earlier result.

    Raises: DeniedError for a single key that the token may not read, as a server would.
    """
    if isinstance(query, q.KvGet) and is_empty(result):
        authorizer.require("key", query.key, "read")
    if is_hidden(authorizer, query, result):
        return "hidden" if before is None else "lost"
    return "valid" if _may_read(authorizer, _gone(before, result)) else "lost"


def with_lost_rows(authorizer: Authorizer, query: object, before: QueryResult, result: QueryResult) -> QueryResult:
    """Return what replaces a `lost` result: its rows, and the earlier ones that the token may no longer read."""
    if is_hidden(authorizer, query, result):
        return before
    if isinstance(before, q.Catalog) and isinstance(result, q.Catalog):
        pairs = zip(before.entries, result.entries, strict=False)  # a deleted node has no entry
        return replace(result, entries=tuple(_with_lost_services(authorizer, old, new) for old, new in pairs))
    if type(result) not in _INDEPENDENT_ROWS:
        return before
    field, position = _INDEPENDENT_ROWS[type(result)]

    def is_lost(row: object) -> bool:
        return not _may_read(authorizer, _subjects(replace(result, **{field: (row,)})))

    return replace(result, **{field: _merged(getattr(before, field), getattr(result, field), position, is_lost)})


def _with_lost_services(authorizer: Authorizer, old: q.CatalogEntry, new: q.CatalogEntry) -> q.CatalogEntry:
    lost = {info.service.name for info in old.services if not authorizer.allows("service", info.service.name, "read")}
    services = _merged(old.services, new.services, attrgetter("service.id"), lambda info: info.service.name in lost)
    checks = _merged(old.checks, new.checks, attrgetter("check.id"), lambda info: info.service_name in lost)
    return replace(new, services=services, checks=checks)


def _merged[T](
    old: Iterable[T], new: tuple[T, ...], position: Callable[[T], Any], is_lost: Callable[[T], bool]
) -> tuple[T, ...]:
    present = set(map(position, new))
    return tuple(sorted((*new, *(row for row in old if position(row) not in present and is_lost(row))), key=position))


def _may_read(authorizer: Authorizer, subjects: Iterable[tuple[str, str]]) -> bool:
    return all(authorizer.allows(resource, name, "read") for resource, name in subjects)


def describe(query: object) -> str:
    match query:
        case q.ServiceHealth(service=name):
            return f"service {name!r}"
        case q.NodeCatalog(node=name):
            return f"node {name!r}"
        case q.ListServices():
            return "the services"
        case q.ListNodes():
            return "the nodes"
        case q.KvList(prefix=prefix):
            return f"the keys below {prefix!r}"
        case q.ListChecks(service=name):
            return f"the checks of service {name!r}" if name else "the checks"
        case q.ListLocks(name):
            return f"lock {name!r}" if name else "the locks"
    return "what it asks for"
