"""Helpers for the ACL endpoints: authorization, request bodies, policy and role links, and
hashes."""

import hashlib
import re
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, Protocol

import msgspec

from coordd.access.builtin import TEMPLATES, builtin
from coordd.errors import BusyError
from coordd.limits import TOKEN_LINKS
from coordd.messages.acl import Grants, NodeIdentity, ServiceIdentity, TemplatedPolicy
from coordd.messages.acl_query import ListRoles, RoleInfo, Roles
from coordd.messages.query import ListPolicies, Policies, PolicyInfo
from coordd.messages.refusals import Invalid, Refused
from coordd_agent.catalog.node_ids import is_id
from coordd_agent.consul.access.schemas import (
    AclLink,
    AclNodeIdentity,
    AclPolicy,
    AclRole,
    AclServiceIdentity,
    AclTemplatedPolicy,
    AclTemplateVariables,
    AclToken,
)
from coordd_agent.consul.endpoint import Access, Answer, Request
from coordd_agent.httpserver.errors import HttpError

NOT_FOUND = "ACL not found"


def unknown(text: str = NOT_FOUND, status: int = 403) -> Answer:
    """Return the not-found reply, with query metadata headers."""
    return Answer(text.encode(), status, "text/plain; charset=utf-8")


_IDENTITY = re.compile(r"[a-z0-9]([a-z0-9_-]*[a-z0-9])?")
_MAX_IDENTITY = 256
_NOT_HASHED = ("SecretID", "Hash", "CreateIndex", "ModifyIndex")
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


ACL_READ, ACL_WRITE = Access("cluster", "acl"), Access("cluster", "acl", "write")
"""Permissions that are checked before validation, so that unauthorized callers learn nothing from
its errors."""


# --- requests ---------------------------------------------------------------------------------------------------------


def body[T](request: Request, shape: type[T], what: str) -> T:
    return request.decoded(shape, f"Bad request: {what} decoding failed")


def lookup_error(what: str, identity: str) -> str | None:
    return None if is_id(identity) else f"failed acl {what} lookup: index error: UUID must be 36 characters"


class _Named(Protocol):
    @property
    def name(self) -> str: ...


def named[Named: _Named](candidates: Iterable[Named], name: str) -> Named | None:
    """Return the policy or role with this name, without regard to case. If several names differ
    only in case, as older ones may, the exact one wins."""
    alike = [candidate for candidate in candidates if candidate.name.lower() == name.lower()]
    return next((candidate for candidate in alike if candidate.name == name), alike[0] if alike else None)


def grants_from(
    request: Request, given: AclToken | AclRole, owner: str, policies: tuple[str, ...], stored: Grants | None = None
) -> Grants:
    """Return the grants in a request body. `owner` is "token" or "role", for error messages.
    Identities that are in `stored` are kept without validation. Raises: HttpError."""
    stored = stored or Grants()
    stored_services = {(service.service, service.datacenters): service for service in stored.services}
    stored_nodes = {(node.node, node.datacenter): node for node in stored.nodes}
    services: list[ServiceIdentity] = []
    nodes: list[NodeIdentity] = []
    for service in _merged(given.service_identities):
        if (stored_service := stored_services.get((service.service_name, service.datacenters))) is not None:
            services.append(stored_service)
            continue
        if not service.service_name:
            raise HttpError(400, f"Service identity is missing the service name field on this {owner}")
        if not _fits(service.service_name):
            raise HttpError(
                400,
                f'Service identity "{service.service_name}" has an invalid name. Only lowercase alphanumeric characters, '
                "'-' and '_' are allowed",
            )
        datacenters = tuple(service.datacenters)
        here = not datacenters or request.agent.datacenter in datacenters
        services.append(ServiceIdentity(service.service_name, datacenters, here))
    for node in given.node_identities:
        if (stored_node := stored_nodes.get((node.node_name, node.datacenter))) is not None:
            nodes.append(stored_node)
            continue
        if not node.node_name:
            raise HttpError(400, f"Node identity is missing the node name field on this {owner}")
        if not node.datacenter:
            raise HttpError(400, f"Node identity is missing the datacenter field on this {owner}")
        if not _fits(node.node_name):
            raise HttpError(
                400,
                "Node identity has an invalid name. Only lowercase alphanumeric characters, '-' and '_' are allowed",
            )
        nodes.append(NodeIdentity(node.node_name, node.datacenter, node.datacenter == request.agent.datacenter))
    templates = tuple(_templated(policy, request.agent.datacenter) for policy in given.templated_policies)
    return Grants(policies, tuple(services), tuple(dict.fromkeys(nodes)), tuple(dict.fromkeys(templates)))


def _merged(services: Sequence[AclServiceIdentity]) -> Sequence[AclServiceIdentity]:
    """Merge the identities of each service. If one of them names no datacenter, the result applies
    in all."""
    if len(services) < 2:
        return services
    merged: dict[str, tuple[str, ...]] = {}
    for identity in sorted(services, key=lambda identity: identity.service_name):
        known = merged.get(identity.service_name, identity.datacenters)
        merged[identity.service_name] = (
            tuple(sorted({*known, *identity.datacenters})) if known and identity.datacenters else ()
        )
    return [AclServiceIdentity(name, datacenters) for name, datacenters in merged.items()]


