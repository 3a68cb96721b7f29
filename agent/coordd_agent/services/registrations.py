"""The services and checks registered on this host, as an immutable value.

Each function returns a new `Registrations` or raises. A change can therefore be persisted before it
takes effect, and a failed change has no side effects.

Services and checks come from files (`services_dir`), from requests over the local socket or HTTP,
and from container labels. If two sources use the same id:

- A file replaces a request's registration (`file_definitions.py`).
- The local socket refuses to change a file's definition, because the next reload would undo the
  change.
- An HTTP request overrides a file's definition until the next reload, as in Consul, whose clients
  register themselves under ids that also appear in files.
- A container never replaces anything.

A file's standalone check, which names its service by id, applies to a service from any source.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from functools import reduce
from typing import Literal

import msgspec

from coordd import limits
from coordd.errors import BusyError, ConflictError, InvalidError, NotFoundError, StorageError
from coordd.messages.command import FieldValue, LaterFields, ServiceDefinition
from coordd.messages.local import DRAINED_BY_RESTART, CheckSpec
from coordd.messages.validation import (
    CHECK_ID_LENGTH,
    details_fault,
    host_fault,
    hosts_of,
    is_unspecified,
    name_fault,
    service_fault,
    text_fault,
)
from coordd.services.check_kinds import RESERVED_CHECKS, find_error
from coordd.services.service import SERVICE, value_error

MAX_SERVICES = limits.AGENT_SERVICES.size
MAX_CHECKS = limits.AGENT_CHECKS.size
_MAX_CHECKS_PER_SERVICE = limits.SERVICE_CHECKS.size
HEALTHCHECK_NAME = "HEALTHCHECK of the container"


class Holder(msgspec.Struct, frozen=True):
    """A process that holds a service (`holders.py`)."""

    since_ms: int
    ttl_ms: int
    digest: str
    """Identifies the definition that the holder has asked for."""


class KeptMaintenance(msgspec.Struct, frozen=True):
    """The maintenance of a service that has gone without being deregistered by a request."""

    service_name: str
    reason: str


class Restart(msgspec.Struct, frozen=True):
    """A rolling restart on this host (`restarts.py`). It outlives the registration of its instance."""

    service_name: str
    service_id: str
    """The id, or the service's name, with which the restart began."""
    instance_id: str
    """The id of the instance, or of its successor."""
    run: str
    phase: Literal["waiting", "draining", "running", "failed"] = "waiting"
    failure: str = ""
    """Why the restart has failed. It stays set while the restart is resumed."""
    siblings: tuple[str, ...] = ()
    """The ids of the service's other instances on this host, which are no successors."""
    has_returned: bool = False
    """Whether the instance has returned to DNS for observation since the last command."""

    @property
    def is_drained(self) -> bool:
        if self.has_returned:
            return self.phase == "draining"
        return self.phase != "waiting" or bool(self.failure)

    @property
    def has_run_command(self) -> bool:
        """Return whether a restart command may have run, so that the instance's state is unknown."""
        return self.phase == "running" or bool(self.failure)


class ServiceWithChecks(msgspec.Struct, frozen=True):
    """A service as a file or a request describes it, and as it is saved."""

    definition: ServiceDefinition
    checks: tuple[CheckSpec, ...] = ()
    token: str = ""
    """The token used to register the service. It is the fallback if the agent's own token lacks
    permission."""
    later: dict[str, FieldValue] = {}
    """Extension fields; see `command.LaterFields`."""
    container: str = ""
    """Name of the container whose labels describe the service, or ""."""
    holders: dict[str, Holder] = {}
    digest: str = ""
    container_checks: tuple[str, ...] = ()
    """The ids of the checks that come from the container. Requests may add others."""


class LocalService(msgspec.Struct, frozen=True):
    definition: ServiceDefinition
    file: str = ""
    """The file that defines the service, or "" if a request or a container has registered it."""
    token: str = ""
    later: dict[str, FieldValue] = {}
    container: str = ""
    holders: dict[str, Holder] = {}
    digest: str = ""
    """Identifies the definition if it is a holder's, or ""."""
    container_checks: tuple[str, ...] = ()


