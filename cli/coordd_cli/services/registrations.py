"""Report what `services register` removes from the service that it replaces."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

from msgspec.structs import asdict

from coordd.errors import CoorddError
from coordd.messages.client import ReadResult
from coordd.messages.command import CheckDefinition
from coordd.messages.local import ListLocalChecks, ListLocalServices, LocalBody
from coordd.messages.named_ports import ports_error, ports_of
from coordd.messages.query import Checks, Registered
from coordd.services.check_kinds import SETTINGS
from coordd.services.service import PORTS, SERVICE, with_defaults
from coordd_cli.core import losses
from coordd_cli.core.call import Call
from coordd_cli.core.connect import Link
from coordd_cli.services.registration_options import flag

_CHECK_FIELDS = {"interval_ms": "interval", "timeout_ms": "timeout", "notes": "notes"}
"""The settings of a check that an agent reports, with their names in `CheckDefinition`."""


class _Loss(NamedTuple):
    name: str
    options: list[str]
    """The words of the command line that restore it."""


@contextmanager
def of_service(call: Call, service_id: str, given: Mapping[str, Any]) -> Iterator[None]:
    """Warn after the block of the fields and checks that the service has lost. `given` has the
    options of `services register`."""
    old = _fields(call.link, service_id)
    old_checks = _checks(call.link, service_id) if old else {}
    yield
    if not old or not (new := _fields(call.link, service_id)):
        return
    subject = f"service {service_id}"
    lost = _lost_fields(call, subject, old, new, given)
    new_checks = _checks(call.link, service_id)
    if old_checks is None or new_checks is None:
        old_checks = new_checks = {}
    removed = []
    for check in old_checks.values():
        kept = new_checks.get(check.id)
        if kept is None or kept.type != check.type:
            removed.append(f"the {check.type} check {check.id}")
        else:
            lost += _lost_settings(check, kept, given)
    options = [word for each in lost for word in each.options]
    losses.warn(call, subject, [each.name for each in lost], losses.repeat_with(*options))
    losses.warn(call, subject, removed, "a registration replaces the checks, so register the service with them again")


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


def _read(link: Link, request: LocalBody) -> object:
    with suppress(CoorddError):
        return link.local(request, ReadResult, losses.READ_TIMEOUT_S).value
    return None


def _fields(link: Link, service_id: str) -> dict[str, Any]:
    """Return a service's fields by name, or nothing if it is unknown or can't be read."""
    reply = _read(link, ListLocalServices(with_owners=True))
    for entry in reply.services if isinstance(reply, Registered) else ():
        if entry.service.id == service_id:
            ports = tuple(port.encode() for port in ports_of(entry.later))
            return asdict(entry.service) | with_defaults(entry.later) | {PORTS.name: ports}
    return {}


def _checks(link: Link, service_id: str) -> dict[str, CheckDefinition] | None:
    """Return the checks of a service by id, or None if they can't be read."""
    reply = _read(link, ListLocalChecks(service_id))
    if not isinstance(reply, Checks):
        return None
    return {info.check.id: info.check for info in reply.checks if info.check.service_id == service_id}
