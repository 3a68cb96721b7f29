"""`coordctl acl token update`: the changed token, what it loses, and the command that restores that.

As in Consul, management counts as the policy `global-management`.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from msgspec.structs import replace

from coordd.access.builtin import GLOBAL_MANAGEMENT
from coordd.errors import ConflictError, CoorddError, NotFoundError
from coordd.messages.acl import AclSetToken, Grants, NodeIdentity, ServiceIdentity
from coordd.messages.acl_query import ListRoles, Roles
from coordd.messages.command import Done
from coordd.messages.query import ListTokens, ResolveToken, TokenInfo, TokenRules, Tokens
from coordd.processes.advice import command_line
from coordd_cli import grace_period
from coordd_cli.call import Call
from coordd_cli.parsing.token_options import write_token
from coordd_cli.updates.losses import OptionalReader, connection_options, warn

_MAX_ATTEMPTS = 10


@dataclass(frozen=True)
class TokenChange:
    """The requested change. None keeps a field."""

    keeps_policies: bool
    added: Sequence[str]
    removed: Sequence[str]
    management: bool
    roles: tuple[str, ...] | None
    services: tuple[ServiceIdentity, ...] | None
    nodes: tuple[NodeIdentity, ...] | None
    description: str | None

    def applied_to(self, old: TokenInfo) -> AclSetToken:
        """Raises: NotFoundError if a removed policy is missing, so that a typo can't look like a revocation."""
        details, held = old.details, _policies(old)
        if missing := _without(self.removed, held):
            raise NotFoundError(
                f"token {old.accessor} has no policy {missing[0]!r}; it has {', '.join(held) or 'none'}"
            )
        policies = [*(_without(held, self.removed) if self.keeps_policies else ()), *self.added]
        grants = Grants(
            tuple(_without(policies, [GLOBAL_MANAGEMENT])),
            details.grants.services if self.services is None else self.services,
            details.grants.nodes if self.nodes is None else self.nodes,
            details.grants.templates,
        )
        return AclSetToken(
            old.accessor,
            b"",
            old.description if self.description is None else self.description,
            self.management or GLOBAL_MANAGEMENT in policies,
            grants,
            details.roles if self.roles is None else self.roles,
            details.local,
            details.expires,
            details.method,
        )


def update_token(call: Call, accessor: str, change: TokenChange, *, yes: bool) -> None:
    if grace_period.applies(yes=yes):
        old = _read(call, accessor)
        lost, _ = _loss(old, change.applied_to(old))
        if len(lost) > len(set(change.removed)):
            if not change.keeps_policies:
                call.render.note("the token's policies are replaced unless you give --keep-policies or --add-policy")
            grace_period.wait(call, f"remove {', '.join(lost)} from token {accessor}")
    is_own = False
    with suppress(CoorddError):
        is_own = OptionalReader(call).read(ResolveToken(), TokenRules).accessor == accessor != "anonymous"
    for _attempt in range(_MAX_ATTEMPTS):
        old = _read(call, accessor)
        new = change.applied_to(old)
        warning = "" if new.management else lockout_warning(call, old)
        done = _write(call, old, replace(new, cas=old.modify_index) if change.keeps_policies else new)
        if done.ok:
            call.render.done(f"token {accessor} is changed", accessor=accessor, index=done.index)
            _report(call, old, new, is_own=is_own)
            _warn_of_management_roles(call, old, new)
            call.render.note(warning)
            return
    raise ConflictError(f"token {accessor} is being modified concurrently, so it was left unchanged; try again")


def lockout_warning(call: Call, token: TokenInfo) -> str:
    """Return a warning if this is the only management token that never expires, or "". Call this
    before the write, which may revoke the caller's own token. Errors are ignored."""
    if token.management and not token.details.expires:
        with suppress(CoorddError):
            tokens = OptionalReader(call).read(ListTokens(), Tokens).tokens
            if all(other.details.expires for other in tokens if other.management and other.accessor != token.accessor):
                return (
                    "warning: all remaining management tokens will expire; "
                    "use one of them to run: coordctl acl token create --management"
                )
    return ""


