"""Find the fields of Consul's state that the import drops. Pure.

The tables list what `state_changes.py` imports, or reports as the reason to refuse an object. Any
other field that has a value is dropped, including fields that a later Consul adds.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple, TypeAlias

from coordd.access.builtin import GLOBAL_MANAGEMENT, builtin
from coordd.access.consul_rules import translate_rules
from coordd.errors import InvalidError
from coordd.messages.named_ports import usable
from coordd.services.service import SERVICE
from coordd_cli.consul.source_permissions import OldPermissions
from coordd_cli.consul.source_state import Document, OldState
from coordd_cli.consul.state_changes import named_ports

_Fields: TypeAlias = Mapping[str, "_Fields | None"]
"""Imported fields by name. A nested table describes an object, or each object of a list."""


def _fields(names: str, **nested: _Fields) -> _Fields:
    return {**dict.fromkeys(names.split()), **nested}


_BOOKKEEPING = frozenset(("CreateIndex", "ModifyIndex", "RaftIndex", "CreateTime", "Hash", "Syntax", "Datacenter"))
"""Fields that the cluster sets by itself."""
_GRANTS = "Policies ServiceIdentities NodeIdentities TemplatedPolicies"
_TENANT = "Namespace Partition"
_POLICY = _fields(f"ID Name Description Rules Datacenters {_TENANT}")
_ROLE = _fields(f"ID Name Description {_GRANTS} {_TENANT}")
_TOKEN = _fields(
    f"AccessorID SecretID Description {_GRANTS} Roles Local ExpirationTime ExpirationTTL AuthMethod Type {_TENANT}"
)
_QUERY = _fields(
    "ID Name Session Token",
    Service=_fields(
        "Service Tags OnlyPassing Near IgnoreCheckIDs NodeMeta ServiceMeta Connect Peer SamenessGroup",
        Failover=_fields("NearestN Datacenters", Targets=_fields("Peer")),
    ),
    DNS=_fields("TTL"),
    Template=_fields("Type Regexp RemoveEmptyTags"),
)
_NODE = _fields(
    "ID Node Address Meta NodeMeta TaggedAddresses Service Check",  # a snapshot's record repeats the last two
    Services=_fields(" ".join(["Service", *(field.consul.partition(".")[0] for field in SERVICE)])),
    Checks=_fields(
        "Node CheckID Name Status Notes Output ServiceID ServiceName ServiceTags Type Interval Timeout Definition"
    ),
)


class Dropped(NamedTuple):
    kind: str
    field: str
    names: list[str]
    """The objects that have the field."""


def dropped_fields(old: OldState) -> list[Dropped]:
    """Return one row for each dropped field of each kind of object."""
    names: dict[tuple[str, str], dict[str, None]] = {}
    for kind, name, field in _each_dropped(old):
        names.setdefault((kind, field), {})[name] = None
    return [Dropped(kind, field, [*objects]) for (kind, field), objects in names.items()]


def _each_dropped(old: OldState) -> Iterator[tuple[str, str, str]]:
    permissions = OldPermissions(old)
    policies = [policy for policy in old.policies if not builtin(policy["ID"])]
    for kind, documents, name, imported in (
        ("policies", policies, "Name", _POLICY),
        ("roles", old.roles, "Name", _ROLE),
        ("tokens", old.tokens, "AccessorID", _TOKEN),
        ("external nodes", old.nodes, "Node", _NODE),
        ("prepared queries", old.queries, "Name", _QUERY),
    ):
        for document in documents:
            shown = str(document.get(name) or document.get("ID"))
            yield from ((kind, shown, field) for field in _other_fields(document, imported))
    for node in old.nodes:
        if any(usable(named_ports(service))[1] for service in node["Services"]):
            yield "external nodes", node["Node"], "Services.Ports"
    for token in old.tokens:  # a legacy management token usually has the built-in policy too
        if token.get("Type") == "management" and GLOBAL_MANAGEMENT not in permissions.grants(token).policies:
            yield "tokens", token["AccessorID"], "Type"
    for policy in policies:
        with suppress(InvalidError):  # the whole policy is refused
            ignored = translate_rules(policy["Rules"]).ignored
            yield from (("policies", policy["Name"], f"Rules: {word}") for word in ignored)


def _other_fields(document: Document, imported: _Fields) -> Iterator[str]:
    for name, value in document.items():
        if name not in imported:
            if name not in _BOOKKEEPING and _has_value(value):
                yield name
        elif (nested := imported[name]) is not None:
            for item in value if isinstance(value, list) else [value]:
                yield from (f"{name}.{field}" for field in _other_fields(item or {}, nested))


def _has_value(value: Any) -> bool:
    """Return whether a value differs from Go's zero value and from the default namespace."""
    if isinstance(value, Mapping):
        return any(map(_has_value, value.values()))
    return bool(value) and value != "default"
