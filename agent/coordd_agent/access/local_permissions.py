"""Authorizes access to this host's services and checks over the local socket, HTTP and DNS.
Anything that belongs to a service requires permission for that service; everything else requires
permission for the node."""

from collections.abc import Callable, Collection, Iterable
from typing import TypeAlias

from coordd.access.authorizer import Authorizer
from coordd.errors import BusyError, NotFoundError
from coordd.messages.client import ReadResult, ReplyBody
from coordd.messages.command import ServiceDefinition
from coordd.messages.local import (
    ChangeRestart,
    DeregisterService,
    Leave,
    LocalBody,
    PollChecks,
    PollRestart,
    ReadLog,
    RegisterService,
    Reload,
    SetMaintenance,
    UpdateTtlCheck,
)
from coordd.messages.query import Catalog, CatalogEntry, CheckInfo, Checks, Registered
from coordd.quotas import OF_TOKEN, RESERVED, OverShareError
from coordd.services.server_instances import SERVERS
from coordd_agent.services.holders import MAX_HOLDERS
from coordd_agent.services.registrar import Change
from coordd_agent.services.registrations import MAX_CHECKS, MAX_SERVICES, Registrations, unknown_check, unknown_service
from coordd_agent.services.restarts import MAX_RESTARTS, service_name_of

PermissionCheck: TypeAlias = Callable[[Registrations], None]
"""Raises an error if the caller may not change these registrations."""


# --- changes ----------------------------------------------------------------------------------------------------------


def authorized(authorize: PermissionCheck, change: Change) -> Change:
    """Wrap a change in a permission check. The check runs when the change is applied, because other
    changes may come first."""

    def apply(known: Registrations) -> Registrations:
        authorize(known)
        return change(known)

    return apply


def require(authorizer: Authorizer, known: Registrations, node: str, body: LocalBody) -> None:
    """Raises: DeniedError if the caller may not send this request; NotFoundError."""
    match body:
        case RegisterService(service=service, checks=checks, holder=holder):
            require_registration(authorizer, known, node, service, {check.id for check in checks})
            if holder:
                owners = [key for key, row in known.services.items() for other in row.holders if other != holder]
                _require_quota(authorizer, known, node, owners, MAX_HOLDERS, "holders")
        case SetMaintenance(service_id="") | PollChecks(service_id=""):
            require_change(authorizer, known, node)
        case DeregisterService(service_id=service_id) | SetMaintenance(service_id=service_id):
            require_change(authorizer, known, node, service_id, unknown_service(service_id))
        case PollChecks(service_id=service_id):
            require_change(authorizer, known, node, service_id, unknown_service(service_id))
        case ChangeRestart(service_id=service_id) | PollRestart(service_id=service_id):
            name = service_name_of(known, service_id)
            if not authorizer.allows("service", name, "read"):
                raise unknown_service(service_id)
            authorizer.require("service", name, "write")
            if isinstance(body, ChangeRestart) and body.action == "begin" and name.lower() not in known.restarts:
                _require_restart_quota(authorizer, known)
        case UpdateTtlCheck(check_id=check_id):
            require_check(authorizer, known, node, check_id, unknown_check(check_id))
        case Reload() | Leave():
            authorizer.require("agent", node, "write")
        case ReadLog():
            authorizer.require("agent", node, "read")


def owner_of(service_id: str, known: Registrations, node: str) -> tuple[str, str]:
    """Return the resource that a service and its checks belong to: for the id "" the node."""
    if (service := known.services.get(service_id)) is not None:
        return "service", service.definition.name
    kept = known.kept_maintenance.get(service_id)
    return ("service", kept.service_name) if kept is not None else ("node", node)


def require_change(
    authorizer: Authorizer, known: Registrations, node: str, service_id: str = "", absent: NotFoundError | None = None
) -> None:
    """Require write permission for this service, or for the node. Raises: DeniedError; `absent` if
    the service does not exist or the caller may not see it."""
    owner = owner_of(service_id, known, node)
    if absent is not None and ((service_id and owner[0] == "node") or not authorizer.allows(*owner, "read")):
        raise absent
    authorizer.require(*owner, "write")


def require_check(
    authorizer: Authorizer, known: Registrations, node: str, check_id: str, absent: NotFoundError
) -> None:
    """Like `require_change`, for the owner of a check."""
    if (check := known.checks.get(check_id)) is None:
        raise absent
    require_change(authorizer, known, node, check.service_id, absent)


