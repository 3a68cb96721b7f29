"""Reads the files of `services_dir`: `*.toml`, and Consul's definitions in `*.json` and `*.hcl`."""

import codecs
import difflib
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
from coordd.settings.hcl import merge_pairs, read_hcl, read_json
from coordd_agent.services.consul_checks import Check, ConsulCheck, to_check
from coordd_agent.services.consul_definitions import (
    FILE_ALIASES,
    MESH_KINDS,
    ConsulService,
    tagged_address_error,
    to_service,
)
from coordd_agent.services.consul_json import JsonError, convert
from coordd_agent.services.registrations import FileContent, LocalCheck, ServiceWithChecks
from coordd_agent.settings import ServicesFile, ServiceTable

log = logging.getLogger(__name__)


class Files(NamedTuple):
    contents: list[FileContent]
    """The contents of the readable files, sorted by name."""
    errors: dict[str, str]


def read_files(directory: Path | None) -> Files:
    """Read all definitions in a directory. Raises: ConfigError if the directory can't be read."""
    return read_all(definition_files(directory))


def definition_files(directory: Path | None) -> list[Path]:
    """Return the definition files in a directory. Hidden files and unknown extensions are skipped,
    because editors and package managers leave those behind. Raises: ConfigError if the directory
    can't be read."""
    try:
        paths = list(directory.iterdir()) if directory is not None else []
    except OSError as error:
        raise ConfigError(
            f"services_dir {directory} can't be read: {(error.strerror or str(error)).lower()}"
        ) from error
    return sorted(path for path in paths if path.suffix.lower() in _READERS and not path.name.startswith("."))


def read_all(paths: Iterable[Path]) -> Files:
    files = Files([], {})
    for path in paths:
        try:
            if _is_empty(path):
                raise ConfigError("is empty, possibly after a failed save; to remove its services, delete the file")
            if (reader := _READERS.get(path.suffix.lower())) is None:
                raise ConfigError(f"has an unknown extension; expected {', '.join(_READERS)}")
            files.contents.append(reader(path))
        except (ConfigError, OSError) as error:
            files.errors[str(path)] = str(error).removeprefix(f"{path}: ")
    return files


def _is_empty(path: Path) -> bool:
    """Return whether a file has no bytes, or only a byte order mark. Raises: ConfigError, OSError."""
    size = path.stat().st_size
    return not size or (size <= len(codecs.BOM_UTF8) and not read_text(path, "text"))


# --- TOML files - -----------------------------------------------------------------------------------------------------


def _read_toml(path: Path) -> FileContent:
    content = load(ServicesFile, path)
    checks = tuple(LocalCheck(spec_of(check)) for check in content.checks)
    return FileContent(str(path), tuple(map(from_table, content.services)), checks)


def from_table(table: ServiceTable) -> ServiceWithChecks:
    values = {field.name: getattr(table, field.name) for field in SERVICE if field.is_native}
    definition, later = describe(values)
    return ServiceWithChecks(definition, tuple(spec_of(check) for check in table.checks), later=later)


# --- Consul's files ---------------------------------------------------------------------------------------------------

_PARTS: Mapping[str, type[ConsulService | ConsulCheck]] = {
    "service": ConsulService,
    "services": ConsulService,
    "check": ConsulCheck,
    "checks": ConsulCheck,
}

_MAX_KEY_LENGTH = 256
"""The line of a longer key is not searched, which would take quadratic time."""
_NAMED = re.compile(r"\S+(?= = | is not a known)")


def _read_json(path: Path) -> FileContent:
    try:
        return _definitions(path, read_json(read_text(path, "JSON")))
    except ValueError as error:
        raise ConfigError(f"{path}: is not valid JSON: {error}") from error


def _read_hcl(path: Path) -> FileContent:
    try:
        return _definitions(path, read_hcl(read_text(path, "HCL"), join_lists=True))
    except ValueError as error:
        raise ConfigError(f"{path}: is not valid HCL: {error}") from error


def _definitions(path: Path, document: Any) -> FileContent:
    """Convert a file of Consul definitions. Other Consul agent settings are ignored with a
    warning."""
    if not isinstance(document, Mapping):
        raise ConfigError(f"{path}: must be an object with service, services, check or checks")
    parts = _lowercase_keys(document)
    if "name" in parts and not parts.keys() & _PARTS:
        raise ConfigError(f'{path}: a definition must be wrapped in its type, as in {{"service": {{"name": …}}}}')
    misspelled = tuple(key for key in parts if key not in _PARTS and _looks_like_definition(key, parts[key]))
    if others := sorted(parts.keys() - {*_PARTS, *misspelled}):
        log.warning("%s: only services and checks are read; ignoring %s", path, ", ".join(others))
    services: list[ServiceWithChecks] = []
    checks: list[LocalCheck] = []
    for part, shape in _PARTS.items():
        for location, definition in _each(part, parts.get(part)):
            try:
                parsed = convert(definition, shape, aliases=FILE_ALIASES, lists_of_one=True)
                if isinstance(parsed, ConsulService) and parsed.kind in MESH_KINDS:
                    log.warning("%s: %s is skipped: there is no service mesh for a %s", path, location, parsed.kind)
                    continue
                if ignored := _ignored_fields(parsed):
                    log.warning("%s: %s: ignoring %s", path, location, ", ".join(ignored))
                if isinstance(parsed, ConsulService):
                    services.append(_registrable(parsed))
                else:
                    named = msgspec.structs.replace(parsed, name=parsed.name or parsed.id)
                    checks.append(LocalCheck(to_check(named), parsed.service_id))
            except JsonError as error:
                raise ConfigError(f"{path}: {location}: {error.in_file}{_line(path, error.in_file)}") from error
            except InvalidError as error:
                raise ConfigError(f"{path}: {location}: {error}") from error
    return FileContent(str(path), tuple(services), tuple(checks), misspelled)


