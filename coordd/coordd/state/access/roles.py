"""Roles, and the auth methods and binding rules by which people and programs log in."""

from typing import Any

import msgspec

from coordd import limits
from coordd.messages import acl, levels
from coordd.messages.command import Done
from coordd.messages.entry import UNREADABLE
from coordd.messages.refusals import Conflict, Invalid, Refused
from coordd.state.access import invalidation, lookups, permission_changes
from coordd.state.access.acl import (
    check_grants,
    drop_token,
    identity_columns,
    links_column,
    require_other_management_token,
)
from coordd.state.access.schema import AuthMethodRow, BindingRuleRow, RoleRow
from coordd.state.events import access_events
from coordd.state.file.tables import Table
from coordd.state.limits import check_name, check_text
from coordd.state.rows import Rows, columns, from_json, to_json


def set_role(rows: Rows, command: acl.AclSetRole) -> Done:
    check_name("role id", command.id, strict=True)
    check_name("role name", command.name, strict=True, length=256)
    check_text("description", command.description, 1024)
    old = rows.roles.get(command.id)
    if rows.feature_level >= levels.ROLE_CAS and command.cas not in (None, old.modify_index if old is not None else 0):
        return Done(rows.index, ok=False)
    check_grants(rows, command.grants)
    same = rows.roles.select("WHERE name = ? COLLATE NOCASE AND name = ? ORDER BY id", (command.name, command.name))
    if same and same[0].id != command.id:
        raise Refused(Conflict.ROLE_EXISTS, command.name)
    created = old.create_index if old is not None else rows.index
    named = command.id, command.name, command.description, links_column(rows, command.grants.policies)
    new = RoleRow(*named, *identity_columns(command.grants), created, rows.index)
    rows.roles.put(new)
    text = access_events.renamed(old.name if old is not None else "", new.name)
    access_events.note_write(rows, "role", new.name, old and old._replace(modify_index=rows.index), new, text)
    invalidation.role(rows, command.id)
    rows.touch("acl")
    return Done(rows.index)


def remove_role(rows: Rows, command: acl.AclRemoveRole) -> Done:
    if (role := rows.roles.get(command.id)) is None:
        return Done(rows.index)
    for policy in from_json(role.policies):
        permission_changes.record_unlinking(rows, policy)
    access_events.note(rows, "role", role.name, "deleted")
    rows.roles.delete(command.id)
    invalidation.role(rows, command.id)
    for token in rows.token_details.need_each(lookups.owners(rows, lookups.TOKENS_BY_ROLE, command.id)):
        roles = [role_id for role_id in from_json(token.roles) if role_id != command.id]
        rows.token_details.put(token._replace(roles=to_json(roles)))
    rows.touch("acl")
    return Done(rows.index)


def set_method(rows: Rows, command: acl.AclSetMethod) -> Done:
    check_name("auth method name", command.name, strict=True)
    check_name("type of auth method", command.kind, strict=True)
    check_text("description", command.description + command.display_name, 2048)
    check_name("token locality", command.locality or "local", strict=True)
    check_text("configuration", command.config, limits.AUTH_METHOD_CONFIG.size)
    try:
        msgspec.json.decode(command.config, type=dict[str, msgspec.Raw])
    except UNREADABLE as error:
        raise Refused(Invalid.AUTH_METHOD_CONFIG) from error
    if not 0 <= command.max_ttl_ms < 1 << 53:
        raise Refused(Invalid.MAX_TOKEN_TTL_RANGE)
    return _put(rows, rows.auth_methods, AuthMethodRow, "auth method", command.name, command)


def remove_method(rows: Rows, command: acl.AclRemoveMethod) -> Done:
    """Delete an auth method, its binding rules, and the tokens that were made by its logins.
    Raises: Refused if the last management token is one of them."""
    if rows.auth_methods.get(command.name) is None:
        return Done(rows.index)
    tokens = set(map(str, rows.token_details.column("accessor", "WHERE method = ?", (command.name,))))
    if rows.feature_level >= levels.AUTH_METHOD_LOCKOUT:
        require_other_management_token(rows, tokens)
    rules = rows.binding_rules.select("WHERE method = ? ORDER BY id", (command.name,))
    text = f"with its binding rules ({len(rules)}) and tokens ({len(tokens)})"
    access_events.note(rows, "auth method", command.name, "deleted", text)
    rows.auth_methods.delete(command.name)
    for rule in rules:
        rows.binding_rules.delete(rule.id)
    for accessor in sorted(tokens):
        drop_token(rows, accessor)
    rows.touch("acl")
    return Done(rows.index)


def set_binding_rule(rows: Rows, command: acl.AclSetBindingRule) -> Done:
    check_name("binding rule id", command.id, strict=True)
    check_name("bind name", command.bind_name, length=256)
    check_text("selector", command.selector, 4096)
    check_text("description", command.description, 1024)
    if rows.auth_methods.get(command.method) is None:
        raise Refused(Invalid.UNKNOWN_AUTH_METHOD, command.method[:64])
    return _put(rows, rows.binding_rules, BindingRuleRow, "binding rule", command.id, command, f"of {command.method}")


def remove_binding_rule(rows: Rows, command: acl.AclRemoveBindingRule) -> Done:
    if (rule := rows.binding_rules.get(command.id)) is not None:
        access_events.note(rows, "binding rule", rule.id, "deleted", f"of {rule.method}")
        rows.binding_rules.delete(rule.id)
        rows.touch("acl")
    return Done(rows.index)


def _put(
    rows: Rows, table: Table[Any], row: type[Any], kind: str, key: str, command: msgspec.Struct, text: str = ""
) -> Done:
    """Store the command's fields as a row, with the indexes of its creation and of this change.
    `kind` and `text` are for the timeline."""
    old = table.get(key)
    created = old.create_index if old is not None else rows.index
    table.put(new := row(*columns(command), created, rows.index))
    access_events.note_write(rows, kind, key, old and old._replace(modify_index=rows.index), new, text)
    rows.touch("acl")
    return Done(rows.index)
