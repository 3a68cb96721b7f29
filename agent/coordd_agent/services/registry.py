"""The agent's local state: its registrations (`registrations.py`) and the status of each check.

This state is authoritative, and anti-entropy syncs it to the catalog. The module does no I/O and
reads no clock.

A check keeps its result until the next one, even if it is redefined or moved to another service, or
the agent restarts. A TTL check's status always has a deadline, even the initial status, and a
restart does not extend it.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping

import msgspec

from coordd.errors import InvalidError, StorageError
from coordd.messages.command import CheckDefinition, CheckStatus, FieldValue
from coordd.messages.definition import NODE_MAINTENANCE, SERVICE_MAINTENANCE
from coordd.messages.durations import format_duration
from coordd.messages.local import CheckSpec
from coordd.messages.node_check import PROBLEM_CHECK, REFUSED_CHECK
from coordd.services.check_kinds import IN_CONTAINER, kind_of
from coordd.settings.passwords import mask_text
from coordd_agent.checks.schedule import Report, expired_output
from coordd_agent.services.problem import Cause, problem_check
from coordd_agent.services.registrations import NO_REGISTRATIONS, LocalCheck, LocalService, Registrations, unknown_check
from coordd_agent.services.restarts import ticket_of


class CheckState(msgspec.Struct, frozen=True):
    spec: CheckSpec
    service_id: str
    """The service that the check belongs to; "" for a check of the node."""
    status: CheckStatus
    output: str = ""
    has_result: bool = False
    """Whether there is a result. If not, `status` is the initial status of the check."""
    is_restored: bool = False
    """Whether `status` is from before the agent's start."""


class Result(msgspec.Struct, frozen=True):
    """The last result of a check, as it is saved for the next start."""

    status: CheckStatus
    output: str
    expires_at: float = 0.0
    """Wall-clock expiry of a TTL report. Monotonic time is meaningless after a restart."""


class _SavedResults(msgspec.Struct, frozen=True):
    version: int
    reports: dict[str, Result] = {}
    results: dict[str, Result] = {}
    """The last results of all other checks, and for TTL checks the result after the report has
    expired."""
    pending: tuple[str, ...] | None = None
    """Ids of the checks that have no result yet. None if an earlier release wrote the file."""
    holders: dict[str, dict[str, float]] = {}


VERSION = 1


