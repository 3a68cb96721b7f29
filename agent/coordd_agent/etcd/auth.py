"""etcd's Auth service: users and roles, which are stored as coordd's own tokens and policies.

- A role NAME is a policy whose rules are ranges of keys (`policy_of`). The role `root` makes
  its users management tokens.
- A user is a token with such policies. Its secret is derived from name and password, so that
  no password is stored. `Authenticate` returns this secret, which the client then sends as it
  would any other token. The secret of any other token of the cluster is accepted as a
  password too, under any name.

Each method changes the state with one command, or with several of which only the last one has a
lasting effect. So a client can repeat a method that was interrupted. If another client has changed a
user or role in the meantime, the method reads it again and starts over (`AclSetToken.cas`).
"""

import asyncio
import copy
import json
import secrets
import uuid
from collections.abc import Callable, Iterable, Mapping

from msgspec.structs import replace

from coordd import limits
from coordd.access.builtin import ETCD_USER, GLOBAL_MANAGEMENT
from coordd.access.rules import RANGES, KeyRange, parse_stored_rules
from coordd.access.sealing import hash_of
from coordd.errors import DeniedError
from coordd.messages.acl import (
    AclConfigure,
    AclRemovePolicy,
    AclRemoveRole,
    AclSetPolicy,
    AclSetRole,
    AclSetToken,
    AclStart,
    Grants,
)
from coordd.messages.acl_query import AuthMethods, ListAuthMethods, ListRoles, OwnToken, Roles
from coordd.messages.command import AclDeleteToken
from coordd.messages.key_bytes import byte_range, spelled
from coordd.messages.query import (
    ListPolicies,
    ListTokens,
    Policies,
    PolicyInfo,
    ResolveToken,
    TokenInfo,
    TokenRules,
    Tokens,
)
from coordd_agent.etcd.caller import Caller
from coordd_agent.etcd.connection import wire
from coordd_agent.etcd.connection.wire import Message
from coordd_agent.etcd.errors import INVALID, NO_USER, PRECONDITION, WRONG_PASSWORD, EtcdError
from coordd_agent.etcd.keys import ALL, range_of
from coordd_agent.etcd.method import Method
from coordd_agent.etcd.passwords import Passwords, policy_of, role_names, role_of
from coordd_agent.etcd.protocol import value_of

ROOT = "root"
_MANAGEMENT = str(uuid.uuid5(uuid.NAMESPACE_URL, "etcd root"))
"""Id of the coordd role that grants management permissions to users with etcd's role `root`. Unlike
a token's management flag, it can be assigned before ACLs are enabled."""
_BOOTSTRAP_ACCESSOR = str(uuid.uuid5(uuid.NAMESPACE_URL, "etcd auth enable"))
"""Accessor id of the ACL bootstrap token."""
_ANY_SESSION = {"session": {"": "write"}}
"""Rules in every role, which allow its users to create leases."""
_BACKUP_RULES = {"acl": "write"}
"""The rules of the policy for backups, which `coordctl setup` creates in every cluster."""
_LEVELS = {"read": "READ", "write-only": "WRITE", "write": "READWRITE"}
"""Maps coordd's access levels to etcd's permission types, in the order of etcd's enum."""
_RANGES_PER_ITERATION = 1_000

_passwords = Passwords()


async def _secret(caller: Caller, user: str, password: str) -> str:
    """Return the secret of the token that a user with this password has. Raises: BusyError, EtcdError."""
    if _is_too_long(user, password):
        raise EtcdError(INVALID, f"coordd: {limits.ETCD_CREDENTIAL.too_large}")
    return await _passwords.secret(await _salt(caller, await _acl_config(caller)), user, password, caller.host)


def _is_too_long(user: str, password: str) -> bool:
    return max(len(user), len(password)) > limits.ETCD_CREDENTIAL.size


async def _salt(caller: Caller, access: TokenRules) -> str:
    await caller.cluster.refresh()
    return access.salt or caller.cluster.id


