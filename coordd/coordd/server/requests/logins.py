"""Log in with a JSON Web Token: create an ACL token according to the binding rules."""

from coordd.access.authorizer import ALLOW_ALL
from coordd.access.logins import bound, identity_of
from coordd.errors import ConflictError, DeniedError, InvalidError
from coordd.messages.acl import AclSetToken
from coordd.messages.acl_query import (
    AuthMethodInfo,
    AuthMethods,
    BindingRules,
    ListAuthMethods,
    ListBindingRules,
    ListRoles,
    Login,
    Roles,
)
from coordd.messages.query import ListPolicies, Policies
from coordd.server.rpc.validation import require_lower_case
from coordd.state.access.acl import HASH_BYTES
from coordd.state.machine import Machine

_MILLISECOND = 1_000_000


def login_command(machine: Machine, login: Login, date: int) -> AclSetToken:
    """Return the command that creates the token for a login. Policies and roles that are bound but
    don't exist are left out, as in Consul. Raises: DeniedError, InvalidError, or ConflictError if
    access control is off or the accessor is in use."""
    if not machine.acl_enabled:
        raise ConflictError("access control is off: no login is needed")
    method = _method(machine, login.method)
    who = identity_of(method, login.bearer.decode("ascii", "replace"))
    _require_new(machine, login)
    rules = machine.query(ListBindingRules(method=method.name), ALLOW_ALL).value
    own = list(rules.rules) if isinstance(rules, BindingRules) else []
    bindings = bound(own, who, login.datacenter)
    names = bindings.grants.policies
    policies = machine.query(ListPolicies(matching=names), ALLOW_ALL).value if names else None
    roles = machine.query(ListRoles(matching=tuple(bindings.roles)), ALLOW_ALL).value if bindings.roles else None
    known = {item.name for item in policies.policies} if isinstance(policies, Policies) else set()
    ids = {item.name: item.id for item in roles.roles} if isinstance(roles, Roles) else {}
    bound_roles = tuple(ids[name] for name in bindings.roles if name in ids)
    grants = type(bindings.grants)(
        tuple(name for name in bindings.grants.policies if name in known),
        bindings.grants.services,
        bindings.grants.nodes,
    )
    if not (grants.policies or grants.services or grants.nodes or bound_roles):
        raise DeniedError("permission denied: no binding rule grants this login any permissions")
    return AclSetToken(
        login.accessor,
        login.secret_hash,
        login.description,
        grants=grants,
        roles=bound_roles,
        local=method.locality != "global",
        expires=date + method.max_ttl_ms * _MILLISECOND if method.max_ttl_ms else 0,
        method=method.name,
    )


def _require_new(machine: Machine, login: Login) -> None:
    """Check that the token is new: `AclSetToken` without a hash would change an existing one."""
    if len(login.secret_hash) != HASH_BYTES:
        raise InvalidError(f"the token's secret must be given as a SHA-256 hash of {HASH_BYTES} bytes")
    require_lower_case(login.accessor)
    if not machine.accessor_is_free(login.accessor):
        raise ConflictError("Provided AccessorID is already in use")


def _method(machine: Machine, name: str) -> AuthMethodInfo:
    methods = machine.query(ListAuthMethods(name), ALLOW_ALL).value if name else None
    if not isinstance(methods, AuthMethods) or not methods.methods:
        raise DeniedError("ACL token not found: there is no such auth method")
    return methods.methods[0]
