"""Reads the files of `services_dir`: `*.toml`, and Consul's definitions in `*.json` and `*.hcl`."""

import logging
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from coordd.errors import ConfigError, InvalidError
from coordd.services.check_kinds import spec_of
from coordd.services.service import SERVICE, describe
from coordd.settings.config import load, read_text
from coordd.settings.hcl import collected, read_hcl, read_json
from coordd_agent.services.consul_checks import ConsulCheck, to_check
from coordd_agent.services.consul_definitions import (
    IN_FILES,
    MESH_KINDS,
    ConsulService,
    tagged_address_fault,
    to_service,
)
from coordd_agent.services.consul_json import JsonError, convert
from coordd_agent.services.registrations import FileContent, LocalCheck, ServiceWithChecks
from coordd_agent.settings import ServicesFile, ServiceTable

log = logging.getLogger(__name__)


class Files(NamedTuple):
    contents: list[FileContent]
    """The content of the readable files, in the order of their names."""
    faults: dict[str, str]


def read_files(directory: Path | None) -> Files:
    """Read all definitions in a folder. Raises: ConfigError if the folder can't be read."""
    return read_all(definition_files(directory))


def definition_files(directory: Path | None) -> list[Path]:
    """Return the paths of all definitions in a folder. Hidden files are left out, and those with
    other endings, as editors and package managers leave them behind. Raises: ConfigError if the
    folder can't be read."""
    try:
        found = list(directory.iterdir()) if directory is not None else []
    except OSError as error:
        raise ConfigError(
            f"services_dir {directory} can't be read: {(error.strerror or str(error)).lower()}"
        ) from error
    return sorted(path for path in found if path.suffix.lower() in _READERS and not path.name.startswith("."))


def read_all(paths: Iterable[Path]) -> Files:
    files = Files([], {})
    for path in paths:
        try:
            if not path.stat().st_size:
                raise ConfigError("is empty, as after a save that failed; remove the file if its services are to go")
            if (reader := _READERS.get(path.suffix.lower())) is None:
                raise ConfigError(f"is no {', '.join(_READERS)} file")
            files.contents.append(reader(path))
        except (ConfigError, OSError) as error:
            files.faults[str(path)] = str(error).removeprefix(f"{path}: ")
    return files


# --- our own form -----------------------------------------------------------------------------------------------------


def _read_toml(path: Path) -> FileContent:
    content = load(ServicesFile, path)
    checks = tuple(LocalCheck(spec_of(one)) for one in content.checks)
    return FileContent(str(path), tuple(map(from_table, content.services)), checks)


def from_table(table: ServiceTable) -> ServiceWithChecks:
    values = {field.name: getattr(table, field.name) for field in SERVICE if field.by_hand}
    definition, later = describe(values)
    return ServiceWithChecks(definition, tuple(spec_of(one) for one in table.checks), later=later)


# --- Consul's -----------------------------------------------------------------------------------------------------------

_PARTS: Mapping[str, type[ConsulService | ConsulCheck]] = {
    "service": ConsulService,
    "services": ConsulService,
    "check": ConsulCheck,
    "checks": ConsulCheck,
}

_NAMED = re.compile(r"\S+(?= = | is not a known)")


def _read_json(path: Path) -> FileContent:
    try:
        return _definitions(path, read_json(read_text(path, "JSON")))
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"{path}: is not valid JSON: {error}") from error


def _read_hcl(path: Path) -> FileContent:
    try:
        return _definitions(path, read_hcl(read_text(path, "HCL")))
    except ValueError as error:
        raise ConfigError(f"{path}: is not valid HCL: {error}") from error