# --- enable and disable -------------------------------------------------------------------------------------------------


async def _acl_config(caller: Caller) -> TokenRules:
    """Return whether access control is on, and the default policy.

    The query is anonymous, because the caller's token may be invalid: clients from 3.6 on attach their
    old token to `Authenticate`, and users can change their own password.
    """
    anonymous = copy.copy(caller)
    anonymous.token = ""
    resolved = await anonymous.read(ResolveToken(without_rules=True), TokenRules)
    caller.cluster.authorizers.enabled = resolved.enabled
    return resolved


async def _is_enabled(caller: Caller) -> bool:
    return (await _acl_config(caller)).enabled


async def _enable(caller: Caller, request: Message) -> Message:
    """Enable ACLs. One command bootstraps them, and from then on the user `root` has all
    permissions."""
    users = await _users(caller)
    if (root := users.get(ROOT)) is None:
        raise EtcdError(PRECONDITION, "etcdserver: root user does not exist")
    if policy_of(ROOT) not in _policies_of(root):
        raise EtcdError(PRECONDITION, "etcdserver: root user does not have root role")
    for user in users.values():
        if policy_of(ROOT) in user.policies and _MANAGEMENT not in user.details.roles:
            await _grant_root(caller, user.description)
    await _delete_bootstrap_token(caller)  # left over if an earlier call was interrupted
    secret = secrets.token_urlsafe(32)
    try:
        await caller.write(AclStart(_BOOTSTRAP_ACCESSOR, hash_of(secret), "For a moment, to enable etcd's users"))
    except DeniedError:  # ACLs were already bootstrapped
        await caller.write(AclConfigure((await _acl_config(caller)).default))
    else:
        await _delete_bootstrap_token(Caller(caller.cluster, secret))
    return await _auth_response(caller)


async def _delete_bootstrap_token(caller: Caller) -> None:
    """Delete the bootstrap token. The user `root` is marked as management first, because a cluster
    never deletes its last management token."""
    if (await caller.read(ListTokens(_BOOTSTRAP_ACCESSOR), Tokens)).tokens:
        await _change_user(caller, ROOT, lambda root: replace(_rewrite_command(root), management=True))
        await caller.write(AclDeleteToken(_BOOTSTRAP_ACCESSOR))


async def _disable(caller: Caller, request: Message) -> Message:
    if (config := await _acl_config(caller)).enabled:
        (await caller.authorizer()).require("acl", "", "write")
        if foreign := await _foreign_access(caller):
            raise EtcdError(
                PRECONDITION,
                f"coordd: access control also protects Consul's API, and the {foreign} is not from etcd's users or "
                "roles; remove it first, or run `coordctl acl default allow` to allow what no rule denies",
            )
        await caller.write(AclConfigure(config.default, disabled=True))
    return await _auth_response(caller)


async def _foreign_access(caller: Caller) -> str:
    """Name something that grants or restricts access and was set up through another API, or return "".

    Management tokens, the tokens of agents and the policy for backups don't count, because a cluster for etcd's
    clients needs them too.
    """
    for policy in (await caller.read(ListPolicies(brief=True), Policies)).policies:
        if not policy.digest and json.loads(policy.rules) == _BACKUP_RULES:
            continue
        role = role_of(policy.name)
        if not role or _has_foreign_rules(await _role(caller, role) if policy.digest else policy):
            return f"policy {policy.name}"
    if roles := [role for role in (await caller.read(ListRoles(), Roles)).roles if role.id != _MANAGEMENT]:
        return f"role {roles[0].name}"
    if methods := (await caller.read(ListAuthMethods(), AuthMethods)).methods:
        return f"auth method {methods[0].name}"
    for token in (await caller.read(ListTokens(), Tokens)).tokens:
        if token.details.grants.services or token.details.grants.templates:
            return f"token {token.accessor}"
    return ""


