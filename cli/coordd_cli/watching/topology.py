"""The servers and the joined datacenters, for templates. The cluster has no subscription for them,
so they are polled."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, TypeAlias

import msgspec

from coordd.client import AnyClient, request_types
from coordd.client.connections.long_poll import LongPoll
from coordd.client.request_types import ClientRequest
from coordd.errors import CoorddError
from coordd.messages.client import ReadResult, Servers, ServersRequest, View
from coordd.messages.datacenter import DatacenterInfo, Datacenters, DatacentersRequest
from coordd.messages.query import Health, Query, ServiceHealth
from coordd.services.server_instances import SERVERS, instance_of

POLL_S = 5.0


@dataclass(frozen=True)
class ServerInstances:
    """The servers as instances of the service `consul`. The result is `Health`, without entries
    unless the token may read that service and the nodes."""

    datacenter: str = ""
    """A joined datacenter, or "" for the local one."""


@dataclass(frozen=True)
class JoinedDatacenters:
    """The result is `Datacenters`."""


TopologyQuery: TypeAlias = ServerInstances | JoinedDatacenters


def routed[T](request: ClientRequest[T], datacenter: str, remote_token: str | None) -> ClientRequest[T]:
    """Return the request for a joined datacenter, or for the local one if the name is "". In a joined one,
    `remote_token` replaces the client's token."""
    if not datacenter:
        return request
    return replace(request_types.forward_to_datacenter(datacenter, request), token=remote_token)


def poll(
    client: AnyClient,
    query: TopologyQuery,
    callback: Callable[[View | CoorddError], None],
    remote_token: str | None = None,
) -> LongPoll:
    """Call `callback` with the first result and after each change, and with each NoPathError."""
    return LongPoll(
        lambda _: _read(client, query, remote_token), callback, survives_cuts=True, wait_s=0.0, interval_s=POLL_S
    )


def _read(client: AnyClient, query: TopologyQuery, remote_token: str | None) -> ReadResult:
    """Return the result with the age of the state that it stems from. It has no index of its own."""
    value: Any
    if isinstance(query, ServerInstances):
        value, state = _servers(client, query.datacenter, remote_token)
        return ReadResult(1, value, state.age_ms, state.known_leader)
    value = _datacenters(client)
    return ReadResult(1, value)


def _datacenters(client: AnyClient) -> Datacenters:
    """Return the datacenters without their counters and round-trip times, which change all the time."""
    reply = request_types.expect(client.ask(request_types.request(DatacentersRequest())), Datacenters)
    joined = sorted(reply.joined, key=lambda info: info.name)
    return msgspec.structs.replace(reply, joined=tuple(DatacenterInfo(i.name, i.cluster_id, i.up) for i in joined))


def _servers(client: AnyClient, datacenter: str, remote_token: str | None) -> tuple[Health, ReadResult]:
    def send[T](request: ClientRequest[T]) -> T:
        return client.ask(routed(request, datacenter, remote_token))

    def read(query: Query) -> ReadResult:
        return send(request_types.read(query, consistency="stale"))

    if (state := read(ServiceHealth(SERVERS))).filtered:
        return Health(()), state
    servers = request_types.expect(send(request_types.request(ServersRequest())), Servers).servers
    return Health(tuple(instance_of(server, lambda query: read(query).value) for server in servers)), state
