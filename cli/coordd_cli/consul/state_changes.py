"""Build the commands that import Consul's state into this cluster. Pure.

Ids, names, secrets and flags are preserved. Objects that are already identical need no command. If
the clusters have different objects under the same id, Consul's wins.
"""

import json
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from typing import Any, NamedTuple

from coordd import limits
from coordd.access.builtin import ANONYMOUS, ANONYMOUS_ID, GLOBAL_MANAGEMENT, builtin
from coordd.access.consul_rules import rules_of
from coordd.access.policy_text import fitted
from coordd.access.sealing import hash_of, seal_key, seal_secret, unseal_secret
from coordd.errors import InvalidError
from coordd.messages.acl import AclSetPolicy, AclSetRole, AclSetToken, Grants
from coordd.messages.acl_query import RoleInfo
from coordd.messages.command import CheckDefinition, CheckDetails, CheckStatus, Command, KvPut, LaterFields, Register
from coordd.messages.durations import format_duration
from coordd.messages.named_ports import ServicePort, default_port, ports_of, usable
from coordd.messages.prepared_query import PreparedQuery, PutPreparedQuery
from coordd.messages.query import CatalogEntry, PolicyInfo, TokenInfo
from coordd.processes.advice import shell_command
from coordd.services.service import PORTS, SERVICE, Described, describe
from coordd_cli.consul.source_permissions import OldPermissions
from coordd_cli.consul.source_state import HIDDEN, Document, Key, OldState

EXPIRED = "it has expired"
"""The reason to refuse a token that Consul would refuse too."""


class Present(NamedTuple):
    keys: Mapping[str, Key]
    policies: Mapping[str, PolicyInfo]
    roles: Mapping[str, RoleInfo]
    tokens: Mapping[str, TokenInfo]
    queries: Mapping[str, PreparedQuery]
    nodes: Mapping[str, CatalogEntry]
    sealing_key: bytes = b""
    """Seals secrets (`coordd.access.sealing`). b"" if the token used here can't open it."""
    own_token: str = ""
    """The accessor of the token that is used here."""


class ImportChange(NamedTuple):
    kind: str
    name: str
    state: str
    """`new`, `changed`, `the same` or `refused`."""
    command: Command | None = None
    reason: str = ""
    exists: bool = False
    """Whether this cluster has a different version of the object."""


def changes(kind: str, old: OldState, present: Present) -> Iterator[ImportChange]:
    """Yield the change for each object of one kind. Process the kinds in the order of `KINDS`,
    because later kinds may depend on earlier ones."""
    for name, command, before in KINDS[kind](old, present):
        if before is _SAME:
            yield ImportChange(kind, name, "the same")
        elif isinstance(command, str):
            reason = f"{command}; an earlier version stays in effect" if before else command
            yield ImportChange(kind, name, "refused", reason=reason, exists=bool(before))
        else:
            yield ImportChange(kind, name, "changed" if before else "new", command, exists=bool(before))


_SAME = object()
"""Marks a thing that is the same in both clusters."""
_Rows = Iterator[tuple[str, Command | str, object]]
"""For each object: its name, its command or the reason for having none, and the existing object or
`_SAME`."""


def _keys(old: OldState, present: Present) -> _Rows:
    for key in old.keys:
        if (shown := key.name.encode(errors="surrogateescape").decode(errors="replace")) != key.name:
            yield shown, "its name is not valid UTF-8", None
            continue
        known = present.keys.get(key.name)
        yield key.name, _size_refusal(key) or KvPut(key.name, key.value, key.flags), _SAME if known == key else known


def _size_refusal(key: Key) -> str:
    for what, size, limit in (
        ("name", len(key.name.encode()), limits.KV_KEY),
        ("value", len(key.value), limits.KV_VALUE),
    ):
        if size > limit.size:
            return f"its {what} is too large: it has {size:,} bytes, and the limit is {limit.amount}"
    return ""


