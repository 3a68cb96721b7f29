"""Decides what the files of `services_dir` define, from their new and their last accepted contents.

A file is accepted or rejected as a whole. A rejected file changes nothing, and its last accepted
content keeps its ids. That content is saved, so a restart works like a reload.

1. An id stays with the file that had it, as long as that file defines it. The order of the files
   decides among new ids.
2. Services come before checks. A check whose service is not registered is an error, but waits for
   that service. Its file is rejected only if one edit both leaves the check without a service and
   removes a definition, as a typo does.
3. Accepted files replace what requests and containers have registered under the same ids. But
   a file is rejected if it adds a check id that another service would lose.

These functions are pure.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from itertools import islice
from typing import TypeAlias

from msgspec.structs import replace

from coordd.errors import ConflictError, InvalidError, RequestError
from coordd_agent.services.registrations import (
    MAX_CHECKS,
    MAX_SERVICES,
    FileContent,
    FileDefinitions,
    LoadedFiles,
    LocalCheck,
    LocalService,
    Registrations,
    check_error,
    describe_owner,
    resume_maintenance,
    validated_checks,
    with_standalone_checks,
)

_ByFile: TypeAlias = Mapping[str, FileDefinitions]


def apply_files(
    known: Registrations, contents: Sequence[FileContent], unreadable: Iterable[str] = (), *, may_take_ids: bool = True
) -> tuple[Registrations, dict[str, str]]:
    """Replace the registrations that came from files. Return the new registrations, and the error
    of each file in `contents` that has one. With `may_take_ids`, the check ids of requests and
    containers reject no file."""
    valid: dict[str, FileDefinitions] = {}
    errors: dict[str, str] = {}
    before = known.files.accepted
    for content in contents:
        last = before.get(content.file)
        try:
            valid[content.file] = last if last is not None and last.content == content else _validated(content)
        except RequestError as error:
            errors[content.file] = error.text
    invalid = {*errors, *unreadable}
    previous = {file: before[file] for file in before if file in valid or file in invalid}
    other_services = {"", *(key for key, service in known.services.items() if not service.file)}
    requested = {} if may_take_ids else {key: check for key, check in known.checks.items() if not check.file}
    accepted, conflicts = _accept(previous, valid, other_services, requested)
    changed = _merge(known, accepted, invalid | conflicts.keys())
    errors |= conflicts
    existing = {"", *changed.services}
    for file, definitions in valid.items():
        if file not in errors and (orphan := _orphan_error(definitions, existing)):
            errors[file] = orphan
    return changed, errors


def restore_files(known: Registrations, contents: Iterable[FileContent]) -> Registrations:
    """Add the contents that the previous run accepted to the saved registrations, without replacing any.
    `apply_files` must follow, and keeps only the contents of the files that it rejects."""
    accepted: dict[str, FileDefinitions] = {}
    for content in contents:
        with suppress(RequestError):  # an earlier release may have accepted more
            accepted[content.file] = _validated(content)
    services: dict[str, LocalService] = {}
    checks: dict[str, LocalCheck] = {}
    for definitions in accepted.values():
        overridden = definitions.services.keys() & known.services.keys()
        services |= definitions.services
        checks |= {key: check for key, check in definitions.checks.items() if check.service_id not in overridden}
        checks |= {check.spec.id: check for check in definitions.standalone}
    return replace(
        known, services={**services, **known.services}, checks={**checks, **known.checks}, files=LoadedFiles(accepted)
    )


def _validated(content: FileContent) -> FileDefinitions:
    """Raises: InvalidError, ConflictError."""
    file = content.file
    services: dict[str, LocalService] = {}
    inline: list[LocalCheck] = []
    for service in content.services:
        key = service.definition.id
        specs = validated_checks(service.definition, service.checks, service.later, any_target=True)
        if key in services:
            raise ConflictError(f"two services in this file have the id {key}: ids must be unique")
        services[key] = LocalService(service.definition, file, service.token, service.later)
        inline += [LocalCheck(spec, key, file) for spec in specs.values()]
    standalone = []
    for check in content.checks:
        if error := check_error(check.spec, any_target=True):
            raise InvalidError(f"check {check.spec.id}: {error}")
        standalone.append(LocalCheck(check.spec, check.service_id, file))
    checks: dict[str, LocalCheck] = {}
    for check in inline + standalone:
        if check.spec.id in checks:
            raise ConflictError(_in_use(checks[check.spec.id]))
        checks[check.spec.id] = check
    return FileDefinitions(content, services, checks, tuple(standalone))


# --- which contents apply ---------------------------------------------------------------------------------------------


def _accept(
    accepted: _ByFile, pending: _ByFile, other_services: Set[str], requested: Mapping[str, LocalCheck]
) -> tuple[_ByFile, dict[str, str]]:
    """Return the content that applies for each file, and the errors of the rejected files."""
    while True:
        candidates, errors = pending, dict[str, str]()
        # A rejected file falls back to its previous content, which can conflict with other candidates.
        while (
            more := _id_conflicts(accepted, candidates)
            or _lossy_edits(accepted, candidates, other_services)
            or _taken_checks(accepted, candidates, other_services, requested)
        ):
            errors |= more
            candidates = {file: definitions for file, definitions in candidates.items() if file not in more}
        accepted = {**accepted, **candidates}
        if not (candidates and errors):
            return accepted, errors
        # A file may have lost to one that was rejected later. A second reload must not differ.
        pending = {file: definitions for file, definitions in pending.items() if file in errors}


def _id_conflicts(accepted: _ByFile, candidates: _ByFile) -> dict[str, str]:
    """Return an error for each candidate that adds an id of another file."""
    services: dict[str, LocalService] = {}
    checks: dict[str, LocalCheck] = {}
    for file, previous in accepted.items():
        current = candidates.get(file, previous)
        for key in previous.services.keys() & current.services.keys():
            services[key] = current.services[key]
        for key in previous.checks.keys() & current.checks.keys():
            checks[key] = current.checks[key]
    errors = {}
    for file, current in candidates.items():
        if taken := [key for key in current.services if key in services and services[key].file != file]:
            errors[file] = f"service {taken[0]} is defined in {services[taken[0]].file} too"
        elif taken := [key for key in current.checks if key in checks and checks[key].file != file]:
            errors[file] = _in_use(checks[taken[0]])
        else:
            services |= current.services
            checks |= current.checks
    return errors


def _taken_checks(
    accepted: _ByFile, candidates: _ByFile, other_services: Set[str], requested: Mapping[str, LocalCheck]
) -> dict[str, str]:
    """Return an error for each candidate that adds the id of a requested check for another service."""
    from_files = {key for current in {**accepted, **candidates}.values() for key in current.services}
    staying = {
        key for file, old in accepted.items() for key in old.services if key in candidates.get(file, old).services
    }
    # A service that a file replaces loses its checks anyway, and one that moves would vanish with a rejection.
    keeping_checks = (other_services - from_files) | (staying - other_services)
    return {
        file: _in_use(owner)
        for file, current in candidates.items()
        for key, check in current.checks.items()
        if (owner := requested.get(key))
        and owner.service_id in keeping_checks
        and owner.service_id != check.service_id
        and not (file in accepted and key in accepted[file].checks)
    }


def _lossy_edits(accepted: _ByFile, candidates: _ByFile, other_services: Set[str]) -> dict[str, str]:
    """Return an error for each candidate that leaves a check without a service, and removes a definition."""
    existing = {*other_services, *(key for current in {**accepted, **candidates}.values() for key in current.services)}
    return {
        file: error
        for file, current in candidates.items()
        if file in accepted
        and (error := _orphan_error(_without_earlier_checks(current, accepted[file]), existing))
        and not _ids(accepted[file], existing) <= _ids(current, existing)
    }


def _without_earlier_checks(current: FileDefinitions, previous: FileDefinitions) -> FileDefinitions:
    """Leave out the standalone checks that the file already had for the same service from elsewhere."""
    earlier = {
        (check.spec.id, check.service_id) for check in previous.standalone if check.service_id not in previous.services
    }
    added = (check for check in current.standalone if (check.spec.id, check.service_id) not in earlier)
    return replace(current, standalone=tuple(added))


def _ids(definitions: FileDefinitions, existing: Set[str]) -> set[str | tuple[str, str]]:
    """Return the service ids, and the id and service id of each check whose service exists."""
    checks = ((key, check.service_id) for key, check in definitions.checks.items() if check.service_id in existing)
    return {*definitions.services, *checks}


def _orphan_error(definitions: FileDefinitions, existing: Set[str]) -> str | None:
    for check in definitions.standalone:
        if check.service_id not in existing:
            return f"check {check.spec.id} belongs to service {check.service_id}, which is not registered"
    return None


def _in_use(check: LocalCheck) -> str:
    return f"check id {check.spec.id} is in use by {describe_owner(check)} too"


# --- the resulting registrations --------------------------------------------------------------------------------------


def _merge(known: Registrations, accepted: _ByFile, rejected: Collection[str]) -> Registrations:
    """Return the registrations with the files' definitions. Requests keep their changes to the
    definitions of a rejected file."""
    reloaded = [definitions for file, definitions in accepted.items() if file not in rejected]
    services = {key: service for key, service in known.services.items() if not service.file or service.file in rejected}
    # A new object counts as a new registration, which restarts the timer of a critical service.
    from_files = {key: replace(service) for definitions in reloaded for key, service in definitions.services.items()}
    replaced = services.keys() & from_files.keys()
    services |= from_files
    existing = {"", *services}
    retained = {
        key: check
        for key, check in {**known.orphaned_checks, **known.checks}.items()
        if (check.file in rejected and check.service_id in existing)
        or (not check.file and check.service_id not in replaced)
    }
    checks = {key: check for key, check in retained.items() if check.service_id in existing}
    checks |= {
        key: check
        for definitions in reloaded
        for key, check in definitions.checks.items()
        if check.service_id in existing
    }
    maintenance = {**known.orphaned_maintenance, **known.maintenance}
    changed = Registrations(
        services,
        checks,
        {key: reason for key, reason in maintenance.items() if key in existing},
        known.kept_maintenance,
        LoadedFiles(accepted, tuple(sorted(rejected)), _standalone_by_service(accepted)),
        restarts=known.restarts,
    )
    changed = resume_maintenance(changed, {key for key, service in services.items() if service.file})
    if not rejected:
        return changed
    changed = with_standalone_checks(changed, replaced | (services.keys() - known.services.keys()))
    # Any absent service may be in a rejected file whose last accepted content is unknown.
    orphans = {key: check for key, check in retained.items() if key not in changed.checks}
    absent = {key: reason for key, reason in maintenance.items() if key not in existing}
    return replace(
        changed, orphaned_checks=_newest(orphans, MAX_CHECKS), orphaned_maintenance=_newest(absent, MAX_SERVICES)
    )


def _standalone_by_service(accepted: _ByFile) -> dict[str, dict[str, LocalCheck]]:
    by_service: dict[str, dict[str, LocalCheck]] = {}
    for definitions in accepted.values():
        for check in definitions.standalone:
            by_service.setdefault(check.service_id, {})[check.spec.id] = check
    return by_service


def _newest[T](rows: Mapping[str, T], count: int) -> dict[str, T]:
    return dict(islice(rows.items(), max(0, len(rows) - count), None))
