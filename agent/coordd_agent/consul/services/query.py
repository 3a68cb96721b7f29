"""/v1/query: stores prepared queries and executes them."""

import random
import uuid
from collections.abc import Mapping
from functools import partial
from typing import Any

import msgspec

from coordd.access.sealing import hash_of
from coordd.errors import InvalidError, RequestError
from coordd.expressions.pattern_syntax import PatternError
from coordd.messages.prepared_query import (
    DeletePreparedQuery,
    FindPreparedQuery,
    ListPreparedQueries,
    PreparedQueries,
    PreparedQuery,
    PreparedQueryInfo,
    PutPreparedQuery,
)
from coordd.messages.query import Health, HealthEntry
from coordd.messages.refusals import Conflict
from coordd.services.query_selection import has_other_filters, lacks_filters, select_instances
from coordd.services.query_sizes import size_refusal
from coordd.services.query_templates import render
from coordd_agent.catalog.node_ids import is_id
from coordd_agent.consul import schemas
from coordd_agent.consul.access.secrets import HIDDEN, visible_secrets
from coordd_agent.consul.endpoint import Answer, Endpoint, Parameter, Read, Request
from coordd_agent.consul.errors import from_request_error
from coordd_agent.consul.parameters import read_options
from coordd_agent.consul.replies import LEVELS
from coordd_agent.consul.services.documents import health_entry
from coordd_agent.consul.services.failover import Failover, fail_over
from coordd_agent.consul.services.selection import NEAR, by_distance
from coordd_agent.consul.services.server_service import entries
from coordd_agent.httpserver.errors import HttpError
from coordd_agent.httpserver.reply import TEXT
from coordd_agent.services.consul_definitions import meta_error
from coordd_agent.services.consul_json import JsonError, parse_bool, parse_duration, parse_int
from coordd_agent.views.prepared_queries import instances_query

_NO_UUID = "failed prepared query lookup: index error: UUID must be 36 characters"
_NOT_FOUND = "Query not found"
_DELETED = Answer(_NOT_FOUND.encode(), 404, TEXT, has_query_meta=False)
"""The reply if the query was deleted while the client waited for a change."""
_TEMPLATE_TYPE = "name_prefix_match"
_NO_BODY = Answer(content_type="")


# --- definitions --------------------------------------------------------------------------------------------------------


async def _query(request: Request, given: schemas.PreparedQuery) -> PreparedQuery:
    """Raises: HttpError for the first error, in the order in which Consul checks them."""
    if problem := _fault(given):
        raise HttpError(500, f"Invalid prepared query: {problem}")
    service, template = given.service, given.template
    query = PreparedQuery(
        service=service.service,
        name=given.name,
        session=given.session,
        tags=service.tags or (),
        only_passing=service.only_passing,
        near=service.near,
        ignore_checks=service.ignore_check_ids or (),
        node_meta=service.node_meta or {},
        service_meta=service.service_meta or {},
        mesh=service.connect,
        nearest_datacenters=service.failover.nearest_n,
        datacenters=service.failover.datacenters or tuple(target.datacenter for target in service.failover.targets),
        ttl=given.dns.ttl,
        template=bool(template.type),
        regexp=template.regexp,
        remove_empty_tags=template.remove_empty_tags,
    )
    if template.type not in ("", _TEMPLATE_TYPE):
        raise _not_applied(f"failed compiling template: Bad Template.Type '{template.type}'")
    # The servers deny any other caller before they render anything. Their permissions are the newest.
    if query.template and (await request.cluster.authorizer()).allows("query", query.name, "write"):
        await _check_template(request, query)
    return query


async def _check_template(request: Request, query: PreparedQuery) -> None:
    """Raises: HttpError, BusyError."""
    if refusal := size_refusal(query):
        raise _not_applied(str(refusal))
    try:
        await request.cluster.budget.in_thread(partial(render, query, query.name), request.token)
    except InvalidError as error:
        kind = "Bad Regexp: " if isinstance(error, PatternError) else ""
        raise _not_applied(f"failed compiling template: {kind}{error.text}") from error


def _fault(given: schemas.PreparedQuery) -> str:
    if not given.name and not given.session and not given.template.type:
        return "Must be bound to a session"
    if given.token == HIDDEN:  # a client that can't see the token must not use it for another service
        return f"Bad Token '{HIDDEN}', it looks like a query definition with a redacted token was submitted"
    if not given.service.service:
        return "Must provide a Service name to query"
    failover = given.service.failover
    names_peers = any(target.peer or not target.datacenter for target in failover.targets)
    if given.service.peer or given.service.sameness_group or names_peers:
        return "there are no peers: leave out Peer and SamenessGroup, and name a Datacenter in each of Failover.Targets"
    if failover.nearest_n < 0:
        return f"Bad NearestN '{failover.nearest_n}', must be >= 0"
    if failover.targets and (failover.nearest_n or failover.datacenters):
        return "Targets cannot be populated with NearestN or Datacenters"
    if problem := meta_error(given.service.node_meta or {}, reserved=True):
        return problem
    try:
        ttl = parse_duration(given.dns.ttl) if given.dns.ttl else 0
    except JsonError as error:
        return f"Bad DNS TTL '{given.dns.ttl}': {error}"
    return f"DNS TTL '{ttl}', must be >=0" if ttl < 0 else ""