def _tenant_refusal(document: Document) -> str:
    """Return the reason to refuse an ACL object of another namespace or partition, or ""."""
    for field in ("Partition", "Namespace"):
        if (name := document.get(field)) and name != "default":
            return f"it belongs to the {field.lower()} {name!r}, and its permissions would apply to the whole cluster"
    return ""


def _policies(old: OldState, present: Present) -> _Rows:
    permissions = OldPermissions(old)
    for policy in old.policies:
        if builtin(policy["ID"]):
            continue
        if reason := _tenant_refusal(policy):
            yield policy["Name"], reason, None
            continue
        try:
            rules = rules_of(policy["Rules"])
        except InvalidError as error:
            yield policy["Name"], error.text, present.policies.get(policy["ID"])
            continue
        datacenters = tuple(policy.get("Datacenters") or ())
        command = AclSetPolicy(
            policy["ID"],
            policy["Name"],
            rules,
            policy["Rules"],
            policy["Description"],
            datacenters,
            permissions.is_here(policy),
        )
        known = present.policies.get(policy["ID"])
        same = known and (known.name, known.rules, known.description, known.datacenters) == (
            command.name,
            command.rules,
            command.description,
            datacenters,
        )
        yield policy["Name"], fitted(command), _SAME if same else known


def _conflicting_policies(old: OldState, present: Present) -> set[str]:
    """Return the names of Consul's policies that belong to a different policy here. Roles and
    tokens link to policies by name, so they would get that policy's permissions."""
    by_name = {policy.name: policy for policy in present.policies.values()}
    names = set()
    for policy in old.policies:
        known = by_name.get(policy["Name"])
        if known is None or known.id == policy["ID"] or _tenant_refusal(policy):
            continue
        with suppress(InvalidError):  # an operator may replace a refused policy by hand
            wanted = json.loads(rules_of(policy["Rules"])), tuple(policy.get("Datacenters") or ())
            if (json.loads(known.rules), known.datacenters) != wanted:
                names.add(known.name)
    return names


def _conflict_refusal(grants: Grants, conflicting: set[str]) -> str:
    """Return the reason to refuse a role or token with these grants, or ""."""
    name = next((name for name in grants.policies if name in conflicting), "")
    return name and f"coordd has a different policy named {name}: rename or delete that policy, and import again"


def _roles(old: OldState, present: Present) -> _Rows:
    permissions, conflicting = OldPermissions(old), _conflicting_policies(old, present)
    for role in old.roles:
        if reason := _tenant_refusal(role):
            yield role["Name"], reason, None
            continue
        grants, known = permissions.grants(role), present.roles.get(role["ID"])
        if reason := _conflict_refusal(grants, conflicting):
            yield role["Name"], reason, known
            continue
        command = AclSetRole(role["ID"], role["Name"], role["Description"], grants)
        same = known and (known.name, known.description, known.grants) == (
            command.name,
            command.description,
            command.grants,
        )
        yield role["Name"], command, _SAME if same else known


def _tokens(old: OldState, present: Present) -> _Rows:
    permissions, conflicting = OldPermissions(old), _conflicting_policies(old, present)
    for token in old.tokens:
        accessor = ANONYMOUS if token["AccessorID"] == ANONYMOUS_ID else token["AccessorID"]
        shown = f"{accessor} {token['Description']}".strip()
        if reason := _token_refusal(token, old):
            yield shown, reason, None
            continue
        grants, roles = permissions.grants(token), tuple(role["ID"] for role in token.get("Roles") or ())
        if accessor == ANONYMOUS and accessor not in present.tokens and grants == Grants() and not roles:
            continue  # the anonymous token without permissions exists in every cluster
        known = present.tokens.get(accessor)
        if reason := _conflict_refusal(grants, conflicting):
            yield shown, reason, known
            continue
        secret, key = token["SecretID"], present.sealing_key
        if known is not None and key and unseal_secret(key, accessor, known.details.sealed) not in ("", secret):
            delete = shell_command("coordctl acl token delete {}", accessor)
            yield shown, f"it has another secret here, which stays valid: run `{delete}`, and import again", None
            continue
        if known is not None and _is_same(known, token["Description"], grants, roles):
            yield shown, "", _SAME
            continue
        is_new = known is None and accessor != ANONYMOUS
        may_manage = permissions.authorizer(token).allows("acl", "", "write")
        yield (
            shown,
            AclSetToken(
                accessor,
                hash_of(secret) if is_new else b"",
                token["Description"],
                grants=grants,
                roles=roles,
                local=bool(token.get("Local")),
                expires=_nanoseconds(token.get("ExpirationTime")),
                sealed=seal_secret(key, accessor, secret) if key and is_new else "",
                key=seal_key(key, secret) if key and may_manage and accessor != ANONYMOUS else "",
            ),
            known,
        )