class LocalCheck(msgspec.Struct, frozen=True):
    spec: CheckSpec
    service_id: str = ""
    """Empty for a check of the host itself."""
    file: str = ""


class FileContent(msgspec.Struct, frozen=True):
    """The definitions in one file of `services_dir`."""

    file: str
    services: tuple[ServiceWithChecks, ...] = ()
    checks: tuple[LocalCheck, ...] = ()
    """Checks of the host itself, or of a service that may be defined in another file."""
    misspelled: tuple[str, ...] = ()
    """The names of ignored blocks that look like definitions, such as `cheks`."""


class FileDefinitions(msgspec.Struct, frozen=True):
    """The content of a file, and its validated definitions by id."""

    content: FileContent
    services: Mapping[str, LocalService]
    checks: Mapping[str, LocalCheck]
    standalone: tuple[LocalCheck, ...]
    """The checks that are defined outside of a service."""


@dataclass(frozen=True)
class LoadedFiles:
    """The outcome of the last reload, which requests don't change. It is saved separately, and it
    does not count when registrations are compared."""

    accepted: Mapping[str, FileDefinitions] = field(default_factory=dict, compare=False)
    """The last accepted content of each file."""
    rejected: tuple[str, ...] = field(default=(), compare=False)
    standalone: Mapping[str, Mapping[str, LocalCheck]] = field(default_factory=dict, compare=False)
    """The standalone checks of `accepted`, by service id and check id."""


class Registrations(msgspec.Struct, frozen=True):
    services: Mapping[str, LocalService] = {}
    checks: Mapping[str, LocalCheck] = {}
    maintenance: Mapping[str, str] = {}
    """Maintenance reasons by service id, with "" for the whole host."""
    kept_maintenance: Mapping[str, KeptMaintenance] = {}
    """By service id, oldest first. It applies again when the service returns."""
    files: LoadedFiles = LoadedFiles()
    orphaned_checks: Mapping[str, LocalCheck] = {}
    """Checks that requests added to services which a rejected file may define. They are saved, but
    not in effect."""
    orphaned_maintenance: Mapping[str, str] = {}
    """Likewise, the maintenance of those services."""
    restarts: Mapping[str, Restart] = {}
    """By the service's name in lower case."""

    def instance_of(self, restart: Restart) -> LocalService | None:
        """Return the restart's instance, unless it is gone or another service has its id."""
        service = self.services.get(restart.instance_id)
        return service if service and service.definition.name.lower() == restart.service_name.lower() else None

    def effective_maintenance(self) -> Mapping[str, str]:
        """Return `maintenance`, and the instances that restarts have drained."""
        drained = [row.instance_id for row in self.restarts.values() if row.is_drained and self.instance_of(row)]
        return {**dict.fromkeys(drained, DRAINED_BY_RESTART), **self.maintenance} if drained else self.maintenance

    def checks_of(self, service_id: str) -> dict[str, LocalCheck]:
        return {key: check for key, check in self.checks.items() if check.service_id == service_id}


NO_REGISTRATIONS = Registrations()


def holder_check(service_id: str) -> str:
    """Return the id of the TTL check that a service's holders share."""
    return f"service:{service_id}"


# --- by requests ------------------------------------------------------------------------------------------------------


def require_check_count(service_id: str, count: int) -> None:
    if count > _MAX_CHECKS_PER_SERVICE:
        raise InvalidError(f"service {service_id} has more than {_MAX_CHECKS_PER_SERVICE} checks")