def _document(prepared: PreparedQueryInfo, secrets: Mapping[str, str] = {}) -> schemas.PreparedQuery:
    """`secrets` has the secrets of those tokens that the caller may see."""
    query = prepared.query
    targets = tuple(map(schemas.QueryTarget, query.datacenters)) if prepared.as_targets else ()
    service = schemas.QueryService(
        query.service,
        schemas.QueryFailover(query.nearest_datacenters, None if targets else query.datacenters or None, targets),
        query.only_passing,
        query.ignore_checks or None,
        query.near,
        query.tags or None,
        query.node_meta or None,
        query.service_meta or None,
        query.mesh,
    )
    return schemas.PreparedQuery(
        prepared.id,
        query.name,
        query.session,
        secrets.get(query.token, HIDDEN) if query.token else "",
        schemas.QueryTemplate(_TEMPLATE_TYPE if query.template else "", query.regexp, query.remove_empty_tags),
        service,
        schemas.QueryDns(query.ttl),
        prepared.create_index,
        prepared.modify_index,
    )


# --- storing ------------------------------------------------------------------------------------------------------------


async def _create(request: Request) -> Answer[schemas.Identity]:
    payload = request.decoded(schemas.PreparedQuery)
    if payload.id:
        raise HttpError(500, "ID must be empty when creating a new prepared query")
    query_id = str(uuid.uuid4())
    await _write(request, query_id, payload, create=True)
    return Answer({"ID": query_id})


async def _replace(request: Request) -> Answer[bytes]:
    payload = request.decoded(schemas.PreparedQuery) if request.body else schemas.PreparedQuery()
    query_id = _id_to_change(request)
    if not await _stored(request, query_id):
        raise _not_there(query_id)
    await _write(request, query_id, payload, create=False)
    return _NO_BODY


async def _delete(request: Request) -> Answer[bytes]:
    query_id = _id_to_change(request)
    if not await _stored(request, query_id):
        raise _not_there(query_id)
    await request.cluster.write(DeletePreparedQuery(query_id))
    return _NO_BODY


def _id_to_change(request: Request) -> str:
    query_id = request.arguments["id"].lower()
    if not is_id(query_id):
        raise HttpError(500, f"Prepared Query lookup failed: {_NO_UUID}")
    return query_id


def _not_there(query_id: str) -> HttpError:
    return HttpError(500, f"Cannot modify non-existent prepared query: '{query_id}'")


async def _stored(request: Request, query_id: str) -> bool:
    """Return whether the query exists, even if the caller may not see it."""
    try:
        result = await request.cluster.find(FindPreparedQuery(query_id), PreparedQueries)
    except InvalidError:  # a template, which has no instances by its id
        return True
    return any(query.id == query_id and not query.query.template for query in result.queries)


def _hash(request: Request, token: str) -> bytes:
    """Return the hash of the query's token. With ACLs disabled there is no hash, and the token need
    not exist."""
    return hash_of(token) if request.agent.acl_enabled and token else b""


async def _write(request: Request, query_id: str, given: schemas.PreparedQuery, *, create: bool) -> None:
    """Store a query. A rejection by the cluster becomes a 500, as in Consul."""
    query, as_targets = await _query(request, given), bool(given.service.failover.targets)
    command = PutPreparedQuery(query_id, query, create, _hash(request, given.token), as_targets=as_targets)
    try:
        await request.cluster.write(command)
    except RequestError as error:
        if error.code in ("invalid", "conflict", "not-found"):
            is_taken = error.reason == Conflict.TEMPLATE_EXISTS.name
            raise _not_applied(
                from_request_error(error, command.query.name).text if is_taken else error.text
            ) from error
        raise


def _not_applied(fault: str) -> HttpError:
    """Return an error that Consul finds only when it applies the change."""
    return HttpError(500, f"raft apply failed: {fault}")


# --- reading ------------------------------------------------------------------------------------------------------------


async def _list(request: Request) -> Read[list[schemas.PreparedQuery]]:
    secrets = await visible_secrets(request)
    return Read(ListPreparedQueries(), lambda result: [_document(query, secrets) for query in result.queries])


async def _get(request: Request) -> Read[list[schemas.PreparedQuery]]:
    query_id = request.arguments["id"].lower()
    if not is_id(query_id):
        raise HttpError(500, _NO_UUID, read=True)
    await _require_shown(request, query_id, query_id)
    secrets = await visible_secrets(request)

    def show(result: PreparedQueries) -> list[schemas.PreparedQuery] | Answer:
        return [_document(query, secrets) for query in result.queries] or _DELETED

    return Read(ListPreparedQueries(query_id), show)


