"""Translates the bodies of `/v1/catalog/register` and `/v1/catalog/deregister` into commands.

Consul accepts any text as the status of a check, with the effect of a warning. So it is stored as
`warning`.
"""

from collections.abc import Iterator
from typing import Any, ClassVar

import msgspec

from coordd.messages.command import (
    CheckDefinition,
    CheckDetails,
    CheckStatus,
    Deregister,
    LaterFields,
    Register,
    ServiceDefinition,
    ServiceDetails,
)
from coordd.messages.validation import MAX_OUTPUT, is_unspecified
from coordd.services.service import CHECK
from coordd_agent.catalog.node_ids import is_id
from coordd_agent.consul import schemas
from coordd_agent.httpserver.errors import HttpError
from coordd_agent.services.consul_checks import Definition, definition_text, kind_name
from coordd_agent.services.consul_definitions import NamedPort, weights_error, with_named_ports, with_valid_ports
from coordd_agent.services.consul_fields import (
    CatalogServiceInput,
    CheckInput,
    RegistrationNodeInput,
    read,
    read_node,
)

_STATUSES: dict[str, CheckStatus] = {"": "critical", "critical": "critical", "passing": "passing"}
_UUID_LENGTH = 36
_PROXY = "connect-proxy"
_GATEWAYS = ("mesh-gateway", "terminating-gateway")


class Check(CheckInput, msgspec.Struct, frozen=True, rename="pascal"):
    consul_name: ClassVar[str] = "HealthCheck"
    node: str = ""
    service_name: str = ""
    service_tags: list[str] = []
    exposed_port: int = 0
    definition: Definition = msgspec.field(default_factory=Definition)
    create_index: int = 0
    modify_index: int = 0
    namespace: str = ""
    partition: str = ""
    peer_name: str = ""


class Service(CatalogServiceInput, msgspec.Struct, frozen=True, rename="pascal"):
    consul_name: ClassVar[str] = "NodeService"
    kind: str = ""
    socket_path: str = ""
    proxy: schemas.Proxy = {}
    connect: schemas.Connect = {}
    ports: list[NamedPort] = []
    content_hash: str = ""
    datacenter: str = ""
    """Ignored, like `content_hash`: a service that was read from an agent has both."""
    create_index: int = 0
    modify_index: int = 0
    namespace: str = ""
    partition: str = ""
    peer_name: str = ""


class Registration(RegistrationNodeInput, msgspec.Struct, frozen=True, rename="pascal"):
    consul_name: ClassVar[str] = "RegisterRequest"
    datacenter: str = ""
    service: Service | None = None
    check: Check | None = None
    checks: list[Check] = []
    skip_node_update: bool = False
    token: str = ""
    namespace: str = ""
    partition: str = ""
    peer_name: str = ""


class Deregistration(msgspec.Struct, rename="pascal"):
    datacenter: str = ""
    node: str = ""
    address: str = ""
    service_id: str = msgspec.field(default="", name="ServiceID")
    check_id: str = msgspec.field(default="", name="CheckID")
    token: str = ""
    namespace: str = ""
    partition: str = ""


def register_command(given: Registration) -> Register:
    checks = given.checks + ([given.check] if given.check is not None else [])
    if any(check_info.peer_name for check_info in (given, given.service, *checks) if check_info is not None):
        raise HttpError(500, "cannot register requests with PeerName in them")
    if not given.node:
        raise HttpError(400, "Must provide node")
    if problem := uuid_error(given.node_id):
        raise HttpError(400, f"Bad node ID: {problem}")
    if not given.address and not given.skip_node_update:
        raise HttpError(400, "Must provide address if SkipNodeUpdate is not set")
    node, service = read_node(given), described_service(given.service) if given.service is not None else {}
    for given_check in checks:
        if given_check.node and given_check.node.lower() != given.node.lower():
            raise HttpError(500, f'check node "{given_check.node}" does not match node "{given.node}"')
    definitions = [check_definition(check_info) for check_info in checks]
    last_details = {details.id: details for _, details in definitions}
    return Register(
        **(node | service | {"later_fields": node["later_fields"] + service.get("later_fields", ())}),
        checks=tuple(check for check, _ in definitions),
        skip_node_update=given.skip_node_update,
        check_details=tuple(details for details in last_details.values() if details.definition),
        external=True,
    )


def deregister_command(given: Deregistration) -> Deregister:
    if not given.node:
        raise HttpError(400, "Must provide node")
    return Deregister(given.node, given.service_id, "" if given.service_id else given.check_id, external=True)


def uuid_error(text: str) -> str:
    """Return why a UUID is invalid, or "". An empty string is allowed."""
    if text and len(text) != _UUID_LENGTH:
        return "uuid string is wrong length"
    return "uuid is improperly formatted" if text and not is_id(text) else ""


def described_service(given: Service) -> dict[str, Any]:
    described = with_named_ports(read(given), given.ports)
    service = with_valid_ports(described.definition)
    if not service.name:
        raise HttpError(400, "Must provide service name with ID")
    if is_unspecified(service.address):
        raise HttpError(400, "Invalid service address")
    if weights_error(service):  # Consul accepts any weights here, and ignores invalid ones
        service = msgspec.structs.replace(service, weight_passing=1, weight_warning=1)
    details = ServiceDetails(service.id, given.kind, _mesh_for(given, service), _mesh(given))
    return {
        "services": (service,),
        "service_details": (details,) if details != ServiceDetails(service.id) else (),
        "later_fields": (LaterFields("service", service.id, described.later),) if described.later else (),
    }


def _mesh_for(given: Service, service: ServiceDefinition) -> str:
    """Return the service that this instance serves in the mesh, or "". Raises: HttpError."""
    if problems := list(_proxy_errors(given, service.port)):
        count = "1 error" if len(problems) == 1 else f"{len(problems)} errors"
        raise HttpError(400, f"{count} occurred:\n" + "".join(f"\t* {problem}\n" for problem in problems) + "\n")
    if given.kind == _PROXY:
        return given.proxy["DestinationServiceName"]
    return service.name if given.connect.get("Native") else ""


def _proxy_errors(given: Service, port: int) -> Iterator[str]:
    if given.kind == _PROXY:
        destination = given.proxy.get("DestinationServiceName", "")
        if not destination.strip():
            yield "Proxy.DestinationServiceName must be non-empty for Connect proxy services"
        elif destination == "*":
            yield "Proxy.DestinationServiceName must not be a wildcard for Connect proxy services"
        if not port and not given.socket_path:
            yield f"Port or SocketPath must be set for a {given.kind}"
    elif given.kind in _GATEWAYS and not port:
        yield f"Port must be non-zero for a {given.kind}"


def _mesh(given: Service) -> str:
    shown: schemas.StoredMesh = {}
    if given.proxy:
        shown["Proxy"] = {"Mode": "", "MeshGateway": {}, "Expose": {}, **given.proxy}
    if given.connect:
        shown["Connect"] = given.connect
    if given.socket_path:
        shown["SocketPath"] = given.socket_path
    return msgspec.json.encode(shown).decode() if shown else ""


def check_definition(given: Check) -> tuple[CheckDefinition, CheckDetails]:
    """Return the check, and the definition that Consul's API shows for it."""
    fields = {field.name: getattr(given, field.name) for field in CHECK}
    fields["id"] = given.id or given.name
    fields["status"] = _STATUSES.get(given.status, "warning")
    fields["output"] = given.output[:MAX_OUTPUT]
    fields["type"] = given.type or kind_name(given.definition)
    return CheckDefinition(**fields), CheckDetails(fields["id"], definition_text(given.definition))