def register(
    known: Registrations,
    definition: ServiceDefinition,
    specs: Iterable[CheckSpec] = (),
    *,
    keep_checks: bool = False,
    as_consul: bool = False,
    token: str = "",
    later: Mapping[str, FieldValue] = {},
) -> Registrations:
    """Register a service, replacing any with the same id. Raises: InvalidError, ConflictError,
    BusyError.

    The service keeps its holders if it still has their check, and the standalone checks of files.

    `keep_checks` keeps the service's existing checks in addition to the new ones. `as_consul`
    selects Consul's semantics:

    - A check id that another service uses moves to this service.
    - Check targets are not validated.
    - A service that a file defines is replaced until the next reload.
    - Unless the checks are kept, standalone checks are removed too. So is maintenance mode, which
      Consul implements as a check.
    """
    checks = validated_checks(definition, tuple(specs), later, any_target=as_consul)
    before = known.services.get(definition.id)
    if before is None and len(known.services) >= MAX_SERVICES:
        raise BusyError(f"this agent has {MAX_SERVICES} services, which is its limit; deregister some")
    if before is not None and before.file and not as_consul:
        raise ConflictError(
            f"service {definition.id} is defined in the configuration file {before.file}; change it there"
        )
    replaces_all = as_consul and not keep_checks
    standalone = {} if replaces_all else known.files.standalone.get(definition.id, {})
    others = {
        key: check
        for key, check in known.checks.items()
        if check.service_id != definition.id or (key not in checks and (keep_checks or standalone.get(key) == check))
    }
    for key in checks.keys() & others.keys():
        if not as_consul:
            raise ConflictError(f"check id {key} is in use by {describe_owner(others[key])}")
        del others[key]
    kept = [key for key, check in others.items() if check.service_id == definition.id and key not in standalone]
    require_check_count(definition.id, len(kept) + len(checks))
    known = _with_kept_maintenance(_claim_orphans(known, definition.id), definition)
    if replaces_all:
        known = _without_maintenance(known, definition.id)
    all_checks = others | {key: LocalCheck(spec, definition.id) for key, spec in checks.items()}
    shared = all_checks.get(holder_check(definition.id))
    holders = before.holders if before and shared and shared.spec.ttl_ms else {}
    service = LocalService(definition, token=token, later=dict(later), holders=holders)
    changed = msgspec.structs.replace(known, services={**known.services, definition.id: service}, checks=all_checks)
    return with_standalone_checks(changed, [definition.id]) if standalone and before is None else changed


def with_standalone_checks(known: Registrations, service_ids: Iterable[str]) -> Registrations:
    """Add the files' standalone checks to these new services, unless their check ids are in use."""
    standalone = known.files.standalone
    added = {key: check for service_id in service_ids for key, check in standalone.get(service_id, {}).items()}
    return msgspec.structs.replace(known, checks={**added, **known.checks}) if added else known


def _claim_orphans(known: Registrations, service_id: str) -> Registrations:
    """Give a new service the orphaned maintenance of its id, and drop the orphaned checks of that id."""
    if not (known.orphaned_checks or known.orphaned_maintenance):
        return known
    orphaned = dict(known.orphaned_maintenance)
    claimed = {service_id: orphaned.pop(service_id)} if service_id in orphaned else {}
    return msgspec.structs.replace(
        known,
        maintenance={**claimed, **known.maintenance},
        orphaned_checks={key: check for key, check in known.orphaned_checks.items() if check.service_id != service_id},
        orphaned_maintenance=orphaned,
    )


def resume_maintenance(known: Registrations, service_ids: Set[str]) -> Registrations:
    """Apply their kept maintenance to these services of files or containers. The maintenance of a
    service with another name stays kept, because nobody was authorized to take it over."""
    returned = [
        known.services[key].definition
        for key, kept in known.kept_maintenance.items()
        if key in service_ids and known.services[key].definition.name == kept.service_name
    ]
    return reduce(_with_kept_maintenance, returned, known)


def _with_kept_maintenance(known: Registrations, definition: ServiceDefinition) -> Registrations:
    kept = known.kept_maintenance.get(definition.id)
    if kept is None:
        return known
    return msgspec.structs.replace(
        known,
        maintenance={definition.id: kept.reason, **known.maintenance},
        kept_maintenance={key: row for key, row in known.kept_maintenance.items() if key != definition.id},
    )


def with_unique_ids(known: Registrations, service_id: str, specs: Iterable[CheckSpec]) -> Iterator[CheckSpec]:
    """Yield the service's checks with ids that no other service or host check uses.

    Instances of the same Consul client often choose the same check id. A check whose id is taken
    permanently gets the service id appended, as in `alive:web-2`. Raises: ConflictError if that id
    is taken too.
    """
    for spec in specs:
        own = _qualified_id(spec.id, service_id)
        first, second = (known.checks[key].service_id if key in known.checks else None for key in (spec.id, own))
        was_renamed = second == service_id and known.checks[own].spec.is_renamed
        if first == service_id or (first is None and not was_renamed):
            yield spec
        elif second in (None, service_id):
            yield msgspec.structs.replace(spec, id=own, is_renamed=True)
        else:
            raise ConflictError(f"check ids {spec.id} and {own} are in use by others")


