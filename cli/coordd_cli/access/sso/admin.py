"""The steps of the commands under `coordctl acl sso`. Each can be repeated after it was interrupted."""

from collections.abc import Sequence
from pathlib import Path

from coordd import limits
from coordd.access import sso
from coordd.access.logins import check_config
from coordd.errors import ConflictError, NotFoundError
from coordd.limits.reader import read_file
from coordd.messages import acl, acl_query
from coordd.messages.command import Done
from coordd.messages.durations import format_duration
from coordd.messages.query import Tokens
from coordd.messages.refusals import Conflict
from coordd_cli.access.sso import groups, method, oidc, provider
from coordd_cli.core import saved_login as saved
from coordd_cli.core.call import Call, UsageError
from coordd_cli.core.explanations import optional_read
from coordd_cli.core.settings import LOGIN_PORT

_FOR_PROGRAMS = f"the auth method {sso.METHOD} has no {sso.CLIENT_ID}, so it is no browser login, and stays as it is"


def read_ca(file: Path) -> str:
    """Return only the certificates in a file, because anybody may read them from the cluster. Raises: UsageError."""
    try:
        text = sso.certificates_in(read_file(file, limits.CERTIFICATE_FILE).decode(errors="replace"))
    except OSError as error:
        raise UsageError(f"--ca-file {file} can't be read: {error.strerror}") from error
    if not text:
        raise UsageError(f"--ca-file {file} has no certificate in PEM format")
    if len(text) > limits.AUTH_METHOD_CONFIG.size:
        raise UsageError(f"--ca-file {file} must have only the provider's CA: {limits.AUTH_METHOD_CONFIG.too_large}")
    try:
        provider.tls_context(text)
    except (OSError, ValueError) as error:
        raise UsageError(f"--ca-file {file} has an invalid certificate") from error
    return text


def setup(call: Call, change: method.MethodChange) -> None:
    method.validate(change)
    if (old := _stored_method(call)) is not None and not method.is_browser_login(old):
        raise ConflictError(f"{_FOR_PROGRAMS}; move its users to a method with another name, and delete it")
    new = method.changed_method(old, change)
    call.link.write(new, Done)
    config = check_config(new.config)
    issuer = method.issuer_of(config)
    call.render.done(f"people log in at {issuer}", issuer=issuer, client_id=config[sso.CLIENT_ID])
    if old is not None and (former := method.issuer_of(check_config(old.config))) != issuer:
        call.render.note(
            f"warning: logins from {former} stay valid until they expire, and the allowed groups now apply to {issuer}"
        )
    explained = optional_read(call, acl_query.ExplainTokens("anonymous", compact=True), acl_query.ExplainedTokens)
    if explained is not None and not explained.enabled:
        call.render.note("access control is off, so nobody can log in until you run `coordctl acl bootstrap`")


def allow(call: Call, name: str, policies: Sequence[str]) -> None:
    groups.validate(name)
    if not method.groups_claim_of(check_config(_browser_login(call).config)):
        raise ConflictError("the auth method maps no claim to list.groups: coordctl acl sso setup --groups-claim CLAIM")
    group = _group(call, name)
    role = groups.role_with(group, policies)
    try:
        is_written = call.link.write(role, Done).ok
    except ConflictError as error:
        if error.reason != Conflict.ROLE_EXISTS.name:
            raise
        raise ConflictError(f"the role {role.name} exists, and is not this group's: rename or delete it") from error
    if not is_written:
        raise ConflictError(f"the role {role.name} was changed meanwhile: try again")
    call.link.write(groups.rule_for(group, role.name), Done)
    granted = role.grants.policies
    call.render.done(f"group {name} has {', '.join(granted)}", group=name, role=role.name, policies=granted)