def _looks_like_definition(key: str, value: Any) -> bool:
    """Only blocks count, because Consul has settings such as `server` and `check_update_interval`."""
    if not isinstance(value, Mapping | list):
        return False
    return any(part in key for part in _PARTS) or bool(difflib.get_close_matches(key, _PARTS, cutoff=0.75))


def _ignored_fields(definition: ConsulService | ConsulCheck) -> list[str]:
    """Return the fields of a definition that have an effect in Consul, but none here."""
    ignored = [name for name in ("namespace", "partition") if getattr(definition, name) not in ("", "default")]
    checks: Iterable[Check | None]
    if isinstance(definition, ConsulService):
        ignored += [name for name in ("kind", "socket_path", "proxy") if getattr(definition, name)]
        checks = (definition.check, *definition.checks)
    else:
        ignored += ["token"] if definition.token else []
        checks = (definition,)
    return ignored + (["output_max_size"] if any(check and check.output_max_size for check in checks) else [])


def _line(path: Path, message: str) -> str:
    """Return " (line 3)" if the key in the error message appears in only one line, or ""."""
    named = _NAMED.match(message)
    key = re.sub(r"\[\d*\]|_", "", named[0].rpartition(".")[2]).lower() if named else ""
    if len(key) > _MAX_KEY_LENGTH:
        return ""
    written = re.compile(rf"(?<![a-z]){re.escape(key)}[:={{]")
    lines = read_text(path, "text").lower().split("\n")
    numbers = [number for number, line in enumerate(lines, 1) if written.search(re.sub(r"[\"_\s]", "", line))]
    return f" (line {numbers[0]})" if key and len(numbers) == 1 else ""


def _registrable(consul_service: ConsulService) -> ServiceWithChecks:
    """Convert and validate a service. Raises: InvalidError."""
    service = to_service(consul_service)
    if error := tagged_address_error(service.definition):
        raise InvalidError(error)
    return service


def _each(part: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Yield each definition in a field, with its location for error messages. Both singular and
    plural fields accept an object or a list, because repeated HCL blocks become a list."""
    is_list = isinstance(value, list)
    for number, definition in enumerate(_as_list(value)):
        yield f"{part}[{number}]" if is_list else part, _as_in_requests(definition)


def _lowercase_keys(document: Mapping[str, Any]) -> dict[str, Any]:
    """Lowercase the object's keys. Raises: ValueError for a duplicate key."""
    return merge_pairs((name.lower(), value) for name, value in document.items())


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [] if value is None else [value]


def _as_in_requests(definition: Any) -> Any:
    """Convert a file's definition to the form used in requests. In files, `checks` and `check`
    merge into one list in that order, a single block is a list of one, and missing weights default to 1."""
    if not isinstance(definition, Mapping):
        return definition
    fitted = _with_units(_lowercase_keys(definition))
    special = {key: fitted.pop(key) for key in ("check", "checks", "weights") if key in fitted}
    if checks := _as_list(special.get("checks")) + _as_list(special.get("check")):
        fitted["checks"] = [
            _with_units(_lowercase_keys(check)) if isinstance(check, Mapping) else check for check in checks
        ]
    if isinstance(fitted.get("ports"), Mapping):
        fitted["ports"] = [fitted["ports"]]
    weights = special.get("weights")
    if isinstance(weights, list) and len(weights) == 1:
        weights = weights[0]
    if isinstance(weights, Mapping):
        weights = {"passing": 1, "warning": 1, **_lowercase_keys(weights)}
    return {**fitted, "weights": weights} if weights else fitted


def _with_units(check: Mapping[str, Any]) -> dict[str, Any]:
    """Add units to bare durations. `ttl = 30` means seconds, but a million or more means
    nanoseconds, as in requests."""
    return {
        key: f"{value}s" if key in _DURATION_KEYS and type(value) in (int, float) and 0 < value < _MIN_NS else value
        for key, value in check.items()
    }


_DURATION_KEYS = ("interval", "timeout", "ttl", "deregister_critical_service_after", "deregistercriticalserviceafter")
_MIN_NS = 10**6
"""One millisecond. No check uses a shorter duration."""
_READERS: dict[str, Callable[[Path], FileContent]] = {".toml": _read_toml, ".json": _read_json, ".hcl": _read_hcl}