def _token_refusal(token: Document, old: OldState) -> str:
    """Return the reason to refuse a token whatever this cluster has, or ""."""
    if not token["AccessorID"]:
        return "Consul has not given it an accessor yet: import again"
    if reason := _tenant_refusal(token):
        return reason
    if token.get("AuthMethod"):
        return f"it was made by a login with {token['AuthMethod']}: log in again"
    if 0 < _nanoseconds(token.get("ExpirationTime")) < time.time_ns():
        return EXPIRED
    if token["SecretID"] == HIDDEN:
        return "its secret is hidden: read from Consul with a token that may write ACLs"
    if token.get("Rules") and old.acl_default == "allow":
        return "it would be allowed everything without its legacy rules: move them to a policy"
    return ""


def _is_same(known: TokenInfo, description: str, grants: Any, roles: tuple[str, ...]) -> bool:
    """Return whether a token is the same. The servers store `global-management` as a flag, not as a policy."""
    if known.management:
        return GLOBAL_MANAGEMENT in grants.policies
    return (known.description, known.details.grants, known.details.roles) == (description, grants, roles)


def _nanoseconds(at: str | None) -> int:
    return int(datetime.fromisoformat(at).timestamp()) * 10**9 if at else 0


def _queries(old: OldState, present: Present) -> _Rows:
    accessors = {token["SecretID"]: token["AccessorID"] for token in old.tokens if token["SecretID"] != HIDDEN}
    for source in old.queries:
        name, token = source["Name"] or source["ID"], source.get("Token") or ""
        if reason := _query_refusal(source, accessors):
            yield name, reason, None
            continue
        query, known = _prepared_query(source, accessors.get(token, "")), present.queries.get(source["ID"])
        command = PutPreparedQuery(
            source["ID"],
            query,
            create=known is None,
            secret_hash=hash_of(token) if token else b"",
            as_targets=bool(_failover_targets(source["Service"])),
        )
        yield name, command, _SAME if known == query else known


def _query_refusal(source: Document, readable_secrets: Collection[str]) -> str:
    """Return the reason to refuse a prepared query, or ""."""
    service = source["Service"]
    if source.get("Session"):
        return "it is bound to a session, and sessions are not imported"
    if source.get("Token") and source["Token"] not in readable_secrets:
        return "its token can't be read: read from Consul with a management token"
    if service.get("Peer") or service.get("SamenessGroup") or not all(map(_is_datacenter, _failover_targets(service))):
        return "it queries a peer, and coordd has no peering"
    return ""


def _prepared_query(source: Document, accessor: str) -> PreparedQuery:
    service, template = source["Service"], source.get("Template") or {}
    failover = service.get("Failover") or {}
    return PreparedQuery(
        service=service["Service"],
        name=source["Name"],
        tags=tuple(service.get("Tags") or ()),
        only_passing=bool(service.get("OnlyPassing")),
        near=service.get("Near") or "",
        ignore_checks=tuple(service.get("IgnoreCheckIDs") or ()),
        node_meta=service.get("NodeMeta") or {},
        service_meta=service.get("ServiceMeta") or {},
        mesh=bool(service.get("Connect")),
        nearest_datacenters=failover.get("NearestN") or 0,
        datacenters=(
            *(failover.get("Datacenters") or ()),
            *(each["Datacenter"] for each in _failover_targets(service)),
        ),
        ttl=(source.get("DNS") or {}).get("TTL") or "",
        template=bool(template.get("Type")),
        regexp=template.get("Regexp") or "",
        remove_empty_tags=bool(template.get("RemoveEmptyTags")),
        token=accessor,
    )


