"""Converts the steps of a plan to commands. A replaced object keeps its id and secret."""

import secrets
import uuid
from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from coordd.access import sso
from coordd.access.builtin import NAMED, PRUNED
from coordd.access.consul_rules import rules_of
from coordd.access.policy_text import fitted
from coordd.access.sealing import hash_of
from coordd.messages import acl
from coordd.messages.command import AclDeletePolicy, Command
from coordd_cli.access.sso import groups
from coordd_cli.access.sync.declarations import (
    POLICY,
    ROLE,
    SECOND,
    TOKEN,
    BindingRule,
    Key,
    Method,
    Objects,
    Policy,
    Role,
    Token,
)
from coordd_cli.access.sync.snapshot import Snapshot, login_method, rule_declaration
from coordd_cli.access.token_names import Remnant, accessor_of

REMNANT_LIFETIME = 7 * 86_400 * SECOND


class Writes:
    def __init__(self, snapshot: Snapshot, after: Objects) -> None:
        self._snapshot, self._after = snapshot, after
        self._login_policies = {name for token in snapshot.unnamed if login_method(token) for name in token.policies}
        self._role_ids = {name: role.id for name, role in snapshot.roles.items()}
        taken = set(self._role_ids.values())
        for key, role in after.items():
            if isinstance(role, Role) and key.name not in self._role_ids:
                group_id = groups.id_of_role(key.name, role.description)
                self._role_ids[key.name] = group_id if group_id and group_id not in taken else str(uuid.uuid4())

    def commands(self, key: Key, secret: str = "") -> list[Command]:
        """Return the commands of one step, in order. A new token needs its `secret`."""
        match self._after.get(key):
            case Policy() as policy:
                return [self._set_policy(key.name, policy)]
            case Role() as role:
                cas = old.modify_index if (old := self._snapshot.roles.get(key.name)) else 0
                grants = self._snapshot.grants_of(role)
                return [acl.AclSetRole(self._role_ids[key.name], key.name, role.description, grants, cas)]
            case Token() as token:
                return [self._set_token(key.name, token, secret)]
            case Method() as method:
                return list(self._set_method(key, method))
        return [self._delete(key)]

    def _set_policy(self, name: str, policy: Policy) -> acl.AclSetPolicy:
        old = self._snapshot.policies.get(name)
        command = acl.AclSetPolicy(
            old.id if old else str(uuid.uuid4()),
            name,
            rules_of(policy.rules),
            policy.rules,
            policy.description,
            policy.datacenters,
            self._snapshot.is_here(policy.datacenters),
            old.modify_index if old else 0,
        )
        return fitted(command)

    def _set_token(self, name: str, token: Token, secret: str) -> acl.AclSetToken:
        roles = tuple(self._role_ids[role] for role in token.roles)
        grants, expires = self._snapshot.grants_of(token), token.expires_ns
        command = acl.AclSetToken("", b"", name, grants=grants, roles=roles, expires=expires, method=NAMED, cas=0)
        if (old := self._snapshot.named.get(name)) is None:
            command = replace(command, accessor=accessor_of(secret), secret_hash=hash_of(secret))
            if (old := self._snapshot.remnant(name, secret)) is None:
                return command
        elif old.details.expires // SECOND == expires // SECOND:
            expires = old.details.expires
        return replace(command, accessor=old.accessor, local=old.details.local, expires=expires, cas=old.modify_index)

    def _prune_token(self, name: str) -> acl.AclSetToken:
        """Replace the secret too, because a token that merely lacks grants would get empty lists, not an error."""
        old, latest = self._snapshot.named[name], self._snapshot.time + REMNANT_LIFETIME
        return acl.AclSetToken(
            old.accessor,
            hash_of(secrets.token_urlsafe()),
            str(Remnant(name, old.fingerprint)),
            local=old.details.local,
            expires=min(old.details.expires or latest, latest),
            method=PRUNED,
            cas=old.modify_index,
        )

    def _set_method(self, key: Key, method: Method) -> Iterator[Command]:
        """Yield removals first and additions last, so that no rule applies under a configuration that is not its own."""
        kept: dict[str, BindingRule] = {}
        for stored in (rule for rule in self._snapshot.binding_rules if rule.method == key.name):
            if (rule := rule_declaration(stored)) in method.binding_rules:
                kept[stored.id] = rule
            else:
                yield acl.AclRemoveBindingRule(stored.id)
        old = self._snapshot.objects.get(key)
        if not isinstance(old, Method) or replace(old, binding_rules=method.binding_rules) != method:
            yield acl.AclSetMethod(
                key.name,
                method.type,
                method.description,
                method.display_name,
                method.max_ttl_ms,
                method.token_locality,
                method.config_json,
            )
        for rule in sorted(set(method.binding_rules).difference(kept.values())):
            rule_id = self._rule_id(key.name, rule)
            while rule_id in kept:  # a rule that was edited over HTTP keeps the id of its former content
                rule_id = str(uuid.uuid5(uuid.NAMESPACE_URL, rule_id + rule.selector))
            kept[rule_id] = rule
            yield acl.AclSetBindingRule(
                rule_id, key.name, rule.bind_type, rule.bind_name, rule.selector, rule.description
            )

    def _rule_id(self, method: str, rule: BindingRule) -> str:
        """Derive a rule's id from its content. The rule of a group gets the id that `acl sso disallow` deletes."""
        group_id = groups.id_of(rule.description)
        if (method, rule.bind_type, self._role_ids.get(rule.bind_name)) == (sso.METHOD, ROLE, group_id):
            return group_id
        return str(uuid.uuid5(uuid.NAMESPACE_URL, f"coordd:rule:{msgspec.json.encode((method, rule)).decode()}"))

    def _delete(self, key: Key) -> Command:
        if key.kind == POLICY:
            if key.name in self._login_policies:
                return acl.AclRemovePolicy(self._snapshot.policies[key.name].id)
            return AclDeletePolicy(key.name)  # fails if somebody has begun to use the policy
        if key.kind == ROLE:
            return acl.AclRemoveRole(self._role_ids[key.name])
        if key.kind == TOKEN:
            return self._prune_token(key.name)
        return acl.AclRemoveMethod(key.name)