def _has_foreign_rules(policy: PolicyInfo) -> bool:
    """Return whether a role's policy has rules that etcd's API neither writes nor shows."""
    return any(part != RANGES and rules != _ANY_SESSION.get(part) for part, rules in json.loads(policy.rules).items())


async def _status(caller: Caller, request: Message) -> Message:
    return wire.AuthStatusResponse(header=await caller.header(), enabled=await _is_enabled(caller))


async def _authenticate(caller: Caller, request: Message) -> Message:
    access, name, password = await _acl_config(caller), request.name, request.password
    if not access.enabled:
        raise EtcdError(PRECONDITION, "etcdserver: authentication is not enabled")
    if not password or _is_too_long(name, password):
        raise WRONG_PASSWORD()
    salt = await _salt(caller, access)
    derived = await _passwords.secret(salt, name, password, caller.host)
    for secret in (derived, password):
        try:
            await Caller(caller.cluster, secret).read(ResolveToken(without_rules=True), TokenRules)
        except DeniedError:
            continue
        _passwords.remember(salt, name, password, derived)
        return wire.AuthenticateResponse(header=await caller.header(), token=secret)
    raise WRONG_PASSWORD()


async def _auth_response(caller: Caller) -> Message:
    """Invalidate the cached permissions, so that the next request sees the change, and return the
    response."""
    await _is_enabled(caller)
    caller.cluster.authorizers.forget()
    return wire.AuthResponse(header=await caller.header())


# --- users --------------------------------------------------------------------------------------------------------------


async def _users(caller: Caller) -> dict[str, TokenInfo]:
    tokens = (await caller.read(ListTokens(method=ETCD_USER), Tokens)).tokens
    users = [token for token in tokens if token.details.method == ETCD_USER]
    return {user.description: user for user in sorted(users, key=lambda user: user.create_index)}


async def _user(caller: Caller, name: str) -> TokenInfo:
    """Return the token of a user. Raises: EtcdError if there is no such user."""
    if (user := (await _users(caller)).get(name)) is None:
        raise EtcdError(PRECONDITION, "etcdserver: user name not found")
    return user


def _policies_of(user: TokenInfo) -> set[str]:
    """Return a user's policies. The management role counts as the policy of `root`, even if that policy
    was removed through another API."""
    return {*user.policies, policy_of(ROOT)} if _MANAGEMENT in user.details.roles else set(user.policies)


async def _change_user(caller: Caller, name: str, change: Callable[[TokenInfo], AclSetToken]) -> None:
    """Apply `change` to a user, retrying on a concurrent update. Raises: EtcdError."""
    while not (await caller.write(change(await _user(caller, name)))).ok:
        pass


def _rewrite_command(user: TokenInfo) -> AclSetToken:
    """Return a command that rewrites the user unchanged, including permissions granted outside
    etcd's API."""
    details = user.details
    return AclSetToken(
        accessor=user.accessor,
        secret_hash=b"",
        description=user.description,
        management=user.management,
        grants=details.grants,
        roles=details.roles,
        local=details.local,
        expires=details.expires,
        method=details.method,
        cas=user.modify_index,
    )


def _with_policies(user: TokenInfo, policies: Iterable[str]) -> AclSetToken:
    return replace(_rewrite_command(user), grants=replace(user.details.grants, policies=tuple(dict.fromkeys(policies))))


async def _grant_root(caller: Caller, name: str) -> None:
    management = Grants((GLOBAL_MANAGEMENT,))
    await caller.write(AclSetRole(_MANAGEMENT, "etcd-root", "Users of etcd's API with the role root", management))

    def granted(user: TokenInfo) -> AclSetToken:
        roles = dict.fromkeys((*user.details.roles, _MANAGEMENT))
        return replace(_with_policies(user, (*user.policies, policy_of(ROOT))), roles=tuple(roles))

    await _change_user(caller, name, granted)