def disallow(call: Call, name: str) -> None:
    _browser_login(call)
    group = _group(call, name)
    if not (group.role or group.rule):
        raise NotFoundError(f"group {name!r} is not allowed; `coordctl acl sso show` lists the groups")
    # The role goes last, because the caller's own permissions may come from it.
    call.link.write(acl.AclRemoveBindingRule(groups.id_of(name)), Done)
    call.link.write(acl.AclRemoveRole(groups.id_of(name)), Done)
    call.render.done(f"group {name} has no policies", group=name)


def show(call: Call) -> None:
    stored = _browser_login(call)
    config, rules = check_config(stored.config), _rules(call)
    allowed = groups.groups_in(_roles(call), rules)
    agent = saved.canonical_url(call.settings.http) if call.resolved.over_http else ""
    settings = {
        "issuer": method.issuer_of(config),
        "client_id": config[sso.CLIENT_ID],
        "ttl": format_duration(stored.max_ttl_ms * 10**6),
        "name_claim": config.get(sso.NAME_CLAIM) or sso.DEFAULT_NAME_CLAIM,
        "groups_claim": method.groups_claim_of(config),
        "scopes": config.get(sso.SCOPES) or ([] if call.render.json else "automatic"),
        "private_ca": method.has_ca(config),
        "cli_redirect": oidc.redirect_uri(LOGIN_PORT),
        "ui_redirect": f"{agent if sso.is_secure(agent) else 'https://AGENT'}/ui/login.html",
        "other_rules": len(rules) - sum(group.rule is not None for group in allowed),
    }
    rows = [{"group": name, "role": role.name, "policies": role.grants.policies} for name, role, _ in allowed if role]
    call.render.record(settings | {"groups": rows} if call.render.json else settings)
    if not call.render.json:
        call.render.done("")
        call.render.rows(rows, ["group", "role", "policies"])
    for name, role, rule in allowed:
        if not (role and rule and rule.bind_name == role.name):
            call.render.note(f"warning: group {name!r} is not bound to its role: run `acl sso allow` or `disallow`")


def remove(call: Call) -> None:
    """Delete the method before the roles: a login that outlived a denying role would gain permissions."""
    roles = [group.role for group in groups.groups_in(_roles(call), _rules(call)) if group.role]
    if not roles or _stored_method(call) is not None:  # otherwise an interrupted run has left these roles
        _browser_login(call)
    if any(token.details.method == sso.METHOD for token in call.link.read(acl_query.OwnToken(), Tokens).tokens):
        raise ConflictError("this would revoke your own login halfway: use a management token, with --token-file")
    call.link.write(acl.AclRemoveMethod(sso.METHOD), Done)
    for role in roles:
        call.link.write(acl.AclRemoveRole(role.id), Done)
    call.render.done("the browser login is removed, with its roles and logins", roles=[role.name for role in roles])


def _stored_method(call: Call) -> acl_query.AuthMethodInfo | None:
    methods = call.link.read(acl_query.ListAuthMethods(sso.METHOD), acl_query.AuthMethods, "default").methods
    return next(iter(methods), None)


def _browser_login(call: Call) -> acl_query.AuthMethodInfo:
    """Return the auth method. Raises: NotFoundError unless it is a browser login."""
    if (stored := _stored_method(call)) is None:
        raise NotFoundError("this cluster has no browser login; add one with: coordctl acl sso setup")
    if not method.is_browser_login(stored):
        raise NotFoundError(_FOR_PROGRAMS)
    return stored


def _group(call: Call, name: str) -> groups.Group:
    group_id = groups.id_of(name)
    return groups.Group(name, next(iter(_roles(call, group_id)), None), next(iter(_rules(call, group_id)), None))


def _roles(call: Call, role_id: str = "") -> Sequence[acl_query.RoleInfo]:
    return call.link.read(acl_query.ListRoles(role_id), acl_query.Roles, "default").roles


def _rules(call: Call, rule_id: str = "") -> Sequence[acl_query.BindingRuleInfo]:
    return call.link.read(acl_query.ListBindingRules(rule_id, sso.METHOD), acl_query.BindingRules, "default").rules
