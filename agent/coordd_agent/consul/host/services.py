"""/v1/agent/service… and /v1/agent/health…: the services of this host."""

import asyncio
import contextlib
import hashlib
from collections.abc import Callable
from functools import partial

import msgspec

from coordd.errors import InvalidError, NotFoundError
from coordd.messages.command import ServiceDefinition
from coordd.messages.definition import worst_of
from coordd.messages.results import status_of
from coordd_agent.access.local_permissions import authorized, may_see_service, require_change, require_registration
from coordd_agent.catalog.drains import with_effects
from coordd_agent.consul.endpoint import Access, Answer, Endpoint, Json, Parameter, Request
from coordd_agent.consul.host.access import BY_SERVICE, FILTERED, change_if_allowed, definition, require_takes
from coordd_agent.consul.host.schemas import AgentServiceHealth
from coordd_agent.consul.parameters import waiting
from coordd_agent.consul.replies import acl_filter_headers
from coordd_agent.consul.schemas import AgentService
from coordd_agent.consul.services import documents
from coordd_agent.httpserver.errors import HttpError
from coordd_agent.services.alias_check import with_token
from coordd_agent.services.consul_definitions import ConsulService, tagged_address_error, to_service
from coordd_agent.services.consul_fields import document
from coordd_agent.services.consul_json import JsonError, parse_bool
from coordd_agent.services.registrations import (
    LocalService,
    Registrations,
    register,
    remove_service,
    set_maintenance,
    with_unique_ids,
)
from coordd_agent.views.result_size import ROW_BYTES

SERVICE_REASON = "Maintenance mode is enabled for this service, but no reason was provided. This is a default message."
_HTTP_STATUS = {"passing": 200, "warning": 429, "critical": 503, "maintenance": 503}


def flag(request: Request, name: str) -> bool:
    """Return a parameter that must be given, and be true or false. Raises: HttpError."""
    if not request.has(name):
        raise HttpError(400, f"Missing value for {name}")
    text = request.first(name)
    try:
        return parse_bool(text)
    except JsonError as error:
        raise HttpError(400, f'Invalid value for {name}: "{text}"') from error


# --- registration -----------------------------------------------------------------------------------------------------


async def _register(request: Request) -> Answer[bytes]:
    given = definition(request, ConsulService)
    try:
        wanted = to_service(given)
    except InvalidError as error:
        raise HttpError(400, error.text) from error
    service = wanted.definition
    request.cluster.audit(service)
    authorizer, local = await request.cluster.authorizer(), request.agent.local
    chosen = {check.check_id for check in (given.check, *given.checks) if check is not None}

    def authorize(known: Registrations) -> None:
        require_registration(authorizer, known, request.agent.node, service, chosen)

    authorize(local.registered)
    if problem := tagged_address_error(service):
        raise HttpError(500, problem)
    require_takes(request, wanted.checks)
    replace = request.first("replace-existing-checks", "false") in ("", "true")
    token, _ = await local.token_to_save(request.token, service, chosen)
    checks = [with_token(spec, authorizer, request.token) for spec in wanted.checks]

    def change(known: Registrations) -> Registrations:
        specs = tuple(map(local.with_existing_status, with_unique_ids(known, service.id, checks)))
        return register(known, service, specs, keep_checks=not replace, as_consul=True, token=token, later=wanted.later)

    await local.change(authorized(authorize, change), service.id)
    return Answer()


async def _deregister(request: Request) -> Answer[bytes]:
    service_id = request.arguments["id"]
    text = f'Unknown service ID "{service_id}". Ensure that the service ID is passed, not the service name.'
    if not service_id:
        raise HttpError(404, text)
    require = partial(require_change, service_id=service_id, absent=NotFoundError(text))
    await change_if_allowed(request, require, partial(remove_service, service_id=service_id))
    return Answer()


async def _maintenance(request: Request) -> Answer[bytes]:
    service_id = request.arguments["id"]
    if not service_id:
        raise HttpError(400, "Missing service ID")
    reason = (request.first("reason") or SERVICE_REASON) if flag(request, "enable") else None
    absent = NotFoundError(f'No service registered with ID "{service_id}"')
    require = partial(require_change, service_id=service_id, absent=absent)
    await change_if_allowed(request, require, partial(set_maintenance, service_id=service_id, reason=reason))
    return Answer()


# --- lists ------------------------------------------------------------------------------------------------------------


def _shown(request: Request, service: LocalService) -> Json:
    return {**document(service.definition, "agent", service.later), "Datacenter": request.agent.datacenter}


async def _list(request: Request) -> Answer[dict[str, AgentService]]:
    authorizer = await request.cluster.authorizer()
    size = ROW_BYTES * len(request.agent.local.registered.services)
    await request.cluster.budget.acquire(size, request.token)
    services = request.agent.local.registered.services
    shown = {
        key: _shown(request, service)
        for key, service in services.items()
        if may_see_service(authorizer, service.definition.name)
    }
    return Answer(
        shown, filter="service", headers=acl_filter_headers(len(shown) < len(services), request.token), size=size
    )