def checks_with(known: Registrations, check_id: str) -> dict[str, LocalCheck]:
    """Return all checks that were registered under this id (see `with_unique_ids`), the exact match
    first."""
    exact = {check_id: known.checks[check_id]} if check_id in known.checks else {}
    prefix = _qualified_id(check_id, "")
    return exact | {
        key: check for key, check in known.checks.items() if check.spec.is_renamed and key == prefix + check.service_id
    }


def _with_inferred_rename(check: LocalCheck, service: ServiceWithChecks | None, ids: Collection[str]) -> LocalCheck:
    """Infer `is_renamed` from the id, for compatibility with the files of releases up to 0.7."""
    key = check.spec.id
    if not key.endswith(_qualified_id("", check.service_id)):
        return check
    if service and key in service.container_checks:
        return check
    is_default = (service and service.holders) or not (check.spec.ttl_ms or "service" in ids)
    if key == holder_check(check.service_id) and is_default:
        return check
    return msgspec.structs.replace(check, spec=msgspec.structs.replace(check.spec, is_renamed=True))


def _qualified_id(check_id: str, service_id: str) -> str:
    return f"{check_id}:{service_id}"


def unknown_service(service_id: str) -> NotFoundError:
    return NotFoundError(f"no service with id {service_id:.2048} is registered at this agent")


def unknown_check(check_id: str) -> NotFoundError:
    return NotFoundError(f"no check with id {check_id:.2048} is registered at this agent")


def deregister(known: Registrations, service_id: str) -> Registrations:
    """Remove a service and its checks. Raises: NotFoundError, ConflictError."""
    service = known.services.get(service_id)
    if service is None and service_id not in known.kept_maintenance:
        raise unknown_service(service_id)
    if service is not None and service.file:
        raise ConflictError(
            f"service {service_id} is defined in the configuration file {service.file}; remove it there"
        )
    return remove_service(known, service_id)


def remove_service(known: Registrations, service_id: str) -> Registrations:
    """Remove a service and its checks, until the next reload if a file defines it."""
    return msgspec.structs.replace(
        known,
        services={key: entry for key, entry in known.services.items() if key != service_id},
        checks={key: check for key, check in known.checks.items() if check.service_id != service_id},
        maintenance={key: reason for key, reason in known.maintenance.items() if key != service_id},
        kept_maintenance=_kept_for_others(known, service_id),
    )


def suspend_service(known: Registrations, service_id: str) -> Registrations:
    """Remove a service that has stopped, but keep its maintenance: a restart of the application
    must not put a drained instance back into DNS."""
    removed = remove_service(known, service_id)
    if (reason := known.maintenance.get(service_id)) is None:
        return removed
    kept = {**removed.kept_maintenance, service_id: KeptMaintenance(known.services[service_id].definition.name, reason)}
    if len(kept) > MAX_SERVICES:  # a service whose ids keep changing must not evict the records of others
        ((largest, _),) = Counter(row.service_name for row in kept.values()).most_common(1)
        del kept[next(key for key, row in kept.items() if row.service_name == largest)]
    return msgspec.structs.replace(removed, kept_maintenance=kept)


def _kept_for_others(known: Registrations, service_id: str) -> Mapping[str, KeptMaintenance]:
    """Return the kept maintenance without this service's. A file or container may use the id for a
    service of another name meanwhile, whose owner must not end that maintenance."""
    kept, service = known.kept_maintenance.get(service_id), known.services.get(service_id)
    if kept is None or (service is not None and service.definition.name != kept.service_name):
        return known.kept_maintenance
    return {key: row for key, row in known.kept_maintenance.items() if key != service_id}


