"""Reads that span datacenters: the names of the joined ones, and the failover of prepared queries."""

from functools import partial
from typing import NamedTuple

from coordd.errors import CoorddError
from coordd.messages.prepared_query import PreparedQueryInfo
from coordd.messages.query import Health, HealthEntry, Query
from coordd.services.query_selection import select_instances
from coordd_agent.cluster.prepared_queries import failover_order, instances_query
from coordd_agent.cluster.remote import JoinedNames, RemoteQuery
from coordd_agent.consul.endpoint import Request
from coordd_agent.requests.datacenters import TIMEOUT_S


class Failover(NamedTuple):
    """The result of a prepared query's failover to other datacenters."""

    instances: tuple[HealthEntry, ...] = ()
    datacenter: str = ""
    """The last datacenter queried, or ""."""
    attempts: int = 0


async def joined_names(request: Request) -> tuple[str, ...]:
    """Return the joined datacenters, the nearest first, or none if no server can be asked."""
    names = await _try_read(request, JoinedNames(), "")  # no server checks a token for this query
    return names if isinstance(names, tuple) else ()


async def fail_over(request: Request, prepared: PreparedQueryInfo) -> Failover:
    """Try a prepared query's failover datacenters in order until one has instances. An unreachable
    datacenter counts as empty.

    The request's token must have read permission on the service in the agent's datacenter, unless
    the query has its own token.
    """
    here, failed = request.agent.datacenters.here, request.agent.datacenter
    names = [name for name in (here, *await joined_names(request)) if name != failed]
    query = instances_query(prepared, is_known=failed == here)
    result = Failover()
    for name in failover_order(prepared.query, names):
        result = Failover((), name, result.attempts + 1)
        health = await _try_read(request, query if name == here else RemoteQuery(name, query), request.token)
        if isinstance(health, Health) and (instances := select_instances(prepared.query, health)):
            return result._replace(instances=instances)
    return result


async def _try_read(request: Request, query: Query | RemoteQuery | JoinedNames, token: str) -> object:
    """Return the query's value, or None after an error."""
    fetch = partial(request.agent.datacenters.read, query, token)
    try:
        return (await request.cluster.read_across(query, token, fetch, TIMEOUT_S)).value
    except CoorddError:
        return None
