"""The role and the binding rule that `coordctl acl sso allow` keeps for each group. No I/O.

Both have the same id, which is derived from the group's name, and that name as their description.
Only the id proves that a role belongs to a group: an operator's own role may have any name.
"""

import json
import re
import uuid
from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from coordd import limits
from coordd.access import sso
from coordd.errors import ConfigError
from coordd.messages.acl import AclSetBindingRule, AclSetRole, Grants
from coordd.messages.acl_query import BindingRuleInfo, RoleInfo

_MAX_STEM = 100
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""Control characters, line separators, controls that reorder the following text, and surrogates."""


class Group(NamedTuple):
    """A group with what the cluster has for it. An interrupted command may have left only a role."""

    name: str
    role: RoleInfo | None
    rule: BindingRuleInfo | None


def validate(group: str) -> None:
    """Raise ConfigError unless a binding rule can name exactly this group."""
    if len(group) > limits.SSO_GROUP.size:
        raise ConfigError(limits.SSO_GROUP.too_large)
    # `str.isprintable` would refuse the spaces and joiners of ordinary Japanese, French and Persian names.
    if not group.strip() or _CONTROL.search(group):
        raise ConfigError(f"invalid group {group!r}: expected a name without control characters")


def id_of(group: str) -> str:
    return str(uuid.uuid5(uuid.NAMESPACE_URL, f"coordd:sso:{group}"))


def role_name(group: str) -> str:
    """Return `sso-GROUP`. An unusual name is sanitized, and a hash tells it from similar ones."""
    stem = re.sub(r"[^a-z0-9_-]+", "-", group.lower())[:_MAX_STEM]
    return f"sso-{group}" if stem == group else "-".join(filter(None, ("sso", stem.strip("-"), id_of(group)[:8])))


def id_of_role(name: str, description: str) -> str:
    """Return the id of the group whose role has this name and description, or "" for any other role."""
    return id_of(description) if description and name == role_name(description) else ""


def selector(group: str) -> str:
    # Without control characters, JSON escapes only quotes and backslashes, and does that as a selector does.
    return f"{json.dumps(group, ensure_ascii=False)} in list.{sso.GROUPS}"


def role_with(group: Group, policies: Sequence[str]) -> AclSetRole:
    """Return the check-and-set that adds policies to a group's role, and keeps everything else."""
    if (old := group.role) is None:
        grants = Grants(tuple(dict.fromkeys(policies)))
        return AclSetRole(id_of(group.name), role_name(group.name), group.name, grants, cas=0)
    grants = replace(old.grants, policies=tuple(dict.fromkeys([*old.grants.policies, *policies])))
    return AclSetRole(old.id, old.name, old.description, grants, cas=old.modify_index)


def rule_for(group: Group, role: str) -> AclSetBindingRule:
    """Return the rule that binds a group's role. A selector that an operator has narrowed is kept."""
    condition = group.rule.selector if group.rule else selector(group.name)
    return AclSetBindingRule(id_of(group.name), sso.METHOD, "role", role, condition, group.name)


def groups_in(roles: Sequence[RoleInfo], rules: Sequence[BindingRuleInfo]) -> list[Group]:
    """Return the groups that have one of these roles or rules, by name."""
    role_by_id, rule_by_id = {role.id: role for role in roles}, {rule.id: rule for rule in rules}
    names = {role.description for role in roles} | {rule.description for rule in rules}
    groups = (Group(name, role_by_id.get(id_of(name)), rule_by_id.get(id_of(name))) for name in sorted(names))
    return [group for group in groups if group.role or group.rule]
