"""/v1/agent/check…: the checks of this host and of its services."""

from functools import partial

import msgspec

from coordd.access.authorizer import Authorizer
from coordd.errors import InvalidError, NotFoundError
from coordd.messages.command import CheckStatus
from coordd.messages.definition import in_maintenance
from coordd_agent.access.local_permissions import (
    authorized,
    may_see_check,
    owner_of,
    require_change,
    require_check,
    require_check_ids,
)
from coordd_agent.consul.endpoint import Answer, Endpoint, Parameter, Request
from coordd_agent.consul.host.access import (
    BY_SERVICE,
    FILTERED,
    change_if_allowed,
    definition,
    require_takes,
)
from coordd_agent.consul.replies import acl_filter_headers
from coordd_agent.consul.schemas import Check
from coordd_agent.consul.services import documents
from coordd_agent.httpserver.errors import HttpError
from coordd_agent.services.alias_check import with_token
from coordd_agent.services.consul_checks import STATUSES, ConsulCheck, to_check
from coordd_agent.services.registrations import (
    LocalCheck,
    Registrations,
    add_check,
    checks_with,
    remove_check,
    set_maintenance,
    with_unique_ids,
)
from coordd_agent.views.result_size import ROW_BYTES


class _Update(msgspec.Struct, frozen=True, rename="pascal"):
    status: str = ""
    output: str = ""


async def _list(request: Request) -> Answer[dict[str, Check]]:
    authorizer = await request.cluster.authorizer()
    size = ROW_BYTES * len(request.agent.local.registered.checks)
    await request.cluster.budget.acquire(size, request.token)
    checks = request.agent.local.checks()
    visible = {check.check.id: documents.check(check) for check in checks if may_see_check(authorizer, check)}
    return Answer(
        visible, filter="check", headers=acl_filter_headers(len(visible) < len(checks), request.token), size=size
    )


async def _register(request: Request) -> Answer[bytes]:
    given = definition(request, ConsulCheck)
    try:
        spec = to_check(given)
    except InvalidError as error:
        raise HttpError(400, error.text) from error
    request.cluster.audit(spec)
    local, node, service_id = request.agent.local, request.agent.node, given.service_id
    authorizer = await request.cluster.authorizer()
    absent = NotFoundError(f'ServiceID "{service_id}" does not exist') if service_id else None

    def authorize(known: Registrations) -> None:
        require_change(authorizer, known, node, service_id, absent)
        require_check_ids(authorizer, known, node, (spec.id,))

    authorize(local.registered)
    require_takes(request, (spec,))

    def change(known: Registrations) -> Registrations:
        """Add a check, replacing any with the same id. If that check belongs to another instance of
        the same service, both are kept."""
        before = known.checks.get(spec.id)
        from_another = before and owner_of(before.service_id, known, node) != owner_of(service_id, known, node)
        (own,) = [spec] if from_another else with_unique_ids(known, service_id, [spec])
        return add_check(known, local.with_existing_status(with_token(own, authorizer, request.token)), service_id)

    await local.change(authorized(authorize, change))
    return Answer()


async def _deregister(request: Request) -> Answer[bytes]:
    """Remove a check. Maintenance is shown as a check too, and ends when that is removed."""
    service_id = in_maintenance(request.arguments["id"])
    if service_id is not None and service_id in request.agent.local.registered.maintenance:
        require = partial(require_change, service_id=service_id, absent=_unknown(request))
        await change_if_allowed(request, require, partial(set_maintenance, service_id=service_id, reason=None))
        return Answer()
    check_id = next(iter(_meant(request, await request.cluster.authorizer())))
    require = partial(require_check, check_id=check_id, absent=_unknown(request))
    await change_if_allowed(request, require, partial(remove_check, check_id=check_id))
    return Answer()


def _meant(request: Request, authorizer: Authorizer) -> dict[str, LocalCheck]:
    """Return the checks that the path names, keyed by their stored ids.

    If several services register the same check id, only one keeps it (`with_unique_ids`), and
    clients can't know which. So the id matches all such checks that the caller may change, or all
    of them if it may change none. Raises: NotFoundError.
    """
    known, node = request.agent.local.registered, request.agent.node
    if not (matching := checks_with(known, request.arguments["id"])):
        raise _unknown(request)
    theirs = {
        key: check
        for key, check in matching.items()
        if authorizer.allows(*owner_of(check.service_id, known, node), "write")
    }
    return theirs or matching


def _unknown(request: Request) -> NotFoundError:
    text = f'Unknown check ID "{request.arguments["id"]}". Ensure that the check ID is passed, not the check name.'
    return NotFoundError(text)


# --- results of TTL checks --------------------------------------------------------------------------------------------


async def _report(status: CheckStatus, request: Request) -> Answer[bytes]:
    return await _take(request, status, request.first("note"))


async def _update(request: Request) -> Answer[bytes]:
    payload = request.decoded(_Update)
    status = next((known for known in STATUSES if known == payload.status), None)
    if status is None:
        raise HttpError(400, f"Invalid check status: '{payload.status}'")
    return await _take(request, status, payload.output)


async def _take(request: Request, status: CheckStatus, output: str) -> Answer:
    """Set the result of all TTL checks that the path names."""
    local, authorizer = request.agent.local, await request.cluster.authorizer()
    meant = _meant(request, authorizer)
    waits = []
    for key in [key for key, check in meant.items() if check.spec.ttl_ms] or meant:
        require_check(authorizer, local.registered, request.agent.node, key, _unknown(request))
        if not meant[key].spec.ttl_ms:
            raise HttpError(500, f'CheckID "{request.arguments["id"]}" does not have associated TTL')
        waits.append(local.report(key, status, output))
    await local.await_report(max(waits))
    return Answer()


NOTE = (Parameter("note", "The check's human-readable output"),)

ENDPOINTS = (
    Endpoint("GET", "/v1/agent/checks", _list, "Checks of this host and its services", FILTERED),
    Endpoint(
        "PUT",
        "/v1/agent/check/register",
        _register,
        "Add a check to this host or to a service",
        BY_SERVICE,
        takes=ConsulCheck,
    ),
    Endpoint("PUT", "/v1/agent/check/deregister/{id*}", _deregister, "Remove a check", BY_SERVICE),
    Endpoint("PUT", "/v1/agent/check/pass/{id*}", partial(_report, "passing"), "A TTL check passes", BY_SERVICE, NOTE),
    Endpoint("PUT", "/v1/agent/check/warn/{id*}", partial(_report, "warning"), "A TTL check warns", BY_SERVICE, NOTE),
    Endpoint("PUT", "/v1/agent/check/fail/{id*}", partial(_report, "critical"), "A TTL check fails", BY_SERVICE, NOTE),
    Endpoint(
        "PUT",
        "/v1/agent/check/update/{id*}",
        _update,
        "Report status and output of a TTL check",
        BY_SERVICE,
        takes=_Update,
    ),
)