async def _require_shown(request: Request, query_id: str, name: str) -> None:
    """Raises: HttpError if the caller may not see the query. `asked` is the name or id in the
    request."""
    result = await request.cluster.read(ListPreparedQueries(query_id))
    if isinstance(result.value, PreparedQueries) and result.value.queries:
        return
    if not result.filtered:
        raise HttpError(404, _NOT_FOUND)
    # The servers have left the query out, because the caller may not see it.
    accessor = (await request.cluster.authorizer()).accessor
    lacks = f"token with AccessorID '{accessor}' lacks permission 'query:read' on \"{name}\""
    raise HttpError(403, f"Permission denied: {lacks}", read=True)


async def _find(request: Request) -> PreparedQueryInfo:
    try:
        result = await request.cluster.find(FindPreparedQuery(request.arguments["id"]), PreparedQueries)
    except InvalidError as error:
        raise HttpError(500, error.text, read=True) from error
    if not result.queries:
        raise HttpError(404, _NOT_FOUND)
    return result.queries[0]


async def _execute(request: Request) -> Read[schemas.QueryResult]:
    limit, mesh = _limit(request), _mesh(request)
    result = await _find(request)
    query = result.query
    if mesh:
        result = msgspec.structs.replace(result, query=msgspec.structs.replace(query, mesh=True))
    nearest = await by_distance(request, result)
    servers = await entries(request, query.service) if not result.query.mesh else ()
    remote = await _failover(request, result, servers) if query.datacenters or query.nearest_datacenters else None

    def show(health: Health) -> schemas.QueryResult:
        known, datacenter = select_instances(query, Health(health.entries or servers)), request.agent.datacenter
        if not known and remote is not None:
            known, datacenter = remote.instances, remote.datacenter or datacenter
        shown = list(known)
        random.shuffle(shown)
        ordered = nearest(shown, lambda entry: entry.node.node)
        nodes: Any = (health_entry(entry, datacenter) for entry in (ordered[:limit] if limit > 0 else ordered))
        return {
            "Service": query.service,
            "Nodes": nodes,
            "DNS": schemas.QueryDns(query.ttl),
            "Datacenter": datacenter,
            "Failovers": remote.attempts if remote is not None else 0,
            **_about(request),
        }

    def is_inconsistent(health: Health) -> bool:
        return lacks_filters(result, health) or has_other_filters(result, health)

    return Read(instances_query(result), show, waits=False, is_inconsistent=is_inconsistent)


async def _failover(request: Request, prepared: PreparedQueryInfo, servers: tuple[HealthEntry, ...]) -> Failover | None:
    """Fail over to the datacenters that the query names, if it has no local results. `servers` are
    the local instances of the service `consul`, if the query is for that service."""
    health = await request.cluster.find(instances_query(prepared), Health)
    if select_instances(prepared.query, Health(health.entries or servers)):
        return None
    return await fail_over(request, prepared)


def _limit(request: Request) -> int:
    """Return the maximum number of instances, or 0 for unlimited. Raises: HttpError."""
    try:
        return parse_int(request.first("limit") or "0")
    except JsonError as error:
        raise HttpError(500, f"Bad limit: {error}") from error


def _mesh(request: Request) -> bool:
    """Return whether instances in the service mesh are wanted. Raises: HttpError."""
    try:
        return parse_bool(request.first("connect") or "false")
    except JsonError as error:
        raise HttpError(500, f"Error parsing 'connect' value: {error}") from error


async def _explain(request: Request) -> Read[schemas.QueryExplanation]:
    """Return the query with its template filled in, if the caller may read the definition."""
    _limit(request)
    result = await _find(request)
    await _require_shown(request, result.id, request.arguments["id"])

    def show(again: PreparedQueries) -> schemas.QueryExplanation:
        return {"Query": _document(again.queries[0] if again.queries else result), **_about(request)}

    return Read(FindPreparedQuery(request.arguments["id"]), show, waits=False)


def _about(request: Request) -> schemas.AboutRead:
    """Return the query metadata that Consul includes in the body as well as in the headers."""
    return {
        "Index": 0,
        "LastContact": 0,
        "KnownLeader": True,
        "ConsistencyLevel": LEVELS[read_options(request.parameters).consistency],
        "NotModified": False,
        "Backend": 0,
    }


ENDPOINTS = (
    Endpoint("GET", "/v1/query", _list, "All prepared queries"),
    Endpoint("POST", "/v1/query", _create, "Store a prepared query", takes=schemas.PreparedQuery),
    Endpoint("GET", "/v1/query/{id*}", _get, "One prepared query, by its id", options=Answer({})),
    Endpoint("PUT", "/v1/query/{id*}", _replace, "Replace a prepared query", takes=schemas.PreparedQuery),
    Endpoint("DELETE", "/v1/query/{id*}", _delete, "Delete a prepared query"),
    Endpoint(
        "GET",
        "/v1/query/{id}/execute",
        _execute,
        "Execute a prepared query, by ID or name",
        options=Answer({}),
        parameters=(
            NEAR,
            Parameter("limit", "Maximum number of results", "integer"),
            Parameter("connect", "Instances that take part in the service mesh", "boolean"),
        ),
    ),
    Endpoint(
        "GET", "/v1/query/{id}/explain", _explain, "A prepared query with its template filled in", options=Answer({})
    ),
)
