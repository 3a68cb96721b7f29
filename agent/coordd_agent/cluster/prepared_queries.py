"""Executes prepared queries, for the HTTP API and for DNS. The caller sends the requests:

1. `FindPreparedQuery(name)` returns the query with its template filled in, or none.
2. `instances_query(prepared)` is the next request. Its answer is a `Health`.
3. `coordd.services.query_selection.select_instances(prepared.query, health)` returns the chosen instances. The
caller shuffles them, or sorts them by distance if the query has a `near`.
"""

from collections.abc import Sequence

from coordd.messages.durations import parse_duration
from coordd.messages.prepared_query import PreparedQuery, PreparedQueryInfo
from coordd.messages.query import ServiceHealth
from coordd_agent.settings import MAX_TTL_S


def instances_query(prepared: PreparedQueryInfo, *, is_known: bool = True) -> ServiceHealth:
    """Return the query for the instances. `is_known` is whether the local cluster has the prepared
    query, and so can apply the permissions of its token."""
    lends = is_known and prepared.query.token
    return ServiceHealth(prepared.query.service, prepared.query.mesh, prepared=prepared.id if lends else "")


def ttl_seconds(query: PreparedQuery) -> int | None:
    try:
        return min(max(0, parse_duration(query.ttl) // 10**9), MAX_TTL_S) if query.ttl else None
    except ValueError:
        return None


def failover_order(query: PreparedQuery, joined: Sequence[str]) -> list[str]:
    """Return the failover datacenters: the `nearest_datacenters` nearest ones, then those that the
    query names."""
    named = [name for name in query.datacenters if name in joined]
    return list(dict.fromkeys([*joined[: max(0, query.nearest_datacenters)], *named]))
