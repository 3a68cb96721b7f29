"""Writes nodes, services and checks as Consul's JSON, with `null` where Consul has it: clients
compare documents."""

from functools import lru_cache
from typing import cast

import msgspec

from coordd.messages.durations import format_duration, parse_duration
from coordd.messages.entry import UNREADABLE
from coordd.messages.query import CheckInfo, HealthEntry, NodeInfo, ServiceInfo
from coordd_agent.consul import schemas
from coordd_agent.consul.endpoint import Json
from coordd_agent.consul.schemas import CatalogService, Check, Mesh, Node, Service
from coordd_agent.services.consul_checks import definition_json
from coordd_agent.services.consul_fields import document

_NO_MESH: Mesh = {"Proxy": {"Mode": "", "MeshGateway": {}, "Expose": {}}, "Connect": {}}
_NO_DEFINITION = {
    "HTTP": "",
    "Header": None,
    "Method": "",
    "Body": "",
    "TLSServerName": "",
    "TLSSkipVerify": False,
    "TCP": "",
    "Interval": "0s",
    "Timeout": "0s",
    "DeregisterCriticalServiceAfter": "0s",
}
"""An empty check definition, as Go programs serialize it."""


_decode_mesh = msgspec.json.Decoder(schemas.StoredMesh).decode


def node(found: NodeInfo, datacenter: str) -> Node:
    shown = {
        **document(found, "node", found.later),
        "Datacenter": datacenter,
        "CreateIndex": found.create_index,
        "ModifyIndex": found.modify_index,
    }
    return cast(Node, shown)


def service(found: ServiceInfo) -> Service:
    """Return a service instance as a part of its node or of a health entry."""
    mesh = _mesh(found)
    shown = {
        **mesh,
        **document(found.service, "entry", found.later),
        "CreateIndex": found.create_index,
        "ModifyIndex": found.modify_index,
    }
    if found.kind:
        shown["Kind"] = found.kind
    return cast(Service, shown)


def catalog_service(on: NodeInfo, found: ServiceInfo, datacenter: str) -> CatalogService:
    mesh = {"SocketPath": "", **_mesh(found)}
    shown = {
        "ID": on.node_id,
        "Node": on.node,
        "Address": on.address,
        "Datacenter": datacenter,
        "TaggedAddresses": on.tagged_addresses or None,
        "NodeMeta": on.meta or None,
        "ServiceKind": found.kind,
        **{f"Service{name}": value for name, value in mesh.items()},
        **document(found.service, "flat", found.later),
        "CreateIndex": found.create_index,
        "ModifyIndex": found.modify_index,
    }
    return cast(CatalogService, shown)


def check(found: CheckInfo) -> Check:
    one = found.check
    shown = document(one, "check", found.later)
    shown |= {
        "Node": found.node,
        "ServiceName": found.service_name,
        "ServiceTags": found.service_tags,
        "Interval": _duration(one.interval),
        "Timeout": _duration(one.timeout),
        "ExposedPort": 0,
        "Definition": definition_json(found.definition) if found.definition else {},
        "CreateIndex": found.create_index,
        "ModifyIndex": found.modify_index,
    }
    return cast(Check, shown)


def check_of_health(found: CheckInfo) -> dict[str, Json]:
    """Return a check as /v1/agent/health shows it, without its definition."""
    hidden = {"Type": "", "Interval": "", "Timeout": "", "Definition": _NO_DEFINITION}
    return {**check(found), "ServiceTags": found.service_tags or None, **hidden}


@lru_cache(512)
def _duration(text: str) -> str:
    """Return a duration as Consul shows it: 10000ms, as agents write it, is shown as 10s."""
    try:
        return format_duration(parse_duration(text)) if text.endswith("ms") else text
    except ValueError:
        return text


def health_entry(found: HealthEntry, datacenter: str) -> schemas.HealthEntry:
    """Return a service instance with its node and checks. The node's checks come first."""
    return {
        "Node": node(found.node, datacenter),
        "Service": service(found.service),
        "Checks": [check(one) for one in sorted(found.checks, key=lambda one: bool(one.check.service_id))],
    }


def _mesh(found: ServiceInfo) -> Mesh:
    """Return the service's mesh fields. They are stored as a client-supplied string, which is
    ignored if it can't be parsed, because it would otherwise break every listing."""
    try:
        return cast(Mesh, {**_NO_MESH, **_decode_mesh(found.mesh)}) if found.mesh else _NO_MESH
    except UNREADABLE:
        return _NO_MESH
