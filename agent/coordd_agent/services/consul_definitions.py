"""Converts Consul service definitions from `services.d/` and the HTTP API.

Raises `JsonError` for malformed input and `InvalidError` for invalid definitions, with Consul's
messages, which clients may match on.
"""

import logging
import re
from collections.abc import Mapping
from ipaddress import ip_address
from typing import Any

import msgspec

from coordd.errors import InvalidError
from coordd.messages.command import ServiceDefinition
from coordd.messages.named_ports import ServicePort, default_port, usable
from coordd.messages.validation import MAX_PORT, MAX_WEIGHT, is_unspecified
from coordd.services.service import PORTS, Described
from coordd_agent.services.consul_checks import ConsulCheck, ServiceCheck, to_service_checks
from coordd_agent.services.consul_fields import AgentServiceInput, read
from coordd_agent.services.registrations import ServiceWithChecks, require_check_count

log = logging.getLogger(__name__)

MESH_KINDS = ("connect-proxy", "mesh-gateway", "terminating-gateway", "ingress-gateway", "api-gateway")
_META_KEYS, _META_KEY_LENGTH, _META_VALUE_LENGTH = 64, 128, 512
_META_KEY = re.compile(r"[A-Za-z0-9_-]+")


class NamedPort(msgspec.Struct, frozen=True, rename="pascal"):
    name: str = ""
    port: int = 0
    default: bool = False


class ConsulService(AgentServiceInput, msgspec.Struct, frozen=True, rename="pascal"):
    kind: str = ""
    socket_path: str = ""
    check: ServiceCheck | None = None
    checks: list[ServiceCheck] = []
    token: str = ""
    proxy: Any = None
    connect: dict[str, Any] = {}
    ports: list[NamedPort] = []
    namespace: str = ""
    partition: str = ""


def _snake_case(*shapes: type[msgspec.Struct]) -> dict[str, str]:
    names = {field.name: field.encode_name for shape in shapes for field in msgspec.structs.fields(shape)}
    return {name: encoded for name, encoded in names.items() if name != encoded.lower()}


FILE_ALIASES: Mapping[str, str] = _snake_case(ConsulService, ServiceCheck, ConsulCheck) | {"id": "CheckID"}
"""The spelling of fields in service files, for example `tls_skip_verify` → `TLSSkipVerify`."""
REQUEST_ALIASES: Mapping[str, str] = {
    name: FILE_ALIASES[name]
    for name in (
        "deregister_critical_service_after",
        "disable_redirects",
        "docker_container_id",
        "enable_tag_override",
        "grpc_use_tls",
        "h2ping_use_tls",
        "script_args",
        "service_id",
        "tagged_addresses",
        "tls_server_name",
        "tls_skip_verify",
    )
}
"""The subset of those spellings that the HTTP API accepts too."""


# --- services ---------------------------------------------------------------------------------------------------------


def to_service(consul_service: ConsulService) -> ServiceWithChecks:
    """Convert a service with its checks. Raises: InvalidError."""
    described = with_named_ports(read(consul_service), consul_service.ports)
    service = with_valid_ports(described.definition)
    if not service.name:
        raise InvalidError("Missing service name")
    if is_unspecified(service.address):
        raise InvalidError("Invalid service address")
    if error := weights_error(service):
        raise InvalidError(f"Invalid Weights: {error}")
    if error := meta_error(service.meta):
        raise InvalidError(f"Invalid Service Meta: {error}")
    if consul_service.kind in MESH_KINDS:
        raise InvalidError(f"Kind {consul_service.kind} can't be registered: coordd has no service mesh")
    if consul_service.connect:
        log.warning("service %.256s is registered without its Connect settings: coordd has no service mesh", service.id)
    single = consul_service.check
    checks = [single] if single and msgspec.structs.replace(single, service_id="") != ServiceCheck() else []
    checks += consul_service.checks
    require_check_count(service.id, len({check.check_id or number for number, check in enumerate(checks)}))
    specs = {spec.id: spec for spec in to_service_checks(service.id, checks)}  # for duplicate ids, the last check wins
    definition = msgspec.structs.replace(service, tagged_addresses=_with_own_address(service))
    return ServiceWithChecks(definition, tuple(specs.values()), consul_service.token, described.later)


