"""Writes nodes, services and checks as Consul's JSON, with `null` where Consul has it: clients
compare documents."""

from typing import cast

import msgspec

from coordd import limits
from coordd.lru import cached_if_short
from coordd.messages.durations import format_duration, parse_duration
from coordd.messages.entry import UNREADABLE
from coordd.messages.query import CheckInfo, HealthEntry, NodeInfo, ServiceInfo
from coordd_agent.consul import schemas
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


def node(info: NodeInfo, datacenter: str) -> Node:
    shown = {
        **document(info, "node", info.later),
        "Datacenter": datacenter,
        "CreateIndex": info.create_index,
        "ModifyIndex": info.modify_index,
    }
    return cast(Node, shown)


def service(info: ServiceInfo) -> Service:
    """Return a service instance as a part of its node or of a health entry."""
    mesh = _mesh(info)
    shown = {
        **mesh,
        **document(info.service, "entry", info.later),
        "CreateIndex": info.create_index,
        "ModifyIndex": info.modify_index,
    }
    if info.kind:
        shown["Kind"] = info.kind
    return cast(Service, shown)


def catalog_service(on: NodeInfo, info: ServiceInfo, datacenter: str) -> CatalogService:
    mesh = {"SocketPath": "", **_mesh(info)}
    shown = {
        "ID": on.node_id,
        "Node": on.node,
        "Address": on.address,
        "Datacenter": datacenter,
        "TaggedAddresses": on.tagged_addresses or None,
        "NodeMeta": on.meta or None,
        "ServiceKind": info.kind,
        **{f"Service{name}": value for name, value in mesh.items()},
        **document(info.service, "flat", info.later),
        "CreateIndex": info.create_index,
        "ModifyIndex": info.modify_index,
    }
    return cast(CatalogService, shown)


def check(info: CheckInfo) -> Check:
    definition = info.check
    shown = document(definition, "check", info.later)
    shown |= {
        "Node": info.node,
        "ServiceName": info.service_name,
        "ServiceTags": info.service_tags,
        "Interval": _duration(definition.interval),
        "Timeout": _duration(definition.timeout),
        "ExposedPort": 0,
        "Definition": definition_json(info.definition) if info.definition else {},
        "CreateIndex": info.create_index,
        "ModifyIndex": info.modify_index,
    }
    return cast(Check, shown)


def check_of_health(info: CheckInfo) -> Check:
    """Return a check as /v1/agent/health shows it, without its definition."""
    hidden = {"Type": "", "Interval": "", "Timeout": "", "Definition": _NO_DEFINITION}
    return cast(Check, {**check(info), "ServiceTags": info.service_tags or None, **hidden})


@cached_if_short(512, 64)
def _duration(text: str) -> str:
    """Return a duration as Consul shows it: 10000ms, as agents write it, is shown as 10s."""
    try:
        return (
            format_duration(parse_duration(text))
            if text.endswith("ms") and len(text) <= limits.HTTP_DURATION.size
            else text
        )
    except ValueError:
        return text


def health_entry(entry: HealthEntry, datacenter: str) -> schemas.HealthEntry:
    """Return a service instance with its node and checks. The node's checks come first."""
    return {
        "Node": node(entry.node, datacenter),
        "Service": service(entry.service),
        "Checks": [check(info) for info in sorted(entry.checks, key=lambda info: bool(info.check.service_id))],
    }


def _mesh(info: ServiceInfo) -> Mesh:
    """Return the service's mesh fields. They are stored as a client-supplied string, which is
    ignored if it can't be parsed, because it would otherwise break every listing."""
    try:
        return cast(Mesh, {**_NO_MESH, **_decode_mesh(info.mesh)}) if info.mesh else _NO_MESH
    except UNREADABLE:
        return _NO_MESH