def _definitions(path: Path, document: Any) -> FileContent:
    """Convert a file with Consul's definitions. Other settings of Consul's agent in it are ignored, with a warning."""
    if not isinstance(document, Mapping):
        raise ConfigError(f"{path}: must be an object with service, services, check or checks")
    parts = _folded(document)
    if "name" in parts and not parts.keys() & _PARTS:
        raise ConfigError(f'{path}: a definition needs a name for what it is: {{"service": {{"name": …}}}}')
    if others := sorted(parts.keys() - _PARTS):
        log.warning("%s: only services and checks are read; not read are %s", path, ", ".join(others))
    services: list[ServiceWithChecks] = []
    checks: list[LocalCheck] = []
    for part, shape in _PARTS.items():
        for place, one in _each(part, parts.get(part)):
            try:
                given = convert(one, shape, aliases=IN_FILES, lists_of_one=True)
                if isinstance(given, ConsulService) and given.kind in MESH_KINDS:
                    log.warning("%s: %s is passed over: there is no service mesh for a %s", path, place, given.kind)
                elif isinstance(given, ConsulService):
                    services.append(_registrable(given))
                else:
                    named = msgspec.structs.replace(given, name=given.name or given.id)
                    checks.append(LocalCheck(to_check(named), given.service_id))
            except JsonError as error:
                raise ConfigError(f"{path}: {place}: {error.in_file}{_line(path, error.in_file)}") from error
            except InvalidError as error:
                raise ConfigError(f"{path}: {place}: {error}") from error
    return FileContent(str(path), tuple(services), tuple(checks))


def _line(path: Path, fault: str) -> str:
    """Return " (line 3)" if the key in the error message appears in only one line, or ""."""
    named = _NAMED.match(fault)
    key = re.sub(r"\[\d*\]|_", "", named[0].rpartition(".")[2]).lower() if named else ""
    written = re.compile(rf"(?<![a-z]){re.escape(key)}[:={{]")
    lines = read_text(path, "text").lower().split("\n")
    found = [number for number, line in enumerate(lines, 1) if written.search(re.sub(r"[\"_\s]", "", line))]
    return f" (line {found[0]})" if key and len(found) == 1 else ""


def _registrable(given: ConsulService) -> ServiceWithChecks:
    """Raises: InvalidError."""
    service = to_service(given)
    if fault := tagged_address_fault(service.definition):
        raise InvalidError(fault)
    return service


def _each(part: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the definitions in a field, with their places for error messages: one object or a list,
    whatever its name is, as repeated blocks of HCL become a list."""
    several = isinstance(value, list)
    for number, one in enumerate(_as_list(value)):
        yield f"{part}[{number}]" if several else part, _as_in_requests(one)


def _folded(document: Mapping[str, Any]) -> dict[str, Any]:
    """Return the object with names in lower case. Raises: ValueError if a name appears twice."""
    return collected((name.lower(), value) for name, value in document.items())


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [] if value is None else [value]


def _as_in_requests(definition: Any) -> Any:
    """Convert a definition to the form that requests have. In files, the checks of a service form
    one list, with those under `checks` first, and a weight that is missing is 1."""
    if not isinstance(definition, Mapping):
        return definition
    fitted = _with_units(_folded(definition))
    given = {key: fitted.pop(key) for key in ("check", "checks", "weights") if key in fitted}
    if checks := _as_list(given.get("checks")) + _as_list(given.get("check")):
        fitted["checks"] = [_with_units(_folded(one)) if isinstance(one, Mapping) else one for one in checks]
    weights = given.get("weights")
    if isinstance(weights, list) and len(weights) == 1:
        weights = weights[0]
    if isinstance(weights, Mapping):
        weights = {"passing": 1, "warning": 1, **_folded(weights)}
    return {**fitted, "weights": weights} if weights else fitted


def _with_units(check: Mapping[str, Any]) -> dict[str, Any]:
    """Return the object with units added to times. `ttl = 30` means seconds; numbers from a million
    on are nanoseconds, as in requests."""
    return {
        key: f"{value}s" if key in _SPANS and type(value) in (int, float) and 0 < value < _MIN_NS else value
        for key, value in check.items()
    }


_SPANS = ("interval", "timeout", "ttl", "deregister_critical_service_after", "deregistercriticalserviceafter")
_MIN_NS = 10**6
"""A millisecond. No check has shorter times."""
_READERS: dict[str, Callable[[Path], FileContent]] = {".toml": _read_toml, ".json": _read_json, ".hcl": _read_hcl}