def add_check(known: Registrations, spec: CheckSpec, service_id: str = "") -> Registrations:
    """Add a host or service check, replacing any with the same id. A file's check is only replaced
    until the next reload. Raises: InvalidError, NotFoundError, BusyError."""
    if service_id and service_id not in known.services:
        raise NotFoundError(f'ServiceID "{service_id}" does not exist')
    if error := check_error(spec, any_target=True):
        raise InvalidError(f"check {spec.id}: {error}")
    if spec.id not in known.checks and len(known.checks) >= MAX_CHECKS:
        raise BusyError(f"this agent has {MAX_CHECKS} checks, which is its limit; deregister some")
    return msgspec.structs.replace(known, checks={**known.checks, spec.id: LocalCheck(spec, service_id)})


def remove_check(known: Registrations, check_id: str) -> Registrations:
    """Remove a check, until the next reload if a file defines it. Raises: NotFoundError."""
    if check_id not in known.checks:
        raise unknown_check(check_id)
    return msgspec.structs.replace(known, checks={key: check for key, check in known.checks.items() if key != check_id})


def set_maintenance(known: Registrations, service_id: str, reason: str | None) -> Registrations:
    """Enable maintenance mode, or disable it if `reason` is None. If it is already enabled, the
    reason is kept. A `service_id` of "" means the whole host. Raises: InvalidError,
    NotFoundError."""
    if service_id and service_id not in known.services and service_id not in known.kept_maintenance:
        raise unknown_service(service_id)
    if reason is None:
        return _without_maintenance(known, service_id)
    if error := text_fault("the reason", reason):
        raise InvalidError(error)
    if service_id and service_id not in known.services:
        return known
    return msgspec.structs.replace(known, maintenance={service_id: reason, **known.maintenance})


def only_withdraws(before: Registrations, after: Registrations) -> bool:
    """Return whether a change does no more than remove services and checks, or start maintenance.
    Holders don't count, so that a full disk does not keep an application's workers from starting."""
    ended = before.maintenance.keys() - after.maintenance.keys()
    restarts = before.restarts.keys() | after.restarts.keys()
    return (
        all(
            key in before.services and _without_holders(before.services[key]) == _without_holders(service)
            for key, service in after.services.items()
        )
        and before.kept_maintenance.keys() <= after.kept_maintenance.keys()
        and all(before.checks.get(key) == check for key, check in after.checks.items())
        and not any(key == "" or key in after.services for key in ended)
        and all(_may_be_unsaved(before.restarts.get(key), after.restarts.get(key)) for key in restarts)
    )


def _may_be_unsaved(before: Restart | None, after: Restart | None) -> bool:
    """Return whether a restart only stays in its phase, fails, or is given up before its command."""
    if before is None or after is None:
        return before is not None and not before.has_run_command
    return before.run == after.run and after.phase in (before.phase, "failed")


def _without_holders(service: LocalService) -> LocalService:
    return msgspec.structs.replace(service, holders={}, digest="", token="")


def _without_maintenance(known: Registrations, service_id: str) -> Registrations:
    left = {key: reason for key, reason in known.maintenance.items() if key != service_id}
    return msgspec.structs.replace(known, maintenance=left, kept_maintenance=_kept_for_others(known, service_id))


# --- by containers ----------------------------------------------------------------------------------------------------


def with_named_checks(service: ServiceWithChecks) -> ServiceWithChecks:
    """Return the service with an id and a name for each check. Raises: InvalidError."""
    named = validated_checks(service.definition, service.checks, service.later, any_target=False)
    return msgspec.structs.replace(service, checks=tuple(named.values()))


