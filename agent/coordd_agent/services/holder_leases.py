"""Tracks the TTL of each holder of a service (`holders.py`), and sets the deadline of their shared check.

A renewal only changes memory. The deadlines are saved with the results of checks, in the background,
so a restart of the agent extends none of them.
"""

import time
from collections.abc import Callable
from typing import NamedTuple

from coordd.errors import NotFoundError
from coordd.messages.local import DeregisterService, RegisterService
from coordd_agent.services import holders
from coordd_agent.services.registrations import (
    Holder,
    Registrations,
    deregister,
    holder_check,
    register,
    unknown_service,
)
from coordd_agent.services.registry import Registry

RESTART_GRACE_S = 15.0
"""How long after the agent's start a holder may be alive although its TTL has expired: it could not
renew while the agent was down. It keeps its service registered meanwhile, but not passing."""
_ANONYMOUS = ""


class _Lease(NamedTuple):
    """A holder's deadlines, in monotonic seconds."""

    passes_until: float
    lapses_at: float


class HolderLeases:
    def __init__(self, registry: Registry, set_timer: Callable[[str, float], None]) -> None:
        """Track the leases. `set_timer` makes a TTL check expire in so many seconds."""
        self._registry = registry
        self._set_timer = set_timer
        self._leases: dict[str, dict[str, _Lease]] = {}
        """By service id and holder."""
        self._reconciled: Registrations | None = None

    # --- changes of the registrations, which the registrar applies ------------------------------------------------------

    def register(
        self, known: Registrations, request: RegisterService, token: str, warn: Callable[[str], None]
    ) -> Registrations:
        """Return the registrations after the request. Raises: InvalidError, ConflictError, BusyError."""
        service_id = request.service.id
        if not request.holder:
            changed = register(known, request.service, request.checks, token=token, later=request.later)
            if service_id in self._leases and holders.is_holdable(changed, service_id):
                self._extend(service_id, _ANONYMOUS, changed.checks[holder_check(service_id)].spec.ttl_ms / 1000)
            return changed
        changed = holders.join(known, request, self._lapsed(service_id), _now_ms(), token)
        if warning := holders.address_warning(known, request, self._lapsed(service_id)):
            warn(warning)
        if request.holder in self._leases.get(service_id, ()):  # or the next change could take it for dead
            self._extend(service_id, request.holder, changed.services[service_id].holders[request.holder].ttl_ms / 1000)
        elif service_id not in self._leases and self._registry.is_ttl(check_id := holder_check(service_id)):
            self._extend(service_id, _ANONYMOUS, self._registry.start_ttl(check_id, time.time()))
        return changed

    def deregister(self, known: Registrations, request: DeregisterService) -> Registrations:
        """Return the registrations after the request. Raises: NotFoundError, ConflictError."""
        service_id, now = request.service_id, time.monotonic()
        service, lapsed = known.services.get(service_id), self._lapsed(service_id)
        anonymous = self._leases.get(service_id, {}).get(_ANONYMOUS, _Lease(now, now))
        if request.holder:
            if service is None:
                raise unknown_service(service_id)
            return holders.leave(known, service_id, request.holder, lapsed, is_shared=anonymous.passes_until > now)
        if request.force or anonymous.lapses_at <= now or service is None or service.holders.keys() <= lapsed:
            return deregister(known, service_id)
        # `lapses_at` stays, because the other workers that name no holder are about to leave too.
        self._leases[service_id][_ANONYMOUS] = anonymous._replace(passes_until=now)
        self._registry.save_holder(service_id, _ANONYMOUS, 0.0)
        self._set_deadline(service_id)
        return holders.leave_anonymously(known, service_id)

    # --- deadlines ----------------------------------------------------------------------------------------------------

    def require_holder(self, check_id: str, holder: str) -> None:
        """Raise NotFoundError if a report for this check names a holder that the check does not have."""
        check = self._registry.checks.get(check_id)
        if not holder or check is None:
            return
        if check_id != holder_check(check.service_id) or holder not in self._leases.get(check.service_id, ()):
            raise NotFoundError(f"check {check_id} has no holder {holder:.64}: register the service again")

    def renew(self, check_id: str, holder: str) -> None:
        """Extend a holder's lease after `require_holder` and a report for this check. Raises:
        NotFoundError if the holder must register again."""
        known = self._registry.registered
        service_id = known.checks[check_id].service_id
        if service_id not in self._leases or check_id != holder_check(service_id):
            return
        service = known.services[service_id]
        ttl_ms = service.holders[holder].ttl_ms if holder else known.checks[check_id].spec.ttl_ms
        self._extend(service_id, holder, ttl_ms / 1000)
        for key in (lapsed := self._lapsed(service_id)):
            self._registry.save_holder(service_id, key, 0.0)
        self._set_deadline(service_id)
        if holder and holders.must_register(service, holder, lapsed, _now_ms()):
            raise NotFoundError(f"the holder that defined service {service_id} is gone: register it again")

    def reconcile(self) -> None:
        """Match the leases to the registrations. The first call restores the saved deadlines."""
        before, known = self._reconciled, self._registry.registered
        self._reconciled = known
        held = {key for key, service in known.services.items() if service.holders} | self._leases.keys()
        self._leases = {key: self._leases.get(key, {}) for key in sorted(held) if holders.is_holdable(known, key)}
        for service_id in self._leases:
            if before is None:
                self._restore(service_id)
            elif before.services.get(service_id) is not known.services[service_id]:
                self._update(service_id, before.services[service_id].holders if service_id in before.services else {})
        self._registry.retain_holders(self._leases)

    def _update(self, service_id: str, before: dict[str, Holder]) -> None:
        current = self._registry.services[service_id].holders
        leases = self._leases[service_id]
        for key in leases.keys() - current.keys() - {_ANONYMOUS}:
            del leases[key]
        joined = [key for key, holder in current.items() if before.get(key) is not holder]
        for key in joined:
            self._extend(service_id, key, current[key].ttl_ms / 1000)
        if joined:
            self._registry.report_ttl(holder_check(service_id), "passing", "", time.time())
        self._set_deadline(service_id)

    def _restore(self, service_id: str) -> None:
        now, wall_now = time.monotonic(), time.time()
        check_id = holder_check(service_id)
        saved = self._registry.holder_deadlines.get(service_id, {})
        unsaved = wall_now + self._registry.start_ttl(check_id, wall_now)
        ttls = {key: holder.ttl_ms for key, holder in self._registry.services[service_id].holders.items()}
        if _ANONYMOUS in saved:
            ttls[_ANONYMOUS] = self._registry.checks[check_id].spec.ttl_ms
        for key, ttl_ms in ttls.items():
            deadline = saved.get(key, unsaved)
            left = min(max(0.0, deadline - wall_now), ttl_ms / 1000)
            self._leases[service_id][key] = _Lease(now + left, now + max(left, RESTART_GRACE_S if deadline else 0.0))
            self._registry.save_holder(service_id, key, deadline and min(deadline, wall_now + left))
        self._set_deadline(service_id)

    def _extend(self, service_id: str, holder: str, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        self._leases.setdefault(service_id, {})[holder] = _Lease(deadline, deadline)
        self._registry.save_holder(service_id, holder, time.time() + seconds)

    def _set_deadline(self, service_id: str) -> None:
        now, check_id = time.monotonic(), holder_check(service_id)
        left = max([now, *(lease.passes_until for lease in self._leases[service_id].values())]) - now
        self._registry.set_deadline(check_id, time.time() + left)
        self._set_timer(check_id, left)

    def _lapsed(self, service_id: str) -> set[str]:
        """Return the holders whose lease has expired, or was dropped when their check was removed."""
        now, service = time.monotonic(), self._registry.services.get(service_id)
        leases = self._leases.get(service_id, {})
        dropped = service.holders.keys() - leases.keys() if service else set()
        return dropped | {key for key, lease in leases.items() if lease.lapses_at <= now}


def _now_ms() -> int:
    return int(time.time() * 1000)
