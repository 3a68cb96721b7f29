"""SQL that selects only the rows that a token may read, so that hidden rows cost no work.

A token's rules divide the names of a resource into ranges. The statement joins the readable ranges
with an index on the name:

    service_prefix "web" read  ->  (VALUES ('web', 'wec')) AS span CROSS JOIN services
                                   ON name >= span.column1 AND name < span.column2

A token with very many ranges gets some rows between them too, so callers still authorize each row.
"""

from itertools import islice
from typing import NamedTuple

from coordd.access.authorizer import Authorizer, Span
from coordd.access.policy import FOLDED, string_size
from coordd.lru import SharedCache
from coordd.state import pages
from coordd.state.file.indexes import OWNER
from coordd.state.file.stored_table import SqlValue

_MAX_RANGES = 2_000
"""Keeps a statement below SQLite's limit of 32,766 parameters."""
_NO_END = b""
"""SQLite sorts a blob after every string."""
_CACHE_BYTES, _ENTRY_BYTES, _RANGE_BYTES = 16 << 20, 320, 192


class Sql(NamedTuple):
    text: str
    values: tuple[SqlValue, ...] = ()


def sees_all(authorizer: Authorizer, *resources: str) -> bool:
    return authorizer.unrestricted or all(authorizer.allows_prefix(resource, "", "read") for resource in resources)


def named(authorizer: Authorizer, resource: str, table: str, column: str) -> Sql:
    """Return a FROM clause for the rows of `table` whose `column` is a readable name."""
    if sees_all(authorizer, resource):
        return Sql(table)
    if not (ranges := _ranges(authorizer, resource)):
        return Sql(f"(SELECT * FROM {table} LIMIT 0) AS {table}")  # noqa: S608  no input
    collation = " COLLATE NOCASE" if resource in FOLDED else ""
    spans = ", ".join(["(?, ?)"] * len(ranges))
    within = f"{table}.{column} >= span.column1{collation} AND {table}.{column} < span.column2{collation}"
    values = tuple(bound for low, high in ranges for bound in (low, high or _NO_END))
    return Sql(f"(VALUES {spans}) AS span CROSS JOIN {table} ON {within}", values)


def among(key: str, source: Sql) -> Sql:
    """Return the condition that a row has the same `key` columns as a row of a FROM clause."""
    return Sql(f"({key}) IN (SELECT {key} FROM {source.text})", source.values)  # noqa: S608  no input


def where(authorizer: Authorizer, resource: str, table: str, column: str, key: str) -> Sql:
    """Return the condition that `column` is a readable name. `key` is the table's primary key."""
    return Sql("1") if sees_all(authorizer, resource) else among(key, named(authorizer, resource, table, column))


def instances(authorizer: Authorizer, node: str = "", service: str = "") -> Sql:
    """Return a FROM and a WHERE clause for the instances whose service and node are both readable,
    optionally only those of either one node or one service."""
    if not authorizer.sees(node, service):
        return Sql("services WHERE 0")
    if service:
        source = named(authorizer, "node", "services", "node")
        return Sql(f"{source.text} WHERE name = ? COLLATE NOCASE", (*source.values, service))
    on_nodes = among("node", _nodes(authorizer, node))
    source = named(authorizer, "service", "services", "name")
    # `IS TRUE` keeps SQLite from searching every range once for each node.
    test = "" if node or sees_all(authorizer, "service") else " IS TRUE"
    return Sql(f"{source.text} WHERE ({on_nodes.text}){test}", (*source.values, *on_nodes.values))


def checks(authorizer: Authorizer, node: str = "", service: str = "") -> Sql:
    """Return an SQL condition that selects the checks that the token may read, filtered by `node` and
    `service` if given."""
    of_instances = instances(authorizer, node, service)
    owners, values = f"SELECT node || char(0) || id FROM {of_instances.text}", of_instances.values  # noqa: S608
    if not service:
        of_nodes = _nodes(authorizer, node)
        owners += f" UNION ALL SELECT node || char(0) FROM {of_nodes.text}"  # noqa: S608
        values += of_nodes.values
    return Sql(f"{OWNER} IN ({owners})", values)


def _nodes(authorizer: Authorizer, node: str) -> Sql:
    """Return a FROM clause for the readable nodes, or only for `node` in any spelling."""
    if not node:
        return named(authorizer, "node", "nodes", "node")
    return Sql("nodes WHERE node = ? COLLATE NOCASE", (node,)) if authorizer.sees(node) else Sql("nodes WHERE 0")


def _size(ranges: tuple[Span, ...]) -> int:
    return _ENTRY_BYTES + sum(_RANGE_BYTES + string_size(low) + string_size(high) for low, high in ranges)


_cache = SharedCache[tuple[object, str], tuple[Span, ...]](_CACHE_BYTES)


def _ranges(authorizer: Authorizer, resource: str) -> tuple[Span, ...]:
    """Return the readable ranges of names in order. The last one may stand for many."""
    ranges = _cache.get((authorizer.rules_id, resource))
    if ranges is None:
        spans = pages.readable_ranges("", "", authorizer, of=resource)
        ranges = tuple(islice(spans, _MAX_RANGES))
        if next(spans, None) is not None:
            ranges = (*ranges[:-1], (ranges[-1][0], ""))
        _cache.put((authorizer.rules_id, resource), ranges, _size(ranges))
    return ranges
