"""Compare a backup's access control with a cluster's, to find the revocations that a restore would undo."""

import json
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple, TypeAlias

import msgspec

from coordd.access.builtin import ANONYMOUS, ETCD_USER, PRUNED
from coordd.backups.archive_file import Archive, expected_rows
from coordd.messages.acl import Grants
from coordd.messages.acl_query import AuthMethodInfo, BindingRuleInfo, RoleInfo
from coordd.messages.results import PolicyInfo, TokenInfo
from coordd.state.access import schema

_Entry: TypeAlias = tuple[tuple[str, str], object]
"""An object's kind and id, and the fields that decide what it permits."""


class ClusterAccess(NamedTuple):
    default: str
    tokens: Sequence[TokenInfo]
    policies: Sequence[PolicyInfo]
    roles: Sequence[RoleInfo]
    methods: Sequence[AuthMethodInfo]
    binding_rules: Sequence[BindingRuleInfo]


class Revival(NamedTuple):
    tokens: list[str]
    """The accessors of the backup's tokens that the cluster lacks, without expired ones."""
    effects: list[str]
    """A phrase for each object that comes back or changes, such as "revives the role readers"."""


def compare(archive: Archive, cluster: ClusterAccess, now: int) -> Revival:
    """Return what a restore would bring back at `now`, in Unix nanoseconds. Raises: InvalidError."""
    present, revival = dict(_cluster_entries(cluster)), Revival([], [])
    rows = archive.access_rows()
    with expected_rows():
        for (key, fields), label in (*_archived_tokens(rows, now), *_archived_others(rows)):
            if key not in present:
                revival.effects.append(f"revives the {label}")
                if key[0] == "token":
                    revival.tokens.append(key[1])
            elif present[key] != fields:
                revival.effects.append(f"reverts the {label}")
        if users := ", ".join(_rewritten_etcd_users(rows, cluster)):
            revival.effects.append(f"may revert the passwords of these etcd users: {users}")
        if cluster.default == "deny" and any(
            schema.AclSettingsRow._make(row).default_policy == "allow" for row in rows["acl_settings"]
        ):
            revival.effects.append("reverts the default policy to allow")
    return revival


def _rewritten_etcd_users(rows: dict[str, list[tuple[Any, ...]]], cluster: ClusterAccess) -> list[str]:
    """Return the etcd users that have been written since the backup, even if only by an earlier restore.

    No query shows the hash of a secret, so any such write may have changed the password.
    """
    indexes = {token.accessor: token.modify_index for token in map(schema.TokenRow._make, rows["tokens"])}
    return sorted(
        token.description
        for token in cluster.tokens
        if token.details.method == ETCD_USER and indexes.get(token.accessor) not in (None, token.modify_index)
    )


def _cluster_entries(cluster: ClusterAccess) -> Iterator[_Entry]:
    yield ("token", ANONYMOUS), (False, Grants(), ())  # it exists even if it is not stored
    for token in (token for token in cluster.tokens if token.details.method != PRUNED):
        grants = msgspec.structs.replace(token.details.grants, policies=token.policies)
        yield ("token", token.accessor), (token.management, grants, token.details.roles)
    yield from ((("policy", policy.name), policy.rules) for policy in cluster.policies)
    yield from ((("role", role.id), role.grants) for role in cluster.roles)
    yield from ((("method", method.name), json.loads(method.config)) for method in cluster.methods)
    yield from ((("rule", rule.id), (rule.bind_type, rule.bind_name, rule.selector)) for rule in cluster.binding_rules)


def _archived_tokens(rows: dict[str, list[tuple[Any, ...]]], now: int) -> Iterator[tuple[_Entry, str]]:
    all_details = {row.accessor: row for row in map(schema.TokenDetailsRow._make, rows["token_details"])}
    for token in map(schema.TokenRow._make, rows["tokens"]):
        details = all_details.get(token.accessor) or schema.TokenDetailsRow(token.accessor)
        if 0 < details.expires <= now or details.method == PRUNED:
            continue
        fields = bool(token.management), _grants(token.policies, details), tuple(json.loads(details.roles))
        label = f"token {token.accessor}" + (f" ({token.description})" if token.description else "")
        yield (
            (("token", token.accessor), fields),
            f"etcd user {token.description}" if details.method == ETCD_USER else label,
        )


def _archived_others(rows: dict[str, list[tuple[Any, ...]]]) -> Iterator[tuple[_Entry, str]]:
    for policy in map(schema.PolicyRow._make, rows["policies"]):
        yield (("policy", policy.name), policy.rules), f"policy {policy.name}"
    for role in map(schema.RoleRow._make, rows["roles"]):
        yield (("role", role.id), _grants(role.policies, role)), f"role {role.name}"
    for method in map(schema.AuthMethodRow._make, rows["auth_methods"]):
        yield (("method", method.name), json.loads(method.config)), f"auth method {method.name}"
    for rule in map(schema.BindingRuleRow._make, rows["binding_rules"]):
        fields = rule.bind_type, rule.bind_name, rule.selector
        yield (("rule", rule.id), fields), f"binding rule of {rule.method} for {rule.bind_type} {rule.bind_name}"


def _grants(policies: str, row: schema.TokenDetailsRow | schema.RoleRow) -> Grants:
    return msgspec.convert(
        [json.loads(column) for column in (policies, row.services, row.nodes, row.templates)], Grants
    )