async def _get_service(request: Request) -> Answer[AgentService]:
    """Return a service. If the request has its current `hash`, block until the service changes."""
    _, wait_s = waiting(request.parameters)
    result = await _with_hash(request)
    if result["ContentHash"] == request.first("hash"):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                while result["ContentHash"] == request.first("hash"):
                    await request.agent.local.registry.wait_for_change()
                    result = await _with_hash(request)
    return Answer(result, headers={"X-Consul-ContentHash": result["ContentHash"]})


async def _with_hash(request: Request) -> Json:
    """Return the service's document with a hash of it. Raises: HttpError, DeniedError."""
    # This `await` comes first. There must be none between reading the registry and waiting for its next change, which
    # could be missed otherwise.
    authorizer = await request.cluster.authorizer()
    service_id = request.arguments["id"]
    known = request.agent.local.registered.services.get(service_id)
    if known is None or not may_see_service(authorizer, known.definition.name):
        raise HttpError(404, f"unknown service ID: {service_id}")
    shown = _shown(request, known)
    digest = hashlib.blake2b(msgspec.json.encode(shown, order="deterministic"), digest_size=8).hexdigest()
    return {**shown, "ContentHash": digest}


# --- health -----------------------------------------------------------------------------------------------------------


async def _health_by_name(request: Request) -> Answer[list[AgentServiceHealth]]:
    name = request.arguments["name"]
    if not name:
        raise HttpError(400, "Bad request: Missing service Name")
    result = await _instances(request, lambda service: service.name == name)
    if not result:
        reason = f"ServiceName {name} Not Found"
        return _health(request, [], reason, 404)
    return _health(request, result, worst_of(instance["AggregatedStatus"] for instance in result))


async def _health_by_id(request: Request) -> Answer[AgentServiceHealth]:
    service_id = request.arguments["id"]
    if not service_id:
        raise HttpError(400, "Bad request: Missing serviceID")
    result = await _instances(request, lambda service: service.id == service_id)
    if not result:
        reason = f"ServiceId {service_id} not found"
        absent = {"AggregatedStatus": "critical", "Service": None, "Checks": None}
        # Consul writes this text as JSON.
        body: Json = reason if _wants_text(request) else absent
        return Answer(body, 404, headers={"X-Consul-Reason": reason})
    return _health(request, result[0], result[0]["AggregatedStatus"])


def _health(request: Request, body: Json, reason: str, status: int = 0) -> Answer:
    """Return the health as JSON, or only `reason` as text. By default the status is derived from
    `reason`."""
    status, headers = status or _HTTP_STATUS[reason], {"X-Consul-Reason": reason}
    if _wants_text(request):
        return Answer(reason.encode(), status, "text/plain", headers)
    return Answer(body, status, headers=headers)


def _wants_text(request: Request) -> bool:
    return request.headers.get("accept", "").startswith("text/plain") or request.first("format") == "text"


async def _instances(request: Request, wanted: Callable[[ServiceDefinition], bool]) -> list[AgentServiceHealth]:
    """Return the requested services that the caller may see, with their checks and the host's
    checks. A drain appears as maintenance, without its reason."""
    local, authorizer = request.agent.local, await request.cluster.authorizer()
    drains = dict.fromkeys(await local.drains.drained_ids() if local.drains else (), "")
    services = [
        service_info
        for service_info in local.registered.services.values()
        if wanted(service_info.definition) and may_see_service(authorizer, service_info.definition.name)
    ]
    all_checks = local.checks() if services else ()
    instances: list[AgentServiceHealth] = []
    for service in services:
        checks = [check for check in all_checks if check.check.service_id in ("", service.definition.id)]
        checks = with_effects(request.agent.node, checks, [service.definition], drains)
        status = status_of(checks)
        shown = list(map(documents.check_of_health, checks))
        instances.append({"AggregatedStatus": status, "Service": _shown(request, service), "Checks": shown})
    return instances


REASON = Parameter("reason", "Why, for people")
ENABLE = Parameter("enable", "Enable or disable maintenance", "boolean")
HASH = Parameter("hash", "Wait until the service differs from the one with this ContentHash")
TEXT = Parameter("format", "text: only the status")

ENDPOINTS = (
    Endpoint("GET", "/v1/agent/services", _list, "Services of this host", FILTERED),
    Endpoint("GET", "/v1/agent/service/{id*}", _get_service, "One service of this host", BY_SERVICE, (HASH,)),
    Endpoint(
        "PUT",
        "/v1/agent/service/register",
        _register,
        "Register a service on this host",
        BY_SERVICE,
        (Parameter("replace-existing-checks", "Remove checks that are not in this registration", "boolean"),),
        takes=ConsulService,
    ),
    Endpoint("PUT", "/v1/agent/service/deregister/{id*}", _deregister, "Remove a service of this host", BY_SERVICE),
    Endpoint(
        "PUT",
        "/v1/agent/service/maintenance/{id*}",
        _maintenance,
        "Enable or disable service maintenance",
        BY_SERVICE,
        (ENABLE, REASON),
    ),
    Endpoint(
        "GET",
        "/v1/agent/health/service/name/{name*}",
        _health_by_name,
        "Health of a service's instances on this host, also as HTTP status",
        Access("agent", "service", named="name"),  # whether there is such a service or not
        (TEXT,),
    ),
    Endpoint(
        "GET",
        "/v1/agent/health/service/id/{id*}",
        _health_by_id,
        "Health of one instance on this host, also as HTTP status",
        FILTERED,
        (TEXT,),
    ),
)
