"""Queries to joined datacenters, for `Latest`."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple, TypeAlias

from coordd.client import AnyClient, request_types
from coordd.client.long_poll import LongPoll
from coordd.errors import CoorddError
from coordd.messages.client import ReadResult, View
from coordd.messages.query import Query
from coordd.types import Index
from coordd_cli.watching.topology import TopologyQuery

_WAIT_S = 50.0


class RemoteQuery(NamedTuple):
    datacenter: str
    query: Query


AnyQuery: TypeAlias = Query | RemoteQuery | TopologyQuery


def subscribe_remote(
    client: AnyClient, remote: RemoteQuery, callback: Callable[[View | CoorddError], None]
) -> LongPoll:
    """Subscribe in a remote datacenter. `callback` also receives each NoPathError; the last result
    stays valid."""
    return LongPoll(partial(_read, client, remote), callback, survives_cuts=True)


def _read(client: AnyClient, remote: RemoteQuery, index: Index) -> ReadResult:
    wait = _WAIT_S if index else 0.0
    read = request_types.read(remote.query, consistency="stale", index=index, wait=wait)
    return client.ask(request_types.forward_to_datacenter(remote.datacenter, read))