def _failover_targets(service: Document) -> list[Document]:
    return (service.get("Failover") or {}).get("Targets") or []


def _is_datacenter(target: Mapping[str, Any]) -> bool:
    return bool(target.get("Datacenter")) and not target.get("Peer")


# --- external nodes -----------------------------------------------------------------------------------------------------


def _nodes(old: OldState, present: Present) -> _Rows:
    for node in old.nodes:
        services = [describe(_service_values(each)) for each in node["Services"]]
        checks = [_check(each) for each in node["Checks"]]
        command = Register(
            node["Node"],
            node["Address"],
            node.get("ID") or "",
            node.get("NodeMeta") or {},
            node.get("TaggedAddresses") or {},
            tuple(each.definition for each in services),
            tuple(check for check, _ in checks),
            check_details=tuple(details for _, details in checks if details.definition),
            external=True,
            later_fields=tuple(_later(each) for each in services if each.later),
        )
        known = present.nodes.get(node["Node"])
        yield node["Node"], command, _SAME if known and _describes(known, command) else known


def _describes(known: CatalogEntry, command: Register) -> bool:
    node = known.node
    about = (node.address, node.meta, node.tagged_addresses) == (
        command.address,
        command.meta,
        command.tagged_addresses,
    )
    services, checks = [info.service for info in known.services], [info.check for info in known.checks]
    ports = {info.service.id: ports_of(info.later) for info in known.services}
    wanted_ports = {fields.id: ports_of(fields.values) for fields in command.later_fields}
    return (
        about
        and all(ports.get(service.id) == wanted_ports.get(service.id, []) for service in command.services)
        and all(service in services for service in command.services)
        and all(check in checks for check in command.checks)
    )


def _later(service: Described) -> LaterFields:
    return LaterFields("service", service.definition.id, service.later)


def _service_values(given: Document) -> dict[str, Any]:
    """Return the fields of a service, by the names that they have here."""
    values: dict[str, Any] = {}
    for field in SERVICE:
        value: Any = given
        for part in ("Service" if field.consul == "Name" else field.consul).split("."):
            value = (value or {}).get(part)
        if field.name == "tagged_addresses":
            value = {name: (each["Address"], each["Port"]) for name, each in (value or {}).items()}
        elif field is PORTS:
            value = tuple(port.encode() for port in usable(named_ports(given))[0])
        elif isinstance(value, list):
            value = tuple(value)
        values[field.name] = field.setting.default if value is None else value
    return values | {"port": values["port"] or default_port(named_ports(given))}


def named_ports(service: Document) -> list[ServicePort]:
    """Return the named ports of a service of Consul, including those that can't be stored."""
    return [
        ServicePort(each.get("Name") or "", each.get("Port") or 0, bool(each.get("Default")))
        for each in service.get("Ports") or ()
    ]


_DURATIONS = ("Interval", "Timeout", "DeregisterCriticalServiceAfter", "TTL")


def _check(given: Document) -> tuple[CheckDefinition, CheckDetails]:
    statuses: dict[str, CheckStatus] = {"passing": "passing", "critical": "critical"}
    definition = {name: value for name, value in (given.get("Definition") or {}).items() if value}
    for name in _DURATIONS:
        if isinstance(definition.get(name), int):
            definition[name] = format_duration(definition[name])
    check = CheckDefinition(
        given["CheckID"],
        given["Name"],
        statuses.get(given["Status"], "warning"),
        given["ServiceID"],
        given["Output"],
        given["Notes"],
        given.get("Type") or "",
        given.get("Interval") or "",
        given.get("Timeout") or "",
    )
    return check, CheckDetails(check.id, json.dumps(definition) if definition else "")


KINDS: Mapping[str, Callable[[OldState, Present], _Rows]] = {
    "policies": _policies,
    "roles": _roles,
    "tokens": _tokens,
    "keys": _keys,
    "external nodes": _nodes,
    "prepared queries": _queries,
}
