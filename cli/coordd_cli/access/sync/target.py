"""Decides the state that a sync must reach, and refuses one that is invalid. No I/O.

Only what changes is validated, so that an export is accepted whatever an earlier version has stored.
"""

import re
from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from msgspec.structs import replace

from coordd.access import sso
from coordd.access.builtin import GLOBAL_MANAGEMENT, TEMPLATES, TOKEN_NAME_RULE, is_token_name
from coordd.access.consul_rules import read_rules
from coordd.access.login_validation import check_method, check_method_name, check_rule
from coordd.access.logins import check_config
from coordd.access.policy_text import fitted
from coordd.access.rule_mistakes import check_beside_management, check_strictly
from coordd.errors import ConfigError, InvalidError
from coordd.messages.acl import AclSetPolicy
from coordd.messages.durations import moment
from coordd.messages.validation import name_refusal
from coordd_cli.access.policies import with_option
from coordd_cli.access.sync import teams
from coordd_cli.access.sync.declarations import (
    MILLISECOND,
    POLICY,
    ROLE,
    TOKEN,
    Declaration,
    Holder,
    Key,
    Method,
    Objects,
    Policy,
    Role,
    Token,
    links_of,
)
from coordd_cli.access.sync.files import Source
from coordd_cli.access.sync.snapshot import Snapshot, login_method, token_declaration
from coordd_cli.core.render import listed

_IDENTITY = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}")
_MAX_LIST, _MAX_DESCRIPTION, _MAX_SELECTOR, _MAX_ROLE_NAME = 64, 1024, 4096, 256
"""The state's limits. Exceeding one there would stop a sync halfway."""


class Target(NamedTuple):
    objects: Objects
    changed: list[Key]
    """The objects to create, update or delete."""

    def new_tokens(self, snapshot: Snapshot) -> list[str]:
        return [key.name for key in self.changed if key.kind == TOKEN and key not in snapshot.objects]


def target_of(snapshot: Snapshot, source: Source, *, prune: bool) -> Target:
    """Return the declared objects together with those that stay. A token whose `expires` has passed must not exist."""
    before = snapshot.objects
    after = {key: table for key, table in before.items() if not prune or snapshot.owner_of(key)}
    for key, table in source.objects.items():
        if not (isinstance(table, Token) and 0 < table.expires_ns <= snapshot.time):
            after[key] = before[key] if _has_lost_only_its_text(snapshot, key, table) else table
        elif isinstance(stored := before.get(key), Token) and stored.expires == table.expires:
            after[key] = stored  # the leader deletes it, by its own clock
        else:
            after.pop(key, None)
    return Target(after, sorted(key for key in before.keys() | after.keys() if before.get(key) != after.get(key)))


def _has_lost_only_its_text(snapshot: Snapshot, key: Key, table: Declaration) -> bool:
    """Return whether this policy is stored, but was too large to be stored with its text."""
    if not isinstance(table, Policy) or (stored := snapshot.policies.get(key.name)) is None or stored.text:
        return False
    command = fitted(AclSetPolicy(stored.id, key.name, stored.rules, table.rules))
    if (
        command.text == table.rules
        or command.packed_text
        or replace(table, rules=stored.rules) != snapshot.objects[key]
    ):
        return False
    try:
        return read_rules(table.rules).rules == stored.rules
    except InvalidError:  # `validate` reports it
        return False


def validate(
    snapshot: Snapshot, source: Source, target: Target, *, keep_slash: bool = False, literal_names: bool = False
) -> None:
    """Raises: ConfigError, which names the file of an invalid declaration."""
    before, after = snapshot.objects, target.objects
    spellings = Counter((key.kind, key.name.lower()) for key in after)
    for key in (key for key in target.changed if key in after):
        try:
            if owner := snapshot.owner_of(key):
                raise InvalidError(f"this name belongs to {owner}; choose another one")
            if key not in before:
                _check_name(key)
                if spellings[key.kind, key.name.lower()] > 1:
                    raise InvalidError(f"another {key.kind} has this name in another case; spell both alike")
            old, table = before.get(key), after[key]
            if isinstance(table, Policy):
                translated = read_rules(table.rules)
                if not isinstance(old, Policy) or old.rules != table.rules:
                    stored = snapshot.policies[key.name].rules if old else "{}"
                    check_strictly(translated, keep_slash=keep_slash, literal_names=literal_names, stored_rules=stored)
            elif isinstance(table, Role | Token) and GLOBAL_MANAGEMENT in table.policies:
                for link in sorted(set(links_of(table)).difference(links_of(old))):
                    if isinstance(policy := after.get(link), Policy):
                        check_beside_management(link.name, read_rules(policy.rules).rules)
            _check_declaration(key, old, table)
        except InvalidError as error:
            raise ConfigError(f"{source.files[key]}: {key}: {with_option(error)}") from error
    _check_expiries(snapshot, source, target)
    for outer, inner in teams.overlaps(after):
        if new := [key for key in map(teams.hosts_key, (inner, outer)) if key in target.changed]:
            raise ConfigError(
                f"{source.files[new[0]]}: the teams {outer} and {inner} overlap, because {outer} may write "
                f"the services {outer}-*; rename one of them"
            )
    _check_deletions(snapshot, source, before.keys() - after.keys())
    for key, table in after.items():
        for link in links_of(table):
            # A stored binding rule may name a role that has never existed.
            if link not in after and (link in before or link not in links_of(before.get(key))):
                cause = "--prune would delete" if link in before else "does not exist"
                raise ConfigError(
                    f"{source.files.get(key, 'the cluster')}: {key} needs {link}, which {cause}; declare it"
                )


