"""/v1/acl/policy and /v1/acl/role: sets of rules, and sets of policies."""

import asyncio
import json
import re
import uuid
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor

from coordd import limits
from coordd.access.builtin import GLOBAL_MANAGEMENT, GLOBAL_READ_ONLY, TEMPLATES, Template, as_hcl, builtin
from coordd.access.consul_rules import UnknownLevelError, read_rules
from coordd.access.policy import LARGE_LENGTH
from coordd.access.policy_text import fitted, shown_text
from coordd.access.rule_mistakes import IneffectiveRuleError, check_denials
from coordd.errors import InvalidError
from coordd.messages.acl import AclRemovePolicy, AclRemoveRole, AclSetPolicy, AclSetRole, Grants
from coordd.messages.acl_query import ListRoles, RoleInfo
from coordd.messages.query import ListPolicies, Policies, PolicyInfo
from coordd.types import Index
from coordd_agent.catalog.node_ids import is_id
from coordd_agent.consul.access import cas
from coordd_agent.consul.access.expanded import built_in, policy_document, role_document, synthetic_policy
from coordd_agent.consul.access.schemas import (
    AclPolicy,
    AclPolicyInList,
    AclRole,
    AclTemplate,
    AclTemplateVariables,
    PolicyRules,
    PolicyValidation,
)
from coordd_agent.consul.access.shared import (
    ACL_READ,
    ACL_WRITE,
    body,
    grants_from,
    lookup_error,
    named,
    policy_names,
    stored_policies,
    stored_roles,
    unknown,
    with_rules,
)
from coordd_agent.consul.endpoint import ABSENT, Answer, Endpoint, Json, Parameter, Read, Request
from coordd_agent.httpserver.errors import HttpError

_NAME = re.compile(r"[A-Za-z0-9_-]+")
_MAX_NAME = {"Policy": 128, "Role": 256}
_MAX_IGNORED, _MAX_IGNORED_LENGTH = 32, 128
_translator = ThreadPoolExecutor(1, "policies")
"""Translates large policies. More threads would take more of the interpreter's time from the loop."""


# --- policies -----------------------------------------------------------------------------------------------------------


def _policies(request: Request) -> Read[list[AclPolicyInList]]:

    def show(result: Policies) -> Json:
        policies = built_in(GLOBAL_MANAGEMENT), built_in(GLOBAL_READ_ONLY), *result.policies
        return [_in_list(policy_document(policy)) for policy in policies if policy is not None]

    return Read(ListPolicies(brief=True), show)


def _in_list(policy: AclPolicy) -> AclPolicyInList:
    indexes = policy.create_index, policy.modify_index
    return AclPolicyInList(
        policy.datacenters or None, policy.id, policy.name, policy.description, policy.hash, *indexes
    )


def _policy_by_id(request: Request) -> Read[AclPolicy]:
    policy = _id(request, "policy")

    def show(result: Policies) -> Json:
        return _one_policy(
            built_in(policy) or next((policy_info for policy_info in result.policies if policy_info.id == policy), None)
        )

    return Read(ListPolicies(matching=(policy,)), show)


def _policy_by_name(request: Request) -> Read[AclPolicy]:
    # Consul's Go client escapes the name twice.
    if not (name := request.arguments["name"].replace("%2F", "/").replace("%2f", "/")):
        raise HttpError(400, "Bad request: Missing policy Name")
    return Read(
        ListPolicies(matching=(name.lower(),)),
        lambda result: _one_policy(built_in(name.lower()) or named(result.policies, name)),
    )


def _one_policy(policy: PolicyInfo | None) -> Json:
    if policy is None:
        return unknown("Requested policy does not exist: ACL not found", 404)
    return policy_document(policy)


def _id(request: Request, what: str) -> str:
    if not (identity := request.arguments["id"].lower()):
        raise HttpError(400, f"Bad request: Missing {what} ID")
    if problem := lookup_error(what, identity):
        raise HttpError(400, problem, read=True)
    return identity


