"""/v1/coordd/troubles: unhealthy nodes and services, for the web UI.

Concurrent requests share one response. A blocking query waits for a change to any check or to the
list of service instances, because some instances have no checks.
"""

import asyncio
import time
from collections.abc import Iterable, Sequence

from coordd.messages.client import ReadResult
from coordd.messages.definition import in_maintenance
from coordd.messages.durations import moment
from coordd.messages.query import (
    Catalog,
    CheckInfo,
    Checks,
    HealthEntry,
    ListChecks,
    ListServices,
    NodeCatalog,
    Query,
    ServiceNames,
)
from coordd.messages.results import Trouble, Troubles, status_of, trouble_of
from coordd.services.server_instances import SERVERS
from coordd_agent.consul.caller import REQUEST_S
from coordd_agent.consul.endpoint import Answer, Endpoint, Json, Request
from coordd_agent.consul.parameters import read_options
from coordd_agent.consul.replies import acl_filter_headers, query_meta_headers
from coordd_agent.consul.services.selection import instances_of
from coordd_agent.consul.services.server_service import entries_if_unhealthy, status_queries

_COALESCE_S = 0.5
"""Requests woken by a change wait for the next multiple of this interval and share one read. So an
agent queries at most twice a second per token."""
_MAX_LEGACY_READS = 200
"""How many nodes, and how many services, are read one by one from servers of an earlier version.
The status of further services comes from their checks alone."""


async def _troubles(request: Request) -> Answer:
    changed = await _next_change(request)
    if read_options(request.parameters).index:
        await asyncio.sleep(-time.monotonic() % _COALESCE_S)
        request.cluster.allow(REQUEST_S)  # the wait has used up the deadline
    result = (await request.cluster.find(ListServices(troubles=True), ServiceNames)).troubles
    if result is None:
        result = await _troubles_from_legacy_server(request)
    services = {service.name: service for service in result.services}
    if servers := await entries_if_unhealthy(request):
        services.setdefault(SERVERS, trouble_of(SERVERS, [entry.status for entry in servers], ""))
    shown: Json = {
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


async def _troubles_from_legacy_server(request: Request) -> Troubles:
    """Assemble the response from individual reads, for a server that ignores `ListServices.troubles`."""
    nodes: dict[str, list[CheckInfo]] = {}
    services: dict[str, list[CheckInfo]] = {}
    for status in ("critical", "warning"):
        for check in (await request.cluster.find(ListChecks(status=status), Checks)).checks:
            named, name = (services, check.service_name) if check.check.service_id else (nodes, check.node)
            named.setdefault(name, []).append(check)
    out = [name for name, of in nodes.items() if any(map(_counts, of))]
    for name in await _services_on(request, out[:_MAX_LEGACY_READS]):
        services.setdefault(name, [])
    instances = await instances_of(request.cluster, list(services)[:_MAX_LEGACY_READS])
    return Troubles(
        tuple(Trouble(name, status_of(of), _reason(of)) for name, of in sorted(nodes.items())),
        tuple(_service(name, of, instances.get(name, ())) for name, of in sorted(services.items())),
    )


async def _next_change(request: Request) -> ReadResult:
    """Return the newest of the reads of checks, services and servers. With an `index`, wait for any."""
    queries: tuple[Query, ...] = ListChecks(only_index=True), ListServices(), *status_queries(request)
    if request.cluster.options.index:
        return await request.cluster.first_change(queries)
    return max(await asyncio.gather(*map(request.cluster.read, queries)), key=lambda result: result.index)


async def _services_on(request: Request, nodes: Iterable[str]) -> set[str]:
    catalogs = await asyncio.gather(*(request.cluster.find(NodeCatalog(node), Catalog) for node in nodes))
    return {of.service.name for catalog in catalogs for entry in catalog.entries for of in entry.services}


def _counts(info: CheckInfo) -> bool:
    """Return whether the check affects an instance's health. A node check does so only while it is
    critical."""
    return bool(info.check.service_id) or info.check.status == "critical"


def _service(name: str, checks: Sequence[CheckInfo], instances: Sequence[HealthEntry]) -> Trouble:
    if not instances:
        return Trouble(name, status_of(checks))
    statuses = [status_of(filter(_counts, instance.checks)) for instance in instances]
    return trouble_of(name, statuses, _reason(check for instance in instances for check in instance.checks))


def _reason(checks: Iterable[CheckInfo]) -> str:
    """Return the maintenance reason, or ""."""
    return next((check.check.notes for check in checks if in_maintenance(check.check.id) is not None), "")


ENDPOINTS = (
    Endpoint(
        "GET", "/v1/coordd/troubles", _troubles, "Unhealthy nodes and services, with instance counts", cache="none"
    ),
)