class Registry:
    def __init__(
        self,
        on_change: Callable[[frozenset[str]], None] = lambda ids: None,
        on_result: Callable[[bool], None] = lambda urgent: None,
        inherited: Mapping[str, FieldValue] = {},
        on_status: Report = lambda check_id, status, output: None,
    ) -> None:
        """`on_change` gets the ids of checks whose status or output changed, or an empty set if the
        registrations changed. `on_result` is called when `saved_results` needs to be persisted,
        with True if that is urgent. `inherited` holds the extension fields for services that set
        none of them. `on_status` gets each change of a status, and a first result unless it passes."""
        self.registered = NO_REGISTRATIONS
        self.checks: dict[str, CheckState] = {}
        """The checks that the agent runs. Maintenance is not among them; see `catalog_checks`."""
        self.reports: dict[str, Result] = {}
        """The last report of each TTL check, or its initial status."""
        self.holder_deadlines: dict[str, dict[str, float]] = {}
        """The wall-clock expiry of each holder, by service id. 0 marks a holder that is known to be gone."""
        self._restored: dict[str, Result] = {}
        self._unsaved: dict[str, CheckState] | None = None
        """Checks from the first `adopt` whose saved results may have been lost. None until
        determined."""
        self._catalog_cache: dict[str, tuple[CheckState, CheckDefinition]] = {}
        """Each state's catalog form. It is cached because every change to one check needs all of
        them."""
        self._adopted = asyncio.Event()
        self._refused = 0
        self._problem: Cause | None = None
        self._on_change = on_change
        self._on_result = on_result
        self._on_status = on_status
        self._inherited = inherited

    @property
    def services(self) -> Mapping[str, LocalService]:
        return self.registered.services

    def adopt(self, registered: Registrations) -> None:
        before, self.registered = self.registered.checks, registered
        states = {key: state for key, state in self.checks.items() if key in registered.checks}
        for key, check in registered.checks.items():
            if before.get(key) is not check:
                states[key] = self._state(key, check)
        previous, self.checks = self.checks, states
        redefined = {key for key, state in previous.items() if not state.has_result and states.get(key) is not state}
        self.reports = {
            key: report for key, report in self.reports.items() if self.is_ttl(key) and key not in redefined
        }
        if self._unsaved is None:
            self._unsaved = {key: state for key, state in states.items() if not state.has_result}
        # The saved result of a removed check must not apply to a later check with the same id.
        if any(states.get(key) is not state for key, state in previous.items()):
            self._on_result(True)
        self._restored = {}
        self._adopted.set()
        self._adopted = asyncio.Event()
        self._on_change(frozenset())

    async def wait_for_change(self) -> None:
        await self._adopted.wait()

    def _state(self, check_id: str, check: LocalCheck) -> CheckState:
        known = self.checks.get(check_id)
        if known is not None:
            if (known.spec, known.service_id) == (check.spec, check.service_id):
                return known
            if known.has_result:
                return msgspec.structs.replace(known, spec=check.spec, service_id=check.service_id)
        if (result := self._restored.get(check_id)) is not None:
            output = mask_text(result.output)
            return CheckState(check.spec, check.service_id, result.status, output, has_result=True, is_restored=True)
        return CheckState(check.spec, check.service_id, check.spec.status)

    def is_ttl(self, check_id: str) -> bool:
        return check_id in self.checks and bool(self.checks[check_id].spec.ttl_ms)

    # --- results ------------------------------------------------------------------------------------------------------

    def report(self, check_id: str, status: CheckStatus, output: str) -> None:
        """Set a check's result. Does nothing if the check has been removed."""
        known = self.checks.get(check_id)
        if known is None:
            return
        output = mask_text(output)
        now = msgspec.structs.replace(known, status=status, output=output, has_result=True, is_restored=False)
        if now == known:
            return
        self.checks[check_id] = now
        if status != (known.status if known.has_result else "passing"):
            self._on_status(check_id, status, output)
        if (known.status, known.has_result) != (status, True):
            self._on_result(not known.has_result)
        if (known.status, known.output) != (status, output):
            self._on_change(frozenset({check_id}))

    def report_ttl(self, check_id: str, status: CheckStatus, output: str, wall_now: float) -> None:
        """Set the result that a service reports. Raises: NotFoundError, InvalidError."""
        known = self.checks.get(check_id)
        if known is None:
            raise unknown_check(check_id)
        if not known.spec.ttl_ms:
            raise InvalidError(f"check {check_id} is not a TTL check: only the agent sets its status")
        self.reports[check_id] = Result(status, output, wall_now + known.spec.ttl_ms / 1000)
        self._on_result(not known.has_result or status != known.status)
        self.report(check_id, status, output)

    def start_ttl(self, check_id: str, wall_now: float) -> float:
        """Return the seconds until the status of a TTL check expires. Without a report, the TTL begins now."""
        state = self.checks[check_id]
        deadline = wall_now + state.spec.ttl_ms / 1000
        report = self.reports.get(check_id)
        if report is None or report.expires_at > deadline:
            report = self.reports[check_id] = Result(state.status, state.output, deadline)
            self._on_result(True)
        return max(0.0, report.expires_at - wall_now)

    def set_deadline(self, check_id: str, expires_at: float) -> None:
        """Change when a TTL check's last report expires."""
        if (report := self.reports.get(check_id)) is not None and report.expires_at:
            self.reports[check_id] = msgspec.structs.replace(report, expires_at=expires_at)
            self._on_result(False)

    def save_holder(self, service_id: str, holder: str, expires_at: float) -> None:
        self.holder_deadlines.setdefault(service_id, {})[holder] = expires_at
        self._on_result(False)

    def retain_holders(self, holders: Mapping[str, Collection[str]]) -> None:
        """Forget the deadlines of all but these holders, which are given by service id."""
        self.holder_deadlines = {
            service_id: {key: at for key, at in deadlines.items() if key in holders[service_id]}
            for service_id, deadlines in self.holder_deadlines.items()
            if service_id in holders
        }

    def expire_ttl(self, check_id: str, output: str) -> None:
        """Make a TTL check critical. Its report stays expired even if the wall clock is set back."""
        if (report := self.reports.get(check_id)) is not None:
            self.reports[check_id] = msgspec.structs.replace(report, expires_at=0.0)
        self.report(check_id, "critical", output)

    # --- persistence - ------------------------------------------------------------------------------------------------

    def saved_results(self) -> bytes:
        results = {
            key: _expired(self.reports[key]) if key in self.reports else Result(state.status, state.output)
            for key, state in self.checks.items()
            if key in self.reports or state.has_result
        }
        pending = tuple(key for key, state in self.checks.items() if not state.has_result)
        return msgspec.json.encode(_SavedResults(VERSION, self.reports, results, pending, self.holder_deadlines))

    def restore_results(self, content: bytes, wall_now: float) -> None:
        """Load saved results, for the checks of the next `adopt`. Raises: StorageError."""
        try:
            saved = msgspec.json.decode(content, type=_SavedResults)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise StorageError(f"the agent's saved results of checks can't be read: {error}") from error
        if saved.version > VERSION:
            raise StorageError("the agent's saved results of checks were written by a newer version of coordd-agent")
        self.reports, pending = dict(saved.reports), frozenset(saved.pending or ())
        self.holder_deadlines = saved.holders
        if saved.pending is not None:
            self._unsaved = {}
        known = {key: result for key, result in (saved.results | saved.reports).items() if key not in pending}
        self._restored = known | {
            key: _expired(report) for key, report in saved.reports.items() if report.expires_at <= wall_now
        }

    def recover_results(self, in_catalog: Mapping[str, CheckDefinition]) -> None:
        """Recover lost results from the catalog. A TTL check only recovers a critical result,
        because any other may have expired."""
        unsaved, self._unsaved = self._unsaved or {}, {}
        for key, state in unsaved.items():
            last = in_catalog.get(key)
            if last is None or self.checks.get(key) is not state or last.service_id != state.service_id:
                continue
            if not state.spec.ttl_ms:
                output = mask_text(last.output)
                self.checks[key] = msgspec.structs.replace(state, status=last.status, output=output, is_restored=True)
                self._on_change(frozenset({key}))
            elif last.status == "critical" and state.status != "critical":
                self.expire_ttl(key, last.output)

    # --- for the catalog ----------------------------------------------------------------------------------------------

    def catalog_checks(self) -> dict[str, CheckDefinition]:
        cached, self._catalog_cache = self._catalog_cache, {}
        for key, state in self.checks.items():
            known = cached.get(key)
            self._catalog_cache[key] = known if known and known[0] is state else (state, catalog_check(key, state))
        checks = {key: check for key, (_, check) in self._catalog_cache.items()}
        for service_id, reason in self.registered.effective_maintenance().items():
            check = maintenance_check(service_id, reason)
            checks[check.id] = check
        checks |= {ticket.id: ticket for ticket in map(ticket_of, self.registered.restarts.values())}
        if self._refused:
            checks.setdefault(REFUSED_CHECK, _refused_check(self._refused))  # a user's check with this id may fail
        if cause := Cause.REJECTED_FILE if self.registered.files.rejected else self._problem:
            checks.setdefault(PROBLEM_CHECK, problem_check(cause))
        return checks

    def report_problem(self, cause: Cause | None) -> None:
        """Set the agent's lasting problem. A rejected file is published without this call."""
        self._problem = cause
        self._on_change(frozenset())

    @property
    def has_refused_services(self) -> bool:
        return self._refused > 0

    def report_refused(self, services: int) -> bool:
        """Set how many services the catalog has rejected, and return whether the number changed."""
        changed, self._refused = services != self._refused, services
        return changed

    def later_fields(self) -> dict[str, dict[str, FieldValue]]:
        return {
            key: service.later
            if self._inherited.keys() & service.later.keys()
            else {**self._inherited, **service.later}
            for key, service in self.services.items()
        }

    def catalog_details(self) -> dict[str, str]:
        """Return what the leader needs to know about checks while this agent is down: Consul's
        `Definition` as JSON, by check id."""
        limits = {key: state.spec.deregister_critical_service_after_ms for key, state in self.checks.items()}
        return {
            key: f'{{"DeregisterCriticalServiceAfter":"{format_duration(limit * 10**6)}"}}'
            for key, limit in limits.items()
            if limit
        }