def _without_root(user: TokenInfo) -> AclSetToken:
    command = _with_policies(user, [policy for policy in user.policies if policy != policy_of(ROOT)])
    roles = [role for role in user.details.roles if role != _MANAGEMENT]
    return replace(command, roles=tuple(roles), management=False)


async def _protect_root(caller: Caller, name: str) -> None:
    """Refuse to remove the user `root` or its role while ACLs are enabled. Raises: EtcdError."""
    if name == ROOT and await _is_enabled(caller):
        raise EtcdError(INVALID, "etcdserver: invalid auth management")


def _new_password(request: Message) -> str:
    """Raises: EtcdError if the request has only a bcrypt hash, from which no token can be derived."""
    if request.hashedPassword and not request.password:
        raise EtcdError(INVALID, "coordd: hashedPassword is not supported; send the password")
    return str(request.password)


async def _add_user(caller: Caller, request: Message) -> Message:
    """Add a user. The accessor id is derived from the name, so if two clients add it at the same
    time, one is refused."""
    if not request.name:
        raise NO_USER()
    already_exists = EtcdError(PRECONDITION, "etcdserver: user name already exists")
    if request.name in await _users(caller):
        raise already_exists
    secret = await _secret(caller, request.name, "" if request.options.no_password else _new_password(request))
    accessor = str(uuid.uuid5(uuid.NAMESPACE_URL, f"etcd user {request.name}"))
    added = await caller.write(AclSetToken(accessor, hash_of(secret), request.name, method=ETCD_USER, cas=0))
    if not added.ok:
        raise already_exists
    return await _auth_response(caller)


async def _get_user(caller: Caller, request: Message) -> Message:
    """Return the roles of a user. Users may always read their own roles."""
    own = (await caller.read(OwnToken(), Tokens)).tokens if caller.token else ()
    user = next(
        (token for token in own if token.description == request.name and token.details.method == ETCD_USER), None
    )
    roles = role_names(_policies_of(user or await _user(caller, request.name)))
    return wire.AuthUserGetResponse(header=await caller.header(), roles=roles)


async def _list_users(caller: Caller, request: Message) -> Message:
    return wire.AuthUserListResponse(header=await caller.header(), users=sorted(await _users(caller)))


async def _delete_user(caller: Caller, request: Message) -> Message:
    await _user(caller, request.name)
    await _protect_root(caller, request.name)
    await _delete_tokens(caller, request.name)
    return await _auth_response(caller)


async def _delete_tokens(caller: Caller, name: str, keep: str = "") -> None:
    """Delete the tokens of a user, except the accessor `keep`. A user has several tokens only if an
    older version was interrupted during a password change."""
    for token in (await caller.read(ListTokens(method=ETCD_USER), Tokens)).tokens:
        if token.details.method == ETCD_USER and token.description == name and token.accessor != keep:
            await caller.write(AclDeleteToken(token.accessor))


async def _change_password(caller: Caller, request: Message) -> Message:
    """Replace the secret of the user's token. The former secret still renews the user's leases
    (`state/access/former_secrets.py`)."""
    user = await _user(caller, request.name)
    secret = await _secret(caller, request.name, _new_password(request))
    await _delete_tokens(caller, request.name, keep=user.accessor)
    await _change_user(caller, request.name, lambda user: replace(_rewrite_command(user), secret_hash=hash_of(secret)))
    return await _auth_response(caller)


async def _grant_role(caller: Caller, request: Message) -> Message:
    """Grant a role to a user. As in etcd, the role `root` does not have to exist yet."""
    await _user(caller, request.user)
    if request.role == ROOT:
        if ROOT not in await _roles(caller):
            await _create_role(caller, ROOT)
        await _grant_root(caller, request.user)
    else:
        role = await _role(caller, request.role)
        await _change_user(caller, request.user, lambda user: _with_policies(user, (*user.policies, role.name)))
    return await _auth_response(caller)