async def _create_policy(request: Request) -> Answer[AclPolicy]:
    payload = body(request, AclPolicy, "Policy")
    if payload.id:
        raise HttpError(400, "Bad request: Cannot specify the ID when creating a new policy")
    _check_name("Policy", payload.name)
    known = await _known_policies(request, payload.name)
    if named(known.values(), payload.name) is not None or builtin(payload.name.lower()) is not None:
        raise HttpError(400, f'Invalid Policy: A Policy with Name "{payload.name}" already exists')
    return await _set_policy(request, str(uuid.uuid4()), payload)


async def _change_policy(request: Request) -> Answer[AclPolicy]:
    """Change a policy, or create one if the path has no id, as in Consul."""
    if not request.arguments["id"]:
        return await _create_policy(request)
    payload = body(request, AclPolicy, "Policy")
    policy = _id_to_change(request, "Policy", payload)
    if (fixed := built_in(policy)) is not None:
        return _unchanged(fixed, payload)
    known = await _known_policies(request, policy, payload.name)
    if policy not in known:
        raise HttpError(404, f"cannot find policy {policy}")
    index = _expected_index(request, "Policy", known[policy], payload.name)
    if _is_taken(known.values(), payload.name, policy) or builtin(payload.name.lower()) is not None:
        raise HttpError(400, f'Invalid Policy: A policy with name "{payload.name}" already exists')
    return await _set_policy(request, policy, payload, index, shown_text(await with_rules(request, known[policy])))


def _unchanged(fixed: PolicyInfo, given: AclPolicy) -> Answer:
    """Accept an update of a built-in policy that changes nothing. Raises: HttpError if anything
    differs."""
    policy = f"the builtin {fixed.name} policy is not permitted"
    if given.datacenters:
        raise HttpError(400, f"Changing the Datacenters of {policy}")
    if given.rules != fixed.text:
        raise HttpError(400, f"Changing the Rules for {policy}")
    if (given.name, given.description) != (fixed.name, fixed.description):
        raise HttpError(400, f"Changing the Name or Description of {policy}")
    return Answer(policy_document(fixed))


def _check_name(what: str, name: str) -> None:
    if not name:
        raise HttpError(400, f"Invalid {what}: no Name is set")
    if len(name) > _MAX_NAME[what] or not _NAME.fullmatch(name):
        raise HttpError(400, f"Invalid {what}: invalid Name. Only alphanumeric characters, '-' and '_' are allowed")


def _id_to_change(request: Request, what: str, given: AclPolicy | AclRole) -> str:
    """Return the id in the path. Raises: HttpError, including for a different id or an invalid name
    in the body."""
    identity = request.arguments["id"].lower()
    if given.id.lower() not in ("", identity):
        raise HttpError(400, f"Bad request: {what} ID in URL and payload do not match")
    if not request.has("cas"):
        _check_name(what, given.name)
    if not is_id(identity):
        raise HttpError(400, f"{what} ID invalid UUID")
    return identity


def _expected_index(request: Request, what: str, stored: PolicyInfo | RoleInfo, name: str) -> Index | None:
    """Return the request's `cas`, or None. Raises: HttpError, including for an invalid new name."""
    index = cas.expected_index(request, what.lower(), stored.modify_index)
    if name != stored.name:
        _check_name(what, name)
    return index


def _is_taken(known: Iterable[PolicyInfo | RoleInfo], name: str, own: str) -> bool:
    other = named((other for other in known if other.id != own), name)
    return other is not None


async def _known_policies(request: Request, *matching: str) -> dict[str, PolicyInfo]:
    return {policy.id: policy for policy in await stored_policies(request, *matching)}


async def _set_policy(
    request: Request, policy: str, given: AclPolicy, index: Index | None = None, stored_text: str = ""
) -> Answer:
    here = not given.datacenters or request.agent.datacenter in given.datacenters

    def translate() -> AclSetPolicy:
        translated = read_rules(given.rules)
        if given.rules.strip() != stored_text.strip():  # clients send the rules back to change another field
            check_denials(translated)
        return fitted(
            AclSetPolicy(
                policy, given.name, translated.rules, given.rules, given.description, given.datacenters, here, index
            )
        )

    try:
        command = await _run_translation(translate, given.rules)
    except InvalidError as error:
        is_bad_request = isinstance(error, UnknownLevelError | IneffectiveRuleError)
        raise HttpError(400 if is_bad_request else 500, error.text) from error
    await cas.write(request, "policy", command)
    stored = await with_rules(request, (await _known_policies(request, policy))[policy])
    return Answer(policy_document(stored), size=len(given.rules) if len(given.rules) > LARGE_LENGTH else 0)


