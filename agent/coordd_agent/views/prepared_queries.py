"""Executes prepared queries, for the HTTP API and for DNS. The caller sends the requests:

1. `FindPreparedQuery(name)` returns the query with its template filled in, or none.
2. `instances_query(prepared)` is the next request. Its answer is a `Health`.
3. `coordd.services.query_selection.select_instances(prepared.query, health)` returns the chosen instances. The
caller shuffles them, or sorts them by distance if the query has a `near`.
"""

from collections.abc import Sequence

from coordd.messages.coordinate import Coordinate, Coordinates, ListCoordinates
from coordd.messages.durations import parse_duration
from coordd.messages.prepared_query import PreparedQuery, PreparedQueryInfo
from coordd.messages.query import ServiceHealth
from coordd_agent.settings import MAX_TTL_S
from coordd_agent.views.remote import WAIT_S, RemoteQuery, RemoteSelection

_SAME_AGE_S = WAIT_S + 5.0
"""Remote views are confirmed every `WAIT_S`, so their ages can differ this much after the same failure."""


def instances_query(prepared: PreparedQueryInfo, *, is_known: bool = True) -> ServiceHealth:
    """Return the query for the instances. `is_known` is whether the local cluster has the prepared
    query, and so can apply the permissions of its token."""
    lends = is_known and prepared.query.token
    return ServiceHealth(prepared.query.service, prepared.query.mesh, prepared=prepared.id if lends else "")


def remote_instances_query(prepared: PreparedQueryInfo, origin: str) -> RemoteQuery:
    """Return the query for the instances in the remote datacenter that defines the prepared query."""
    if prepared.query.token and prepared.may_hide_filters:
        return RemoteSelection(origin, instances_query(prepared))
    return RemoteQuery(origin, instances_query(prepared, is_known=False))


def positions_query(prepared: PreparedQueryInfo) -> ListCoordinates | None:
    """Return the query for the positions that the prepared query's token may read, if it can have a token."""
    query = prepared.query
    return ListCoordinates(prepared=prepared.id) if query.token and query.near and not query.template else None


def with_own_position(positions: Coordinates, node: str, position: Coordinate) -> Coordinates:
    """Complete a result of `positions_query`. The servers can't know which node `_agent` means."""
    return Coordinates(((node, position), *positions.nodes)) if positions.nodes else positions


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


def least_outdated[T](results: Sequence[tuple[float, T]]) -> T:
    """Return the first of the most recent failover results. Each is paired with its age in seconds."""
    max_age_s = min(age_s for age_s, _ in results) + _SAME_AGE_S
    return next(result for age_s, result in results if age_s <= max_age_s)