def apply_containers(
    known: Registrations, services: Sequence[ServiceWithChecks], undecided: Collection[str] = ()
) -> tuple[Registrations, dict[str, str]]:
    """Replace all container services with these, which must have passed through
    `with_named_checks`. In a conflict, the earlier one in `services` wins.

    Services from files or requests are kept, and so are those of the containers named in
    `undecided`. Returns the new registrations (the same object if nothing changed) and the errors of
    rejected services by container.
    """
    kept = {key: entry for key, entry in known.services.items() if not entry.container or entry.container in undecided}
    unchanged = {entry.definition.id for entry in services if _is_same(known.services.get(entry.definition.id), entry)}
    wanted = {entry.definition.id for entry in services} if known.files.standalone else set()
    checks = {
        key: check
        for key, check in known.checks.items()
        if check.service_id in kept
        or (check.file and check.service_id in wanted)
        or (before := known.services.get(check.service_id)) is None
        or (check.service_id in unchanged and not _is_from_container(check, before))
    }
    errors: dict[str, str] = {}
    for incoming in services:
        key = incoming.definition.id
        own = {spec.id: LocalCheck(spec, key) for spec in incoming.checks}
        if error := _conflict(key, kept, own, checks):
            errors[incoming.container] = error
            continue
        service = LocalService(
            incoming.definition, later=incoming.later, container=incoming.container, container_checks=tuple(own)
        )
        # A new object would count as a new registration, and restart the timer of a critical service.
        kept[key] = _same_object(known.services.get(key), service)
        checks |= {name: _same_object(known.checks.get(name), check) for name, check in own.items()}
    gone = known.services.keys() - kept.keys()
    checks = {key: check for key, check in checks.items() if check.service_id not in gone}
    suspended = reduce(suspend_service, [key for key in known.maintenance if key in gone], known)
    changed = msgspec.structs.replace(suspended, services=kept, checks=checks)
    if added := kept.keys() - known.services.keys():
        changed = with_standalone_checks(resume_maintenance(reduce(_claim_orphans, added, changed), added), added)
    return known if changed == known else changed, errors


def _is_same(before: LocalService | None, incoming: ServiceWithChecks) -> bool:
    """Return whether a service differs at most in its checks, so that those from requests still apply."""
    return before is not None and (before.definition, before.later) == (incoming.definition, incoming.later)


def _is_from_container(check: LocalCheck, service: LocalService) -> bool:
    # Version 0.3 did not save `container_checks`, and left HEALTHCHECK's check behind.
    return check.spec.id in service.container_checks or check.spec.name == HEALTHCHECK_NAME


def _same_object[T](before: T | None, now: T) -> T:
    return before if before is not None and before == now else now


def _conflict(
    service_id: str, services: Mapping[str, LocalService], own: Iterable[str], checks: Mapping[str, LocalCheck]
) -> str | None:
    if (other := services.get(service_id)) is not None:
        source = f"container {other.container}" if other.container else other.file or "a program"
        return f"service {service_id} is registered by {source} already"
    if len(services) >= MAX_SERVICES:
        return f"this agent has {MAX_SERVICES} services, which is its limit"
    taken = next((checks[key] for key in own if key in checks and checks[key].service_id != service_id), None)
    return f"check id {taken.spec.id} is in use by {describe_owner(taken)}" if taken else None


# --- validation -------------------------------------------------------------------------------------------------------


def validated_checks(
    definition: ServiceDefinition, specs: tuple[CheckSpec, ...], later: Mapping[str, FieldValue], *, any_target: bool
) -> dict[str, CheckSpec]:
    """Validate a service, and return its checks by id, with default ids and names filled in.
    Raises: InvalidError."""
    error = service_fault(definition) or host_fault(*hosts_of(definition))
    error = error or details_fault(LaterFields("service", definition.id, dict(later)))
    if error is None and is_unspecified(definition.address):
        error = f"{definition.address} is not a connectable address; omit it to use the node's address"
    error = error or value_error(SERVICE, {**msgspec.structs.asdict(definition), **later})
    if error is not None:
        raise InvalidError(f"service {definition.id or definition.name} can't be registered: {error}")
    require_check_count(definition.id, len(specs))
    named: dict[str, CheckSpec] = {}
    for number, spec in enumerate(specs, start=1):
        standard = f"service:{definition.id}" + (f":{number}" if number > 1 else "")
        name = spec.name or f"Service '{definition.name}' check"
        check = msgspec.structs.replace(spec, id=spec.id or standard, name=name)
        if error := check_error(check, any_target):
            raise InvalidError(f"check {number} of service {definition.id}: {error}")
        if check.id in named:
            raise InvalidError(f"service {definition.id} has two checks with the id {check.id}")
        named[check.id] = check
    return named