async def _revoke_role(caller: Caller, request: Message) -> Message:
    policy = policy_of(request.role)
    if request.name == ROOT:
        await _protect_root(caller, request.role)

    def revoked(user: TokenInfo) -> AclSetToken:
        if policy not in _policies_of(user):
            raise EtcdError(PRECONDITION, "etcdserver: role is not granted to the user")
        remaining = [granted for granted in user.policies if granted != policy]
        return _without_root(user) if request.role == ROOT else _with_policies(user, remaining)

    await _change_user(caller, request.name, revoked)
    return await _auth_response(caller)


# --- roles --------------------------------------------------------------------------------------------------------------


async def _roles(caller: Caller) -> list[str]:
    return role_names(policy.name for policy in (await caller.read(ListPolicies(brief=True), Policies)).policies)


async def _role(caller: Caller, name: str) -> PolicyInfo:
    """Return the policy of a role. Raises: EtcdError if there is no such role."""
    if name and (policies := (await caller.read(ListPolicies(policy_of(name)), Policies)).policies):
        return policies[0]
    raise EtcdError(PRECONDITION, "etcdserver: role name not found")


def _ranges_of(role: PolicyInfo) -> dict[str, str]:
    return {"\0": "write"} if role.name == policy_of(ROOT) else dict(json.loads(role.rules).get(RANGES, {}))


async def _change_ranges(caller: Caller, name: str, change: Callable[[dict[str, str]], Mapping[str, str]]) -> Message:
    """Apply `change` to the key ranges of a role, retrying on a concurrent update. Other rules are
    preserved."""
    changed = False
    while not changed:
        role = await _role(caller, name)
        rules = json.dumps({**json.loads(role.rules), RANGES: change(_ranges_of(role))}, ensure_ascii=False)
        command = AclSetPolicy(
            role.id,
            role.name,
            rules,
            description=role.description,
            datacenters=role.datacenters,
            here=role.here,
            cas=role.modify_index,
        )
        changed = (await caller.write(command)).ok
    return await _auth_response(caller)


async def _add_role(caller: Caller, request: Message) -> Message:
    if not request.name:
        raise EtcdError(INVALID, "etcdserver: role name is empty")
    if request.name in await _roles(caller) or not await _create_role(caller, request.name):
        raise EtcdError(PRECONDITION, "etcdserver: role name already exists")
    return await _auth_response(caller)


async def _create_role(caller: Caller, name: str) -> bool:
    """Create a role. Return False if the name is already in use."""
    policy_id = str(uuid.uuid5(uuid.NAMESPACE_URL, f"etcd role {name}"))
    rules, description = json.dumps(_ANY_SESSION), "A role of etcd's API"
    return (await caller.write(AclSetPolicy(policy_id, policy_of(name), rules, description=description, cas=0))).ok


async def _get_role(caller: Caller, request: Message) -> Message:
    """Return the key ranges of a role. Users may always read their own roles."""
    own_rules = await caller.read(ResolveToken(with_names=True), TokenRules)
    rules = dict(zip(own_rules.policies, own_rules.rules, strict=False)).get(policy_of(request.role))
    if rules is not None and request.role != ROOT:
        ranges = dict(json.loads(rules).get(RANGES, {}))
    else:
        ranges = _ranges_of(await _role(caller, request.role))
    parsed = parse_stored_rules(json.dumps({RANGES: ranges})).ranges
    permissions: list[Message] = []
    for start in range(0, len(parsed), _RANGES_PER_ITERATION):
        if start:
            await asyncio.sleep(0)
        permissions += map(_permission, parsed[start : start + _RANGES_PER_ITERATION])
    permissions.sort(key=lambda perm: (perm.key, perm.range_end))
    return wire.AuthRoleGetResponse(header=await caller.header(), perm=permissions)