async def _run_translation[T](translate: Callable[[], T], rules: str) -> T:
    if len(rules) <= LARGE_LENGTH:
        return translate()
    return await asyncio.get_running_loop().run_in_executor(_translator, translate)


async def _validate(request: Request) -> Answer[PolicyValidation]:
    """Return the rule types that a policy would ignore. Consul's API accepts those that deny nothing."""
    text = body(request, PolicyRules, "Policy").rules

    def ignored() -> tuple[str, ...]:
        names = read_rules(text).ignored[:_MAX_IGNORED]
        return tuple(name[:_MAX_IGNORED_LENGTH].encode(errors="replace").decode() for name in names)

    try:
        return Answer(PolicyValidation(await _run_translation(ignored, text)))
    except InvalidError as error:
        raise HttpError(400, error.text) from error


async def _delete_policy(request: Request) -> Answer[bool]:
    policy = _id(request, "policy")
    if (fixed := builtin(policy)) is not None:
        raise HttpError(400, f"Delete operation not permitted on the builtin {fixed.name} policy")
    await request.cluster.write(AclRemovePolicy(policy))
    return Answer(True)


# --- templated policies -------------------------------------------------------------------------------------------------


def _template(name: str) -> Template:
    if (template := TEMPLATES.get(name)) is None:
        raise HttpError(404, f"Invalid templated policy Name: {name}")
    return template


def _shown_template(name: str) -> AclTemplate:
    template = TEMPLATES[name]
    schema = {"type": "object", "properties": {"name": {"type": "string"}}, "required": ["name"]}
    rules = as_hcl(template.filled("{{.Name}}"))
    return AclTemplate(name, json.dumps(schema) if template.named else "", rules, template.description)


def _templates(request: Request) -> Answer[dict[str, AclTemplate]]:
    return Answer({name: _shown_template(name) for name in TEMPLATES})


def _one_template(request: Request) -> Answer[AclTemplate]:
    name = request.arguments["name"]
    _template(name)
    return Answer(_shown_template(name))


def _preview(request: Request) -> Answer[AclPolicy]:
    """Return the policy that a template gives with these variables, without storing it."""
    name = request.arguments["name"]
    template = _template(name)
    payload = (
        body(request, AclTemplateVariables, "Templated Policy") if request.body.strip() else AclTemplateVariables()
    )
    if template.named and not payload.name:
        raise HttpError(400, f"validation error with templated policy {name}: name is missing")
    rules = as_hcl(template.filled(payload.name))
    return Answer(synthetic_policy(f"generated from templated policy: {name}", rules))


# --- roles --------------------------------------------------------------------------------------------------------------


def _roles(request: Request) -> Read[list[AclRole]]:
    policy = request.first("policy").lower()
    return Read(
        ListRoles(),
        lambda result: [role_document(role) for role in result.roles if not policy or policy in role.policy_ids],
    )


def _role_by_id(request: Request) -> Read[AclRole]:
    role = _id(request, "role")
    return Read(ListRoles(role), lambda result: _one_role(next(iter(result.roles), None)))


def _role_by_name(request: Request) -> Read[AclRole]:
    if not (name := request.arguments["name"]):
        raise HttpError(400, "Bad request: Missing role Name")
    return Read(ListRoles(matching=(name.lower(),)), lambda result: _one_role(named(result.roles, name)))


def _one_role(role: RoleInfo | None) -> Json:
    return role_document(role) if role is not None else ABSENT


