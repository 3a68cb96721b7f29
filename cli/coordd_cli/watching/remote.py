"""Queries to joined datacenters, for `Latest`."""

from collections.abc import Callable
from typing import NamedTuple, TypeAlias

from coordd.client import AnyClient, settings
from coordd.client.connections.long_poll import LongPoll
from coordd.client.protocol.blocking_query import BlockingQuery, QueryLog
from coordd.errors import CoorddError
from coordd.messages.client import View
from coordd.messages.query import Query
from coordd_cli.watching.topology import TopologyQuery, routed

_LOG = QueryLog()


class RemoteQuery(NamedTuple):
    datacenter: str
    query: Query


AnyQuery: TypeAlias = Query | RemoteQuery | TopologyQuery


def subscribe_remote(
    client: AnyClient, remote: RemoteQuery, callback: Callable[[View | CoorddError], None], token: str | None = None
) -> LongPoll:
    """Subscribe in a remote datacenter. `callback` also receives each NoPathError; the last result
    stays valid. `token` replaces that of the client."""
    query = BlockingQuery(remote.query, settings.clock(), consistency="stale", survives_cuts=True, log=_LOG)
    return LongPoll.of(query, lambda read: client.ask(routed(read, remote.datacenter, token)), callback)