def _templated(given: AclTemplatedPolicy, datacenter: str) -> TemplatedPolicy:
    template = TEMPLATES.get(given.template_name)
    if template is None:
        raise HttpError(400, f"no such ACL templated policy with Name {given.template_name!r}")
    name = given.template_variables.name if given.template_variables else ""
    if template.named and not _fits(name):
        raise HttpError(
            400, f"validation error with templated policy {given.template_name}: name is missing or invalid"
        )
    here = not given.datacenters or datacenter in given.datacenters
    return TemplatedPolicy(given.template_name, name if template.named else "", tuple(given.datacenters), here)


def _fits(name: str) -> bool:
    return len(name) <= _MAX_IDENTITY and _IDENTITY.fullmatch(name) is not None


async def stored_policies(request: Request, *matching: str) -> tuple[PolicyInfo, ...]:
    """Return the policies with these ids or names, in any case, without the built-in ones. Large
    ones lack their rules (`with_rules`)."""
    query = ListPolicies(matching=_lowered(matching), brief=True)
    return (await request.cluster.find(query, Policies)).policies if matching else ()


async def with_rules(request: Request, policy: PolicyInfo) -> PolicyInfo:
    """Return a policy of `stored_policies` with its rules. Raises: BusyError."""
    if not policy.digest:
        return policy
    for whole in (await request.cluster.find(ListPolicies(policy.name), Policies)).policies:
        return whole
    raise BusyError(f"policy {policy.name} was renamed or deleted during the request: try again")


async def stored_roles(request: Request, *matching: str) -> tuple[RoleInfo, ...]:
    """Return the roles with these ids or names, in any case."""
    return (await request.cluster.find(ListRoles(matching=_lowered(matching)), Roles)).roles if matching else ()


def _lowered(matching: Iterable[str]) -> tuple[str, ...]:
    """Add the lower-case forms: servers compare ids exactly, and fold only the ASCII letters of names."""
    return tuple(dict.fromkeys(form for text in matching for form in (text, text.lower())))


def check_count(links: Sequence[AclLink], reason: Invalid) -> None:
    """Refuse too many links before they are looked up. An ID and a name may mean the same object, so they are
    counted separately, and the servers do the exact count."""
    ids, names = {link.id.lower() for link in links if link.id}, {link.name.lower() for link in links if not link.id}
    if any(sum(builtin(text) is None for text in texts) > TOKEN_LINKS for texts in (ids, names)):
        raise Refused(reason, TOKEN_LINKS).as_error()


async def policy_names(request: Request, links: Sequence[AclLink]) -> tuple[str, ...]:
    check_count(links, Invalid.TOO_MANY_POLICIES)
    known = await stored_policies(request, *(link.id or link.name for link in links))
    by_id = {target.id: target.name for target in known}
    names = []
    for link in links:
        built_in = builtin(link.id or link.name)
        if built_in is not None:
            names.append(built_in.name)
        elif link.id:
            if link.id.lower() not in by_id:
                raise HttpError(400, f'No such ACL policy with ID "{link.id}"')
            names.append(by_id[link.id.lower()])
        elif (policy := named(known, link.name)) is not None:
            names.append(policy.name)
        else:
            raise HttpError(400, f'No such ACL policy with name "{link.name}"')
    return tuple(dict.fromkeys(names))


# --- responses --------------------------------------------------------------------------------------------------------


def grants_document(grants: Grants, policy_ids: Iterable[str]) -> dict[str, Any]:
    """Return the fields of `AclToken` and `AclRole` that hold these grants."""
    return {
        "policies": links_document(policy_ids, grants.policies),
        "service_identities": tuple(
            AclServiceIdentity(service.service, service.datacenters) for service in grants.services
        ),
        "templated_policies": tuple(map(_template, grants.templates)),
        "node_identities": tuple(AclNodeIdentity(node.node, node.datacenter) for node in grants.nodes),
    }


def _template(policy: TemplatedPolicy) -> AclTemplatedPolicy:
    variables = AclTemplateVariables(policy.name) if policy.name else None
    return AclTemplatedPolicy(policy.template, template_variables=variables, datacenters=policy.datacenters)


def links_document(ids: Iterable[str], names: Iterable[str]) -> tuple[AclLink, ...]:
    return tuple(AclLink(link_id, name) for link_id, name in zip(ids, names, strict=True))


def with_hash[Hashed: (AclPolicy, AclRole, AclToken)](document: Hashed) -> Hashed:
    """Set the hash of the editable fields, which clients use to detect changes."""
    shown = msgspec.to_builtins(document)
    content = msgspec.json.encode({name: value for name, value in shown.items() if name not in _NOT_HASHED})
    document.hash = msgspec.to_builtins(hashlib.blake2b(content, digest_size=32).digest())
    return document


def time_text(nanoseconds: int) -> str:
    """Return a time as Go writes it."""
    seconds, rest = divmod(nanoseconds, 10**9)
    text = (_EPOCH + timedelta(seconds=seconds)).strftime("%Y-%m-%dT%H:%M:%S")
    return text + (f".{rest:09}".rstrip("0") if rest else "") + "Z"
