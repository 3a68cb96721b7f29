"""/v1/coordd/troubles: unhealthy nodes and services, for the web UI.

Concurrent requests share one response. A blocking query waits for a change to any check or to the
list of service instances, because some instances have no checks.
"""

import asyncio
import time

from coordd.client.request_types import expect
from coordd.messages.client import ReadResult
from coordd.messages.durations import moment
from coordd.messages.query import (
    ListChecks,
    ListNodes,
    ListServices,
    Query,
    ServiceNames,
)
from coordd.messages.results import Troubles, trouble_of
from coordd.services.server_instances import SERVERS
from coordd_agent.consul.caller import REQUEST_S
from coordd_agent.consul.endpoint import Answer, Endpoint, Json, Request
from coordd_agent.consul.parameters import read_options
from coordd_agent.consul.replies import acl_filter_headers, query_meta_headers
from coordd_agent.consul.services.server_service import entries_if_unhealthy, status_queries

_COALESCE_S = 0.5
"""Requests woken by a change wait for the next multiple of this interval and share one read. So an
agent queries at most twice a second per token."""


async def _troubles(request: Request) -> Answer:
    changed = await _next_change(request)
    if read_options(request.parameters).index:
        await asyncio.sleep(-time.monotonic() % _COALESCE_S)
        request.cluster.allow(REQUEST_S)  # the wait has used up the deadline
    result = expect((await request.cluster.find(ListServices(troubles=True), ServiceNames)).troubles, Troubles)
    services = {service.name: service for service in result.services}
    if servers := await entries_if_unhealthy(request):
        services.setdefault(SERVERS, trouble_of(SERVERS, [entry.status for entry in servers], ""))
    # An instance on a hidden node may be failing, so a service that is not listed need not be healthy.
    hides_nodes = (
        request.cluster.has_filtered_read and (await request.cluster.read(ListNodes(only_index=True))).filtered
    )
    shown: Json = {
        "SeesAllNodes": not hides_nodes,
        "Nodes": [
            {"Name": node.name, "Status": node.status, "Reason": node.reason, "Since": moment(node.since)}
            for node in result.nodes
        ],
        "Services": [
            {
                "Name": service.name,
                "Status": service.status,
                "Reason": service.reason,
                "Serving": service.serving,
                "Instances": service.instances,
                "Since": moment(service.since),
            }
            for _, service in sorted(services.items())
        ],
    }
    headers = query_meta_headers(changed, read_options(request.parameters).consistency, request.token)
    return Answer(shown, headers=headers | acl_filter_headers(request.cluster.has_filtered_read, request.token))


async def _next_change(request: Request) -> ReadResult:
    """Return the newest of the reads of checks, services and servers. With an `index`, wait for any."""
    queries: tuple[Query, ...] = ListChecks(only_index=True), ListServices(), *status_queries(request)
    if request.cluster.options.index:
        return await request.cluster.first_change(queries)
    return max(await asyncio.gather(*map(request.cluster.read, queries)), key=lambda result: result.index)


ENDPOINTS = (
    Endpoint(
        "GET", "/v1/coordd/troubles", _troubles, "Unhealthy nodes and services, with instance counts", cache="none"
    ),
)
