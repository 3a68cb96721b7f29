"""Limits for the content of a registration. Agent and catalog use the same rules, so the servers
never refuse what an agent has accepted.

Each function returns the reason why something is refused, or None. The limits decide what a command
does on every server, and the texts are replicated as replies. So changing either needs a new
feature level.
"""

import re
from collections.abc import Iterator, Mapping
from ipaddress import ip_address
from typing import NamedTuple

import msgspec

from coordd.messages import levels
from coordd.messages.command import CheckDefinition, CheckDetails, LaterFields, ServiceDefinition, ServiceDetails
from coordd.settings.formats import is_host

NAME_LENGTH = 128
TEXT_LENGTH = 8 * 1024
MAX_OUTPUT = 8 * 1024
"""Characters of a check's output."""
MAX_META = 128
TAGS_LENGTH = 64 * 1024
"""Characters of all tags of a service together."""
MAX_PORT = MAX_WEIGHT = 65_535
ADDRESS_LENGTH = 256
_STRICT = re.compile(r"[A-Za-z0-9._-]+", re.ASCII)
_LABEL = re.compile(r"[A-Za-z0-9_-]{1,63}", re.ASCII)
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")


class _Bounds(NamedTuple):
    service_id: int
    check_id: int
    """Longer than a service's id, because the check of a service has that id in its own by default."""
    tags: int
    tag: int
    """Characters of one tag. Programs such as Traefik keep their settings in tags."""


_BOUNDS = {
    levels.FIRST: _Bounds(NAME_LENGTH, NAME_LENGTH, 128, 256),
    levels.LONG_NAMES: _Bounds(512, 640, 512, TEXT_LENGTH),
}
"""Limits by the feature level from which on they apply."""
_PRESENT = max(_BOUNDS)
CHECK_ID_LENGTH = _BOUNDS[_PRESENT].check_id


def _bounds(level: int) -> _Bounds:
    return _BOUNDS[max(since for since in _BOUNDS if since <= level)]


def name_fault(what: str, name: str, strict: bool = False, length: int = NAME_LENGTH) -> str | None:
    """Check a name: 1 to `length` characters, and no control characters. With `strict`, only
    letters, digits and - . _ are allowed."""
    if not name:
        return f"missing {what}"
    if len(name) > length:
        return f"{what} is longer than {length} characters"
    if strict and not _STRICT.fullmatch(name):
        return f"{what} {name!a} may hold only letters, digits and - . _"
    if _CONTROL.search(name):
        return f"{what} {name!a} holds control characters"
    return None


def text_fault(what: str, text: str, limit: int = TEXT_LENGTH) -> str | None:
    return f"{what} is longer than {limit} characters" if len(text) > limit else None


def address_fault(what: str, address: str) -> str | None:
    return name_fault(what, address, length=ADDRESS_LENGTH) if address else None


def host_fault(*addresses: str) -> str | None:
    """Check addresses, which must be IP addresses or host names. Empty ones are accepted."""
    wrong = next((address for address in addresses if address and not is_host(address)), None)
    return None if wrong is None else f"{wrong!a} is neither an IP address nor a host's name"


def hosts_of(service: ServiceDefinition) -> tuple[str, ...]:
    return (service.address, *(address for address, _ in service.tagged_addresses.values()))


def is_unspecified(address: str) -> bool:
    """Return whether this is 0.0.0.0 or ::, to which no client can connect. The catalog accepts them
    from older agents, but agents and APIs refuse them in new registrations."""
    try:
        return ip_address(address.removeprefix("[").removesuffix("]")).is_unspecified
    except ValueError:
        return False


def dns_fault(service: str) -> str | None:
    """Check whether DNS can find a service with this name. It may be registered all the same."""
    if _LABEL.fullmatch(service):
        return None
    return (
        f"DNS can't find {service!a}: there a service's name is one label of letters, digits, - and _, up to 63 of them"
    )


def map_fault(entries: Mapping[str, str]) -> str | None:
    if len(entries) > MAX_META:
        return f"at most {MAX_META} entries are allowed in a map"
    for name, value in entries.items():
        problem = text_fault("name of a map's entry", name, 128) or text_fault("value of a map's entry", value, 512)
        if problem is not None:
            return problem
    return None


def service_fault(service: ServiceDefinition, level: int = _PRESENT) -> str | None:
    return next((problem for problem in _service_faults(service, _bounds(level)) if problem is not None), None)


def _service_faults(service: ServiceDefinition, bounds: _Bounds) -> Iterator[str | None]:
    yield name_fault("service name", service.name)
    yield name_fault("service id", service.id, length=bounds.service_id)
    yield address_fault("service address", service.address)
    yield map_fault(service.meta)
    if len(service.tags) > bounds.tags:
        yield f"a service has at most {bounds.tags} tags"
    for tag in service.tags:
        yield text_fault("tag", tag, bounds.tag)
    if sum(map(len, service.tags)) > TAGS_LENGTH:
        yield f"the tags of a service have at most {TAGS_LENGTH} characters"
    yield _port_fault(service.port)
    for weight in (service.weight_passing, service.weight_warning):
        if not 0 <= weight <= MAX_WEIGHT:
            yield f"weight {weight} is not between 0 and {MAX_WEIGHT}"
    if len(service.tagged_addresses) > MAX_META:
        yield f"a service has at most {MAX_META} tagged addresses"
    for name, (address, port) in service.tagged_addresses.items():
        yield text_fault("name of a tagged address", name, 128)
        yield address_fault("tagged address", address)
        yield _port_fault(port)


def _port_fault(port: int) -> str | None:
    return None if 0 <= port <= MAX_PORT else f"port {port} is not between 0 and {MAX_PORT}"


def details_fault(details: ServiceDetails | LaterFields | CheckDetails) -> str | None:
    if isinstance(details, LaterFields):
        return text_fault(
            f"JSON of the later fields of a {details.thing}", msgspec.json.encode(details.values).decode()
        )
    if isinstance(details, CheckDetails):
        return text_fault("check definition", details.definition)
    return (
        text_fault("service kind", details.kind, 128)
        or text_fault("name of the service in the mesh", details.mesh_for, NAME_LENGTH)
        or text_fault("mesh definition of a service", details.mesh)
    )


def check_fault(check: CheckDefinition, level: int = _PRESENT) -> str | None:
    return next((problem for problem in _check_faults(check, _bounds(level)) if problem is not None), None)


def _check_faults(check: CheckDefinition, bounds: _Bounds) -> Iterator[str | None]:
    yield name_fault("check id", check.id, length=bounds.check_id)
    yield text_fault("check name", check.name, 512)
    yield text_fault("check output", check.output, MAX_OUTPUT)
    yield text_fault("check notes", check.notes, TEXT_LENGTH)
    for text in (check.type, check.interval, check.timeout):
        yield text_fault("check type, interval and timeout", text, 128)