def check_error(spec: CheckSpec, any_target: bool) -> str | None:
    """Return why a check is invalid, or None. `any_target` accepts an invalid target, such as a URL
    without http://, as Consul does: the check is then critical. Targets in TOML files are validated
    on load."""
    target_error = None if any_target else find_error(spec)
    id_error = f"{spec.id} is reserved for the node check" if spec.id in RESERVED_CHECKS else None
    return (
        target_error
        or id_error
        or name_fault("its id", spec.id, length=CHECK_ID_LENGTH)
        or text_fault("its name", spec.name, 512)
        or text_fault("its notes", spec.notes)
    )


def describe_owner(check: LocalCheck) -> str:
    where = f" (in {check.file})" if check.file else ""
    return (f"service {check.service_id}" if check.service_id else "this host") + where


# --- on disk ----------------------------------------------------------------------------------------------------------

VERSION = 1
_ROLLBACK_MARKER = "\0restarts"
"""Versions 0.8 and 0.9 saved this with restarts, as the maintenance of a service that can't exist."""


class _Saved(msgspec.Struct, frozen=True):
    version: int
    services: tuple[ServiceWithChecks, ...] = ()
    checks: tuple[LocalCheck, ...] = ()
    """Checks of the host itself, and checks that were added to services of files."""
    maintenance: dict[str, str] = {}
    kept_maintenance: dict[str, KeptMaintenance] = {}
    marks_renames: bool = False
    """Whether the writer knew `CheckSpec.is_renamed`."""
    restarts: dict[str, Restart] = {}


def _with_checks(service: LocalService, specs: Iterable[CheckSpec]) -> ServiceWithChecks:
    return ServiceWithChecks(
        service.definition,
        tuple(specs),
        service.token,
        service.later,
        service.container,
        service.holders,
        service.digest,
        service.container_checks,
    )


def to_bytes(known: Registrations) -> bytes:
    """Serialize the state that must survive a restart: everything that does not come from files."""
    by_service: dict[str, list[CheckSpec]] = {key: [] for key, service in known.services.items() if not service.file}
    rest: list[LocalCheck] = []
    for check in known.checks.values():
        if not check.file and check.service_id in by_service:
            by_service[check.service_id].append(check.spec)
        elif not check.file:
            rest.append(check)
    rest += [check for key, check in known.orphaned_checks.items() if key not in known.checks]
    services = tuple(_with_checks(known.services[key], specs) for key, specs in by_service.items())
    maintenance = {**known.orphaned_maintenance, **known.maintenance}
    kept, restarts = dict(known.kept_maintenance), dict(known.restarts)
    saved = _Saved(VERSION, services, tuple(rest), maintenance, kept, marks_renames=True, restarts=restarts)
    return msgspec.json.encode(saved)


def _without_drains(saved: _Saved) -> _Saved:
    """Remove the maintenance that versions 0.8 and 0.9 saved as a copy of each restart's drain."""
    drains = {(row.instance_id, DRAINED_BY_RESTART) for row in saved.restarts.values() if row.is_drained}
    drains.add((_ROLLBACK_MARKER, ""))
    return msgspec.structs.replace(
        saved,
        maintenance={key: reason for key, reason in saved.maintenance.items() if (key, reason) not in drains},
        kept_maintenance={key: row for key, row in saved.kept_maintenance.items() if (key, row.reason) not in drains},
    )


def from_bytes(content: bytes) -> Registrations:
    """Load saved registrations, even if current validation would reject them. Raises:
    StorageError."""
    try:
        saved = _without_drains(msgspec.json.decode(content, type=_Saved))
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise StorageError(f"the agent's saved registrations can't be read: {error}") from error
    if saved.version > VERSION:
        raise StorageError("the agent's saved registrations were written by a newer version of coordd-agent")
    checks = {spec.id: LocalCheck(spec, entry.definition.id) for entry in saved.services for spec in entry.checks}
    checks |= {check.spec.id: check for check in saved.checks}
    if not saved.marks_renames:
        services = {entry.definition.id: entry for entry in saved.services}
        checks = {
            key: _with_inferred_rename(check, services.get(check.service_id), checks) for key, check in checks.items()
        }
    return Registrations(
        {
            row.definition.id: LocalService(
                row.definition, "", row.token, row.later, row.container, row.holders, row.digest, row.container_checks
            )
            for row in saved.services
        },
        checks,
        saved.maintenance,
        saved.kept_maintenance,
        restarts=saved.restarts,
    )