def _permission(key_range: KeyRange) -> Message:
    bounds = byte_range(key_range.first, key_range.end)
    end = b"" if key_range.end == f"{key_range.first}\0" else bounds.end or ALL
    level = value_of("PermissionType", _LEVELS[key_range.level])
    return wire.Permission(permType=level, key=bounds.first or ALL, range_end=end)


async def _list_roles(caller: Caller, request: Message) -> Message:
    return wire.AuthRoleListResponse(header=await caller.header(), roles=await _roles(caller))


async def _delete_role(caller: Caller, request: Message) -> Message:
    await _protect_root(caller, request.role)
    role = await _role(caller, request.role)
    if _has_foreign_rules(role):
        raise EtcdError(
            PRECONDITION,
            f"coordd: the policy {role.name} has rules that etcd's API does not show; "
            "review them with `coordctl acl policy read`, and delete the policy with `coordctl acl policy delete`",
        )
    if request.role == ROOT:
        for name in [name for name, holder in (await _users(caller)).items() if role.name in _policies_of(holder)]:
            await _change_user(caller, name, _without_root)
        await caller.write(AclRemoveRole(_MANAGEMENT))
    await caller.write(AclRemovePolicy(role.id))
    return await _auth_response(caller)


async def _grant(caller: Caller, request: Message) -> Message:
    levels = list(_LEVELS)
    if request.perm.permType not in range(len(levels)):
        raise EtcdError(INVALID, "etcdserver: invalid permission type")
    granted = {_range_name(request.perm.key, request.perm.range_end): levels[request.perm.permType]}
    return await _change_ranges(caller, request.name, lambda ranges: {**ranges, **granted})


async def _revoke(caller: Caller, request: Message) -> Message:
    name = _range_name(request.key, request.range_end)

    def revoked(ranges: dict[str, str]) -> dict[str, str]:
        if ranges.pop(name, None) is None:
            raise EtcdError(PRECONDITION, "etcdserver: permission is not granted to the role")
        return ranges

    return await _change_ranges(caller, request.role, revoked)


def _range_name(key: bytes, end: bytes) -> str:
    """Return the name of a range in policy rules: its bounds, separated by NUL. Without a key in
    the request, the range starts at the first key. Raises: EtcdError."""
    first, range_end = range_of(key or (ALL if end else key), end)
    return (
        first if range_end is None else "\0".join(bound.replace("\0", spelled(b"\0")) for bound in (first, range_end))
    )


_METHOD_TABLE = (
    ("AuthEnable", "enable", "AuthRequest", _enable),
    ("AuthDisable", "disable", "AuthRequest", _disable),
    ("AuthStatus", "status", "AuthRequest", _status),
    ("Authenticate", "authenticate", "AuthenticateRequest", _authenticate),
    ("UserAdd", "user/add", "AuthUserAddRequest", _add_user),
    ("UserGet", "user/get", "AuthUserRequest", _get_user),
    ("UserList", "user/list", "AuthRequest", _list_users),
    ("UserDelete", "user/delete", "AuthUserRequest", _delete_user),
    ("UserChangePassword", "user/changepw", "AuthUserChangePasswordRequest", _change_password),
    ("UserGrantRole", "user/grant", "AuthUserGrantRoleRequest", _grant_role),
    ("UserRevokeRole", "user/revoke", "AuthUserRevokeRoleRequest", _revoke_role),
    ("RoleAdd", "role/add", "AuthRoleAddRequest", _add_role),
    ("RoleGet", "role/get", "AuthRoleRequest", _get_role),
    ("RoleList", "role/list", "AuthRequest", _list_roles),
    ("RoleDelete", "role/delete", "AuthRoleRequest", _delete_role),
    ("RoleGrantPermission", "role/grant", "AuthRoleGrantPermissionRequest", _grant),
    ("RoleRevokePermission", "role/revoke", "AuthRoleRevokePermissionRequest", _revoke),
)
METHODS = tuple(
    Method(f"etcdserverpb.Auth/{name}", f"auth/{path}", request, run) for name, path, request, run in _METHOD_TABLE
)
