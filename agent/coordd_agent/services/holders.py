"""Services that several processes hold at once, such as the workers of a web server.

Each `with Service(...)` block is a **holder** of its instance. The holders share the instance's one
TTL check, so the catalog does not change when a holder joins, renews or leaves.

- The check passes until the TTL of every holder has expired (`holder_leases.py`).
- The instance is removed when its last living holder leaves. Its maintenance is kept.
- The instance has the definition of its newest holder. If that one goes, the agent asks the newest
  remaining holder to register again, so only one definition is stored.
- Clients that name no holder count as one anonymous holder.

These functions are pure. `lapsed` names the holders whose TTL has expired.
"""

import hashlib
from collections.abc import Set

import msgspec
from msgspec.structs import astuple, replace

from coordd import limits
from coordd.errors import BusyError, InvalidError
from coordd.messages.check import CheckSpec
from coordd.messages.local import RegisterService
from coordd.messages.validation import name_fault
from coordd_agent.services.registrations import (
    Holder,
    LocalService,
    Registrations,
    holder_check,
    register,
    suspend_service,
)

MAX_HOLDERS = limits.AGENT_HOLDERS.size
_MAX_HOLDERS_PER_SERVICE = limits.SERVICE_HOLDERS.size
_ID_LENGTH = 64
_WITHDRAWN = "withdrawn"
"""The digest of an anonymous definition whose client has left. It matches no holder's."""


def join(
    known: Registrations, request: RegisterService, lapsed: Set[str], now_ms: int, token: str = ""
) -> Registrations:
    """Add a holder to a service, and register its definition unless a newer holder has one. The service
    keeps the last token of any holder, which may follow a deleted one. Raises: InvalidError, ConflictError, BusyError."""
    service_id = request.service.id
    if error := name_fault("its holder", request.holder, length=_ID_LENGTH):
        raise InvalidError(f"service {service_id:.2048} can't be registered: {error}")
    redefined = register(known, request.service, request.checks, later=request.later)
    if not is_holdable(redefined, service_id):
        raise InvalidError(f"service {service_id} has a holder, but no TTL check {holder_check(service_id)}")
    before = known.services[service_id] if is_holdable(known, service_id) else None
    others = _remaining(before, lapsed | {request.holder}) if before else {}
    if len(others) >= _MAX_HOLDERS_PER_SERVICE:
        raise BusyError(f"service {service_id} is held by {_MAX_HOLDERS_PER_SERVICE} processes, which is the limit")
    if len(others) + sum(len(row.holders) for key, row in known.services.items() if key != service_id) >= MAX_HOLDERS:
        raise BusyError(f"this agent's services are held by {MAX_HOLDERS} processes, which is its limit")
    ttl_ms = redefined.checks[holder_check(service_id)].spec.ttl_ms
    holder = Holder(min(request.since_ms, now_ms), ttl_ms, _digest(request))
    holders = {**others, request.holder: holder}
    if before and not token and before.definition.name == request.service.name:
        token = before.token
    if before and (before.digest == holder.digest or _newest(holders, now_ms) is not holder):
        return _with_service(known, replace(before, holders=holders, token=token))
    service = replace(redefined.services[service_id], holders=holders, digest=holder.digest, token=token)
    return _with_service(redefined, service)


def address_warning(known: Registrations, request: RegisterService, lapsed: Set[str]) -> str:
    """Return a warning if another living holder has registered a different address or port, or ""."""
    new, service = request.service, known.services.get(request.service.id)
    if service is None or (service.definition.address, service.definition.port) == (new.address, new.port):
        return ""
    if all(holder.digest != service.digest for holder in _remaining(service, lapsed | {request.holder}).values()):
        return ""
    return (
        f"service {new.id} is also registered with address {service.definition.address!r} and port "
        f"{service.definition.port}, and only the newest registration is listed: give each instance its own id"
    )


def leave(known: Registrations, service_id: str, holder: str, lapsed: Set[str], *, is_shared: bool) -> Registrations:
    """Remove a holder, and the service if no other one lives. `is_shared` says that an anonymous
    holder lives. An unknown holder changes nothing: the service may be somebody else's by now."""
    service = known.services[service_id]
    if holder not in service.holders:
        return known
    others = _remaining(service, lapsed | {holder})
    if others or is_shared:
        return _with_service(known, replace(service, holders=others))
    return suspend_service(known, service_id)


def leave_anonymously(known: Registrations, service_id: str) -> Registrations:
    """Give up the anonymous holder's definition, if the service has it."""
    service = known.services[service_id]
    return known if service.digest else _with_service(known, replace(service, digest=_WITHDRAWN))


def must_register(service: LocalService, holder: str, lapsed: Set[str], now_ms: int) -> bool:
    """Return whether a living holder is the newest, and the service has the definition of one that
    has gone."""
    own = service.holders[holder]
    return service.digest not in ("", own.digest) and _newest(_remaining(service, lapsed - {holder}), now_ms) is own


def is_holdable(known: Registrations, service_id: str) -> bool:
    """Return whether the service has the TTL check that holders share."""
    check = known.checks.get(holder_check(service_id))
    return check is not None and check.service_id == service_id and bool(check.spec.ttl_ms)


def _remaining(service: LocalService, gone: Set[str]) -> dict[str, Holder]:
    return {key: holder for key, holder in service.holders.items() if key not in gone}


def _newest(holders: dict[str, Holder], now_ms: int) -> Holder:
    """Return the holder that began last, or of several the one that joined last. A time in the
    future is from before the clock was set back."""
    return max(reversed(holders.values()), key=lambda holder: (holder.since_ms <= now_ms, holder.since_ms))


def _digest(request: RegisterService) -> str:
    # Digests are saved, so they must match those of 0.7, whose checks end before `is_renamed`. Later
    # fields count only if one of them is set.
    end = CheckSpec.__struct_fields__.index("is_renamed")
    checks = [fields if any(fields[end + 1 :]) else fields[:end] for fields in map(astuple, request.checks)]
    content = msgspec.msgpack.encode((request.service, checks, request.later), order="deterministic")
    return hashlib.blake2b(content, digest_size=8).hexdigest()


def _with_service(known: Registrations, service: LocalService) -> Registrations:
    return replace(known, services={**known.services, service.definition.id: service})