def require_registration(
    authorizer: Authorizer, known: Registrations, node: str, service: ServiceDefinition, check_ids: Iterable[str]
) -> None:
    """Raises: DeniedError, BusyError."""
    authorizer.require("service", service.name, "write")
    service_id = service.id or service.name
    if (kept := known.kept_maintenance.get(service_id)) is not None:  # the registration takes it over
        authorizer.require("service", kept.service_name, "write", reported_as=("service", service_id))
    if (before := known.services.get(service_id)) is not None:
        authorizer.require("service", before.definition.name, "write", reported_as=("service", service_id))
    else:
        _require_quota(authorizer, known, node, known.services, MAX_SERVICES, "services")
    require_check_ids(authorizer, known, node, check_ids)


def require_check_ids(authorizer: Authorizer, known: Registrations, node: str, check_ids: Iterable[str]) -> None:
    """Raises: DeniedError or BusyError. A new check replaces the one that has its id."""
    is_new = False
    for check_id in check_ids:
        if (check := known.checks.get(check_id)) is not None:
            authorizer.require(*owner_of(check.service_id, known, node), "write", reported_as=("service", check_id))
        else:
            is_new = True
    if is_new:
        _require_quota(
            authorizer,
            known,
            node,
            [registered.service_id for registered in known.checks.values()],
            MAX_CHECKS,
            "checks",
        )


def _require_quota(
    authorizer: Authorizer, known: Registrations, node: str, owners: Collection[str], maximum: int, what: str
) -> None:
    """Raise BusyError if the remaining quota on this host is reserved for others. Everything that a
    token may change counts against its share. `owners` has the service id of each registration."""
    if len(owners) < OF_TOKEN.part * maximum or authorizer.unrestricted:
        return
    if len(owners) >= maximum - maximum // RESERVED:
        raise BusyError(f"too many {what} at this agent: the remaining quota is reserved for management tokens")
    if sum(authorizer.allows(*owner_of(owner, known, node), "write") for owner in owners) >= OF_TOKEN.part * maximum:
        raise OverShareError(f"too many {what} {OF_TOKEN.whose} at this agent; deregister some")


def _require_restart_quota(authorizer: Authorizer, known: Registrations) -> None:
    """Like `_require_quota`, but by service name, because a restart outlives its instance."""
    if authorizer.unrestricted:
        return
    if len(known.restarts) >= MAX_RESTARTS - MAX_RESTARTS // RESERVED:
        raise BusyError("too many restarts at this agent: the remaining quota is reserved for management tokens")
    own = sum(authorizer.allows("service", row.service_name, "write") for row in known.restarts.values())
    if own >= OF_TOKEN.part * MAX_RESTARTS:
        raise OverShareError(f"too many restarts {OF_TOKEN.whose} at this agent; abandon the failed ones")


# --- lists ------------------------------------------------------------------------------------------------------------


def visible(authorizer: Authorizer, reply: ReplyBody) -> ReplyBody:
    """Filter the reply by the caller's read permissions."""
    if authorizer.unrestricted or not isinstance(reply, ReadResult):
        return reply
    match reply.value:
        case Catalog(entries=entries):
            value: Catalog | Checks | Registered = Catalog(tuple(_of_entry(authorizer, row) for row in entries))
        case Checks(checks=checks):
            value = Checks(_of_checks(authorizer, checks))
        case Registered(services=services, features=features):
            readable = tuple(row for row in services if may_see_service(authorizer, row.service.name))
            value = Registered(readable, features)
        case _:
            return reply
    return ReadResult(reply.index, value, filtered=value != reply.value)


def may_see_node(authorizer: Authorizer, name: str) -> bool:
    return authorizer.allows("node", name, "read")


def may_see_service(authorizer: Authorizer, name: str) -> bool:
    return authorizer.allows("service", name, "read")


def may_see_check(authorizer: Authorizer, check: CheckInfo) -> bool:
    return authorizer.allows(*(("service", check.service_name) if check.service_name else ("node", check.node)), "read")


def may_see_server(authorizer: Authorizer, name: str) -> bool:
    """Return whether the caller may see a server as an instance of the service `consul`."""
    return may_see_service(authorizer, SERVERS) and may_see_node(authorizer, name)


def _of_entry(authorizer: Authorizer, entry: CatalogEntry) -> CatalogEntry:
    services = tuple(row for row in entry.services if may_see_service(authorizer, row.service.name))
    return CatalogEntry(entry.node, services, _of_checks(authorizer, entry.checks))


def _of_checks(authorizer: Authorizer, checks: tuple[CheckInfo, ...]) -> tuple[CheckInfo, ...]:
    return tuple(check for check in checks if may_see_check(authorizer, check))
