"""Policy and role documents, and `?expanded`: a token with every source of its permissions.

Built-in policies are not stored, nor are those derived from identities and templated policies
(`synthetic_policy`).
"""

import hashlib
import json
import uuid
from collections.abc import Iterator, Sequence

import msgspec

from coordd.access.authorizer import Authorizer
from coordd.access.builtin import GLOBAL_MANAGEMENT, as_hcl, as_stored, builtin, identity_rules
from coordd.access.policy import load_policy
from coordd.access.policy_text import content_hash, shown_text
from coordd.access.rules import Rules
from coordd.messages.acl import Grants
from coordd.messages.acl_query import ExplainedTokens, ExplainTokens, RoleInfo
from coordd.messages.query import PolicyInfo, TokenInfo
from coordd_agent.consul.access.schemas import AclExpandedToken, AclPolicy, AclRole
from coordd_agent.consul.access.shared import grants_document, stored_policies, stored_roles, with_hash, with_rules
from coordd_agent.consul.endpoint import Request


def policy_document(policy: PolicyInfo) -> AclPolicy:
    return AclPolicy(
        policy.id,
        policy.name,
        policy.description,
        shown_text(policy),
        policy.datacenters,
        policy.digest or content_hash(policy),
        policy.create_index,
        policy.modify_index,
    )


def built_in(name_or_id: str) -> PolicyInfo | None:
    policy = builtin(name_or_id)
    return as_stored(policy) if policy is not None else None


def synthetic_policy(description: str, rules: str, datacenters: Sequence[str] = ()) -> AclPolicy:
    """Return the policy that follows from an identity or a templated policy. `rules` are in HCL."""
    digest = hashlib.blake2b(rules.encode(), digest_size=16).hexdigest()
    return policy_document(
        PolicyInfo(
            name=f"synthetic-policy-{digest}",
            description=f"synthetic policy {description}",
            rules="",
            create_index=0,
            modify_index=0,
            id=str(uuid.UUID(digest)),
            text=rules,
            datacenters=tuple(datacenters),
        )
    )


def role_document(role: RoleInfo) -> AclRole:
    document = AclRole(role.id, role.name, role.description, **grants_document(role.grants, role.policy_ids))
    document.create_index, document.modify_index = role.create_index, role.modify_index
    return with_hash(document)


async def expanded(request: Request, token: TokenInfo) -> AclExpandedToken:
    """Return a document with only the fields that `?expanded` adds. Raises: DeniedError."""
    grants = token.details.grants
    if token.management:
        grants = msgspec.structs.replace(grants, policies=(GLOBAL_MANAGEMENT, *grants.policies))
    roles, granted, policy_infos = await _permissions_of(request, grants, token.details.roles)
    policies = {info.id: policy_document(await with_rules(request, info)) for info in policy_infos}
    policies |= {policy.id: policy for each in granted for policy in _of_identities(each)}
    explained = await request.cluster.find(ExplainTokens(token.accessor, compact=True), ExplainedTokens)
    return AclExpandedToken(
        expanded_policies=list(policies.values()),
        expanded_roles=[role_document(role) for role in roles],
        namespace_default_policies=None,
        namespace_default_roles=None,
        default_policy=explained.default,
        down_policy="extend-cache",
        resolved_by_agent=request.agent.node,
    )


async def may_write_acl(request: Request, grants: Grants, roles: Sequence[str]) -> bool:
    """Return whether these grants and role ids allow writing ACLs, and therefore reading all
    secrets."""
    _, granted, policies = await _permissions_of(request, grants, roles)
    parsed = [load_policy(text) for grant_set in granted for _, text in identity_rules(grant_set)]
    parsed += [load_policy((await with_rules(request, policy)).rules) for policy in policies if policy.here]
    return Authorizer([Rules(whole=policy.whole) for policy in parsed]).allows("acl", "", "write")


async def _permissions_of(
    request: Request, grants: Grants, roles: Sequence[str]
) -> tuple[list[RoleInfo], list[Grants], list[PolicyInfo]]:
    """Return the roles with these ids, the given grants with those of the roles, and their
    policies."""
    own = [role for role in await stored_roles(request, *roles) if role.id in roles]
    granted = [grants, *(role.grants for role in own)]
    names = dict.fromkeys(name for grant_set in granted for name in grant_set.policies)
    stored = {policy.name: policy for policy in await stored_policies(request, *names)}
    policies = (stored.get(name) or built_in(name) for name in names)
    return own, granted, [policy for policy in policies if policy is not None]


def _of_identities(grants: Grants) -> Iterator[AclPolicy]:
    """Return the policies of all identities and templates, including those for other
    datacenters."""
    for service in grants.services:
        alone = Grants(services=(msgspec.structs.replace(service, here=True),))
        yield _of_one(f'for service identity "{service.service}"', alone, service.datacenters)
    for node in grants.nodes:
        alone = Grants(nodes=(msgspec.structs.replace(node, here=True),))
        yield _of_one(f'for node identity "{node.node}"', alone, (node.datacenter,))
    for template in grants.templates:
        alone = Grants(templates=(msgspec.structs.replace(template, here=True),))
        yield _of_one(f"generated from templated policy: {template.template}", alone, template.datacenters)


def _of_one(about: str, alone: Grants, datacenters: Sequence[str]) -> AclPolicy:
    ((_, rules),) = identity_rules(alone)
    return synthetic_policy(about, as_hcl(json.loads(rules)), datacenters)