def with_named_ports(described: Described, given: list[NamedPort]) -> Described:
    """Add the named ports. Input that Consul refuses only gets a warning, because earlier releases
    accepted it."""
    if not given:
        return described
    service = with_default_port(described.definition, given)
    ports, problem = usable(_converted(given))
    if problem:
        log.warning("service %.256s: a part of Ports is ignored: %s", service.name, problem)
    elif service.port != default_port(ports):
        log.warning("service %.256s: Port %d is used instead of the default of Ports", service.name, service.port)
    if not ports:
        return Described(service, described.later)
    return Described(service, {**described.later, PORTS.name: tuple(port.encode() for port in ports)})


def _converted(ports: list[NamedPort]) -> list[ServicePort]:
    return [ServicePort(named.name, named.port, named.default) for named in ports]


def with_default_port(service: ServiceDefinition, ports: list[NamedPort]) -> ServiceDefinition:
    """If the service has no port, give it its default named port, or else the first one."""
    return msgspec.structs.replace(service, port=service.port or default_port(_converted(ports)))


def with_valid_ports(service: ServiceDefinition) -> ServiceDefinition:
    """Replace invalid ports with 0. Some clients send -1 for "no port"."""
    if not 0 <= service.port <= MAX_PORT:
        log.warning("service %.256s: invalid port %d; registered without a port", service.name, service.port)
    tagged = {name: (address, _valid_or_zero(port)) for name, (address, port) in service.tagged_addresses.items()}
    return msgspec.structs.replace(service, port=_valid_or_zero(service.port), tagged_addresses=tagged)


def _valid_or_zero(port: int) -> int:
    return port if 0 <= port <= MAX_PORT else 0


def weights_error(service: ServiceDefinition) -> str | None:
    if service.weight_passing < 1:
        return "Passing must be greater than 0"
    if service.weight_warning < 0:
        return "Warning must be greater or equal than 0"
    if max(service.weight_passing, service.weight_warning) > MAX_WEIGHT:
        return f"DNS Weight must be between 0 and {MAX_WEIGHT}"
    return None


def meta_error(meta: Mapping[str, str], *, reserved: bool = False) -> str | None:
    """Return Consul's message if the metadata is invalid. `reserved` allows keys that Consul sets
    itself."""
    if len(meta) > _META_KEYS:
        return f"Node metadata cannot contain more than {_META_KEYS} key/value pairs"
    for key, value in meta.items():
        error = None
        if not key:
            error = "Key cannot be blank"
        elif not _META_KEY.fullmatch(key):
            error = "Key contains invalid characters"
        elif len(key) > _META_KEY_LENGTH:
            error = f"Key is too long (limit: {_META_KEY_LENGTH} characters)"
        elif key.startswith("consul-") and not reserved:
            error = "Key prefix 'consul-' is reserved for internal use"
        elif len(value) > _META_VALUE_LENGTH:
            error = f"Value is too long (limit: {_META_VALUE_LENGTH} characters)"
        if error is not None:
            return f"Couldn't load metadata pair ('{key}', '{value}'): {error}"
    return None


def tagged_address_error(service: ServiceDefinition) -> str | None:
    """Return Consul's message if an address does not match its name, such as an IPv6 address named
    `lan_ipv4`. Consul does not check `wan_ipv6`."""
    for name, family in (("lan_ipv4", 4), ("wan_ipv4", 4), ("lan_ipv6", 6)):
        address, _ = service.tagged_addresses.get(name, ("", 0))
        if name in service.tagged_addresses and _family(address) != family:
            return f'Service tagged address "{name}" must be a valid ipv{family} address'
    return None


def _family(address: str) -> int | None:
    """Return 4 or 6, or None for a host name."""
    try:
        return ip_address(address).version
    except ValueError:
        return None


def _with_own_address(service: ServiceDefinition) -> dict[str, tuple[str, int]]:
    """Return the tagged addresses, with the service's own if that is an IP address."""
    if (family := _family(service.address)) is None:
        return service.tagged_addresses
    return {f"{net}_ipv{family}": (service.address, service.port) for net in ("lan", "wan")} | service.tagged_addresses