def _check_expiries(snapshot: Snapshot, source: Source, target: Target) -> None:
    """Refuse to make a token permanent, which a file from before the field `expires` would do unnoticed."""
    lines = []
    for key in target.changed:
        old, new = snapshot.objects.get(key), target.objects.get(key)
        if isinstance(old, Token) and isinstance(new, Token) and old.expires and not new.expires:
            lines.append(f"{source.files[key]}: [token.{key.name}]: expires = {moment(old.expires_ns)}")
    if lines:
        raise ConfigError(listed("these tokens expire, but their declarations lack `expires`; add these lines:", lines))


def _check_deletions(snapshot: Snapshot, source: Source, deleted: set[Key]) -> None:
    if not deleted:
        return
    if not source.objects:
        raise ConfigError("the files declare nothing, so --prune would delete everything")
    if source.empty_directories:
        raise ConfigError(
            f"{source.empty_directories[0]} is an empty directory, so --prune may delete what it should declare; "
            "if it is a submodule, run `git submodule update --init`, or else remove it or add a .gitkeep file"
        )
    users = [
        f"unnamed token {token.accessor} ({token.description}) uses {', '.join(map(str, sorted(used)))}"
        for token in snapshot.unnamed
        if not login_method(token) and (used := deleted.intersection(links_of(token_declaration(token))))
    ]
    if users:
        heading = (
            "--prune would delete policies or roles that are in use; declare them, or update or delete these tokens "
            "(for an agent's token, `coordctl acl token update --node NODE` needs no accessor):"
        )
        raise ConfigError(listed(heading, users))


def _check_name(key: Key) -> None:
    if key.kind == TOKEN:
        if not is_token_name(key.name):
            raise InvalidError(f"invalid name: expected {TOKEN_NAME_RULE}")
    elif key.kind in (POLICY, ROLE):
        length = _MAX_ROLE_NAME if key.kind == ROLE else 128
        if name_refusal("name", key.name, strict=True, length=length):
            raise InvalidError(f"invalid name: expected up to {length} letters, digits, '.', '-' and '_'")
    else:
        check_method_name(key.name)


def _check_declaration(key: Key, old: Declaration | None, new: Declaration) -> None:
    if not isinstance(new, Token):
        _check_length("description", len(new.description), _MAX_DESCRIPTION)
    if isinstance(new, Policy):
        _check_length("datacenters", len(new.datacenters), _MAX_LIST)
        _check_names("datacenter", new.datacenters)
    elif isinstance(new, Role | Token):
        _check_holder(new)
    else:
        _check_method(key.name, old.binding_rules if isinstance(old, Method) else (), new)


def _check_holder(holder: Holder) -> None:
    _check_length("policies", len(holder.policies), _MAX_LIST)
    _check_length("roles", len(holder.roles) if isinstance(holder, Token) else 0, _MAX_LIST)
    identities = len(holder.service_identities) + len(holder.node_identities) + len(holder.templated_policies)
    _check_length("identities and templated_policies", identities, _MAX_LIST)
    _check_names("service_name", (service.service_name for service in holder.service_identities))
    _check_names("node_name", (node.node_name for node in holder.node_identities))
    for policy in holder.templated_policies:
        if (template := TEMPLATES.get(policy.template_name)) is None:
            raise InvalidError(f"unknown template_name {policy.template_name!r}; known are {', '.join(TEMPLATES)}")
        if template.named:
            _check_names("template_variables.name", (policy.template_variables.name,))
        elif policy.template_variables.name:
            raise InvalidError(f"{policy.template_name} takes no template_variables")


def _check_method(name: str, old_rules: Iterable[object], method: Method) -> None:
    try:
        config = method.config_json
    except (TypeError, ValueError) as error:
        raise InvalidError(f"invalid config: {error}") from error
    check_method(method.type, method.max_ttl_ms * MILLISECOND, method.token_locality, config)
    sso.options_of(name, method.max_ttl_ms, check_config(config))
    _check_length("display_name", len(method.display_name), _MAX_DESCRIPTION)
    for rule in sorted(set(method.binding_rules).difference(old_rules)):
        try:
            _check_length("selector", len(rule.selector), _MAX_SELECTOR)
            _check_length("description", len(rule.description), _MAX_DESCRIPTION)
            _check_length("bind_name", len(rule.bind_name), _MAX_ROLE_NAME)
            check_rule(rule.bind_type, rule.bind_name, rule.selector, config)
        except InvalidError as error:
            raise InvalidError(f"the rule for {rule.bind_type} {rule.bind_name}: {error.text}") from error


def _check_length(field: str, length: int, maximum: int) -> None:
    if length > maximum:
        raise InvalidError(f"the length of {field} is {length}, which exceeds {maximum}")


def _check_names(field: str, names: Iterable[str]) -> None:
    for name in names:
        if not _IDENTITY.fullmatch(name):
            raise InvalidError(f"invalid {field} {name!r}: expected up to 128 letters, digits, '.', '-' and '_'")
