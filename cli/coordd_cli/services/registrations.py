"""Refuse or report what `services register` removes from the service that it replaces."""

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

from msgspec.structs import asdict

from coordd.client.request_types import expect
from coordd.errors import ConflictError, CoorddError
from coordd.messages.client import ReadResult
from coordd.messages.command import CheckDefinition
from coordd.messages.local import ListLocalChecks, ListLocalServices, LocalBody, RegisterService
from coordd.messages.named_ports import ports_error, ports_of
from coordd.messages.query import Checks, Registered
from coordd.services.check_kinds import SETTINGS
from coordd.services.service import PORTS, SERVICE, with_defaults
from coordd_cli.core import losses
from coordd_cli.core.call import Call, UsageError
from coordd_cli.services.registration_options import flag

_CHECK_FIELDS = {"interval_ms": "interval", "timeout_ms": "timeout", "notes": "notes"}
"""The settings of a check that an agent reports, with their names in `CheckDefinition`."""
DROPPABLE = ("checks", "port", "address")
"""The parts without which clients are sent to a dead instance, or to the wrong place."""


class _Loss(NamedTuple):
    name: str
    options: list[str]
    """The words of the command line that restore it."""


@contextmanager
def of_service(call: Call, request: RegisterService, given: Mapping[str, Any], drop: Collection[str]) -> Iterator[None]:
    """Refuse a request that loses one of `DROPPABLE` which `drop` does not name, and warn after the block of
    other losses. `given` has the options of `services register`. Raises: CoorddError."""
    if unknown := [part for part in drop if part not in DROPPABLE]:
        raise UsageError(f"invalid --drop {unknown[0]}: expected checks, port or address")
    service_id = request.service.id
    old = _fields(call, service_id)
    old_checks = _checks(call, service_id) if old else {}
    _require_kept(request, old, old_checks, drop)
    yield
    with suppress(CoorddError):  # the service is registered, so the command has succeeded
        if not old or not (new := _fields(call, service_id)):
            return
        subject = f"service {service_id}"
        lost = _lost_fields(call, subject, old | {part: new[part] for part in drop if part in new}, new, given)
        for check in _checks(call, service_id).values():
            if (before := old_checks.get(check.id)) and before.type == check.type:
                lost += _lost_settings(before, check, given)
        options = [word for each in lost for word in each.options]
        losses.warn(call, subject, [each.name for each in lost], losses.repeat_with(*options))


def _require_kept(
    request: RegisterService, old: Mapping[str, Any], old_checks: Collection[str], drop: Collection[str]
) -> None:
    """Raises: ConflictError."""
    lost = {
        part: f"its {part} {old[part]}"
        for part in ("port", "address")
        if old.get(part) and not getattr(request.service, part)
    }
    if len(old_checks) > len(request.checks):
        lost["checks"] = f"{'some of ' if request.checks else ''}its checks ({', '.join(old_checks)})"
    if unnamed := {part: text for part, text in lost.items() if part not in drop}:
        options = " ".join(f"--drop {part}" for part in unnamed)
        several = "; only a file or the HTTP API can give several checks" if len(old_checks) > 1 else ""
        raise ConflictError(
            f"service {request.service.id} would lose {' and '.join(unnamed.values())}, so nothing was changed: "
            f"a registration replaces the whole instance, so give all its options again, or add {options}{several}"
        )


def _lost_fields(
    call: Call, subject: str, old: Mapping[str, Any], new: Mapping[str, Any], given: Mapping[str, Any]
) -> list[_Loss]:
    """Return the lost fields that their own option restores, and warn of each other one."""
    lost = []
    for field in SERVICE:
        value = old[field.name]
        if value == new[field.name] or (given.get(f"service_{field.name}") or None) != (field.setting.default or None):
            continue
        if field.name == "port" and new[PORTS.name]:
            ports = ports_of(new)  # they determine the port
            if value and not old[PORTS.name] and not any(port.default for port in ports):
                advice = losses.repeat_with(flag(PORTS), f"main={value}=default")
                losses.warn(call, subject, [f"its port {value}"], advice)
        elif field is PORTS and ports_error(value, new["port"] or old["port"]):
            advice = f"to keep them, give every port with {flag(PORTS)}, and omit --port"
            losses.warn(call, subject, [f"its ports {', '.join(value)}"], advice)
        elif field.is_native:
            lost.append(_Loss(f"its {field.name}", _options(flag(field), value)))
        else:
            losses.warn(call, subject, [f"its {field.name} {value}"], "only the HTTP API can restore that")
    return lost


def _lost_settings(old: CheckDefinition, new: CheckDefinition, given: Mapping[str, Any]) -> Iterator[_Loss]:
    for setting, name in _CHECK_FIELDS.items():
        field, value = SETTINGS[setting], getattr(old, name)
        if value not in ("", getattr(new, name)) and given[f"check_{setting}"] == field.setting.default:
            yield _Loss(f"its check's {name}", [flag(field), value])


def _options(option: str, value: object) -> list[str]:
    if value is True:
        return [option]
    if isinstance(value, dict):
        value = [f"{key}={item}" for key, item in value.items()]
    return [word for item in (value if isinstance(value, list | tuple) else [value]) for word in (option, str(item))]


def _read[T](call: Call, request: LocalBody, kind: type[T]) -> T:
    """Read without the note about filtered results: a token can't replace a service that it can't read."""
    return expect(call.link.local(request, ReadResult).value, kind)


def _fields(call: Call, service_id: str) -> dict[str, Any]:
    """Return a service's fields by name, or nothing if there is none that the caller could replace."""
    for entry in _read(call, ListLocalServices(with_owners=True, service_id=service_id), Registered).services:
        if entry.service.id == service_id and not entry.file:
            ports = tuple(port.encode() for port in ports_of(entry.later))
            return asdict(entry.service) | with_defaults(entry.later) | {PORTS.name: ports}
    return {}


def _checks(call: Call, service_id: str) -> dict[str, CheckDefinition]:
    """Return the checks that a registration of the service replaces, by id."""
    checks = _read(call, ListLocalChecks(service_id, only_requested=True), Checks).checks
    # An agent of 0.10 ignores `only_requested`.
    return {info.check.id: info.check for info in checks if info.check.type != "maintenance"}