def encode_reports(reports: Mapping[str, Result]) -> bytes:
    """Return saved results with only these TTL reports. The agent recovers all other results from the catalog."""
    return msgspec.json.encode(_SavedResults(VERSION, dict(reports)))


def _expired(report: Result) -> Result:
    return Result("critical", expired_output(report.output))


def catalog_check(check_id: str, state: CheckState) -> CheckDefinition:
    spec, kind = state.spec, kind_of(state.spec)
    return CheckDefinition(
        id=check_id,
        name=spec.name,
        status=state.status,
        service_id=state.service_id,
        output=state.output,
        notes=spec.notes,
        type="docker" if spec.script[:2] == IN_CONTAINER else kind.name,
        interval=f"{spec.interval_ms}ms" if kind.repeated else "",
        timeout=f"{spec.timeout_ms}ms" if kind.repeated else "",
    )


def _refused_check(services: int) -> CheckDefinition:
    text = (
        f"{services} of this host's services can't be changed in the catalog, because no token allows it: "
        "`coordctl services list --local` on this host names them"
    )
    return CheckDefinition(REFUSED_CHECK, "Services that the catalog refuses", "passing", output=text, type="agent")


def maintenance_check(service_id: str, reason: str) -> CheckDefinition:
    """Return the check that represents maintenance mode. A `service_id` of "" means the whole
    host."""
    if service_id:
        id_, name = SERVICE_MAINTENANCE + service_id, "Service Maintenance Mode"
    else:
        id_, name = NODE_MAINTENANCE, "Node Maintenance Mode"
    return CheckDefinition(id_, name, "critical", service_id, notes=reason, type="maintenance")