async def _create_role(request: Request) -> Answer[AclRole]:
    payload = body(request, AclRole, "Role")
    if payload.id:
        raise HttpError(400, "Bad request: Role ID in URL and payload do not match")
    _check_name("Role", payload.name)
    known = await _known_roles(request, payload.name)
    if named(known.values(), payload.name) is not None:
        raise HttpError(400, f'Invalid Role: A Role with Name "{payload.name}" already exists')
    return await _set_role(request, str(uuid.uuid4()), payload)


async def _change_role(request: Request) -> Answer[AclRole]:
    if not request.arguments["id"]:
        return await _create_role(request)
    payload = body(request, AclRole, "Role")
    role = _id_to_change(request, "Role", payload)
    known = await _known_roles(request, role, payload.name)
    if role not in known:
        raise HttpError(404, f"cannot find role {role}")
    index = _expected_index(request, "Role", known[role], payload.name)
    if _is_taken(known.values(), payload.name, role):
        raise HttpError(400, f'Invalid Role: A role with name "{payload.name}" already exists')
    return await _set_role(request, role, payload, index, known[role].grants if index is not None else None)


async def _known_roles(request: Request, *matching: str) -> dict[str, RoleInfo]:
    return {role.id: role for role in await stored_roles(request, *matching)}


async def _set_role(
    request: Request, role: str, given: AclRole, index: Index | None = None, stored: Grants | None = None
) -> Answer:
    grants = grants_from(request, given, "role", await policy_names(request, given.policies), stored)
    await cas.write(request, "role", AclSetRole(role, given.name, given.description, grants, index))
    return Answer(role_document((await _known_roles(request, role))[role]))


async def _delete_role(request: Request) -> Answer[bool]:
    role = _id(request, "role")
    await request.cluster.write(AclRemoveRole(role))
    return Answer(True)


ENDPOINTS = (
    Endpoint("GET", "/v1/acl/policies", _policies, "All policies, without their rules"),
    Endpoint(
        "PUT",
        "/v1/acl/policy",
        _create_policy,
        "Create a policy",
        ACL_WRITE,
        takes=AclPolicy,
        body_limit=limits.POLICY_BODY.size,
    ),
    Endpoint("GET", "/v1/acl/policy/{id}", _policy_by_id, "One policy"),
    Endpoint(
        "PUT",
        "/v1/acl/policy/{id}",
        _change_policy,
        "Change a policy",
        ACL_WRITE,
        takes=AclPolicy,
        parameters=(cas.CAS,),
        body_limit=limits.POLICY_BODY.size,
    ),
    Endpoint("DELETE", "/v1/acl/policy/{id}", _delete_policy, "Delete a policy, and the links to it", ACL_WRITE),
    Endpoint("GET", "/v1/acl/policy/name/{name}", _policy_by_name, "One policy, by its name"),
    Endpoint(
        "POST",
        "/v1/coordd/policy/validate",
        _validate,
        "Validate a policy's rules, and list the rule types that would be ignored",
        ACL_READ,
        takes=PolicyRules,
        body_limit=limits.POLICY_BODY.size,
    ),
    Endpoint("GET", "/v1/acl/templated-policies", _templates, "List templated policies", ACL_READ),
    Endpoint("GET", "/v1/acl/templated-policy/name/{name*}", _one_template, "One templated policy", ACL_READ),
    Endpoint(
        "POST",
        "/v1/acl/templated-policy/preview/{name*}",
        _preview,
        "Preview a templated policy",
        ACL_READ,
        takes=AclTemplateVariables,
    ),
    Endpoint("GET", "/v1/acl/roles", _roles, "All roles", parameters=(Parameter("policy", "Filter by policy ID"),)),
    Endpoint("PUT", "/v1/acl/role", _create_role, "Create a role", ACL_WRITE, takes=AclRole),
    Endpoint("GET", "/v1/acl/role/{id}", _role_by_id, "One role"),
    Endpoint(
        "PUT", "/v1/acl/role/{id}", _change_role, "Change a role", ACL_WRITE, takes=AclRole, parameters=(cas.CAS,)
    ),
    Endpoint("DELETE", "/v1/acl/role/{id}", _delete_role, "Delete a role, and the links to it", ACL_WRITE),
    Endpoint("GET", "/v1/acl/role/name/{name}", _role_by_name, "One role, by its name"),
)