def _warn_of_management_roles(call: Call, old: TokenInfo, new: AclSetToken) -> None:
    """Warn if a role makes the removal of a policy ineffective. Errors are ignored."""
    if not new.roles or not _without(_policies(old), _policies(new)):
        return
    with suppress(CoorddError):
        for role in OptionalReader(call).read(ListRoles(), Roles).roles:
            if role.id in new.roles and GLOBAL_MANAGEMENT in role.grants.policies:
                revoke = command_line(["etcdctl", "user", "revoke-role", new.description, "root"])
                is_etcd_root = (new.method, role.name) == ("builtin/etcd-user", "etcd-root")
                call.render.note(
                    f"warning: token {old.accessor} is still a management token through the role {role.name}",
                    f"to remove the role, run: {revoke}" if is_etcd_root else "to restrict it, remove that role too",
                )


def _read(call: Call, accessor: str) -> TokenInfo:
    for token in call.link.read(ListTokens(accessor), Tokens, "default").tokens:
        if token.accessor == accessor:
            return token
    if accessor != "anonymous":
        raise NotFoundError(f"there is no token with the accessor {accessor!r}")
    return TokenInfo(accessor, "", (), False, 0, 0)


def _write(call: Call, old: TokenInfo, new: AclSetToken) -> Done:
    if old.details.roles or old.details.grants.services or old.details.grants.nodes:
        return call.link.write(new, Done)  # the first version's command can't remove these
    return write_token(call, new)


def _report(call: Call, old: TokenInfo, new: AclSetToken, *, is_own: bool) -> None:
    lost, options = _loss(old, new)
    options += connection_options(call, with_token=not is_own)
    words = [*options, "--", old.accessor] if old.accessor.startswith("-") else [old.accessor, *options]
    restore = command_line(["coordctl", "acl", "token", "update", *words])
    subject, grants = f"token {old.accessor}", old.details.grants
    warn(call, subject, lost, f"to restore, run{' with another management token' if is_own else ''}: {restore}")
    scopes = [(item.service, item.datacenters) for item in grants.services if item not in new.grants.services]
    scopes += [(item.node, (item.datacenter,)) for item in grants.nodes if item not in new.grants.nodes]
    scoped = [f"the identity {name} for datacenter {' and '.join(scope)}" for name, scope in scopes if any(scope)]
    warn(call, subject, scoped, f"only the HTTP API can restore the datacenters: PUT /v1/acl/token/{old.accessor}")


def _loss(old: TokenInfo, new: AclSetToken) -> tuple[list[str], list[str]]:
    """Return what the token loses, and the options that give each such field its old value."""
    before, after, details = _policies(old), _policies(new), old.details
    lost = [f"policy {name}" for name in _without(before, after)]
    options = ["--keep-policies"]
    if lost:
        options = _repeated("--add-policy", _without(before, after))
        options += _repeated("--remove-policy", _without(after, before))
    kept_roles = [name for id_, name in zip(details.roles, details.role_names, strict=False) if id_ in new.roles]
    links = {"role": (list(details.role_names), kept_roles)}
    links |= {kind: (names, _identities(new.grants)[kind]) for kind, names in _identities(details.grants).items()}
    for kind, (names, kept) in links.items():
        if removed := _without(names, kept):
            lost += [f"{kind} {name}" for name in removed]
            options += _repeated("--" + kind.replace(" ", "-"), names)
    return lost, options


def _identities(grants: Grants) -> dict[str, list[str]]:
    """Return the identities that apply here. Restoring another by its name would grant more than before."""
    return {
        "service identity": [identity.service for identity in grants.services if identity.here],
        "node identity": [identity.node for identity in grants.nodes if identity.here],
    }


def _policies(token: TokenInfo | AclSetToken) -> list[str]:
    names = token.policies if isinstance(token, TokenInfo) else token.grants.policies
    return [GLOBAL_MANAGEMENT, *names] if token.management else list(names)


def _without(names: Sequence[str], others: Sequence[str]) -> list[str]:
    return [name for name in dict.fromkeys(names) if name not in others]


def _repeated(option: str, values: Sequence[str]) -> list[str]:
    return [word for value in values for word in (option, value)]
