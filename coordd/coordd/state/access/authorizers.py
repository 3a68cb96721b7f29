"""Resolves a token to its permissions: its policies, its roles' policies, and its identities."""

from collections.abc import Iterable, Set
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from coordd.access.authorizer import ALLOW_ALL, DENY_ALL, Authorizer, Default
from coordd.access.builtin import (
    ANONYMOUS,
    DENY_EVERYTHING,
    GLOBAL_MANAGEMENT,
    GROUP,
    JOIN_METHODS,
    builtin,
    identity_rules,
)
from coordd.access.cache import AuthorizerCache
from coordd.access.policy import LARGE_LENGTH, load_policy, with_acl_read
from coordd.messages.acl import Grants, NodeIdentity, ServiceIdentity, TemplatedPolicy
from coordd.messages.acl_query import Source
from coordd.messages.results import TokenRules
from coordd.state.access import token_size
from coordd.state.access.acl import default_policy, password_salt
from coordd.state.access.permissions import has_expired
from coordd.state.access.schema import RoleRow, TokenDetailsRow, TokenRow
from coordd.state.groups import is_secret
from coordd.state.rows import Rows, from_json
from coordd.state.topics import ALL_TOKENS, PERMISSIONS, TOKEN, Topic, token_topic

GROUP_AUTHORIZER = Authorizer(accessor=GROUP)
"""Authorizer for the servers of a Raft group. It is granted only `permissions.Moving`
permissions."""
_services = msgspec.json.Decoder(tuple[ServiceIdentity, ...]).decode
_nodes = msgspec.json.Decoder(tuple[NodeIdentity, ...]).decode
_templates = msgspec.json.Decoder(tuple[TemplatedPolicy, ...]).decode


class Permissions(NamedTuple):
    management: bool
    rules: tuple[str, ...]
    """The rules of the policies, in the order of their names, then those of the identities."""
    default: Default
    policies: tuple[str, ...] = ()


def grants_of(policies: str, row: TokenDetailsRow | RoleRow | None) -> Grants:
    names = tuple(from_json(policies))
    if row is None:
        return Grants(names)
    return Grants(names, _services(row.services), _nodes(row.nodes), _templates(row.templates))


def sources_of(rows: Rows, token: TokenRow) -> tuple[Source, ...]:
    """Return where a token's rules come from: its policies and identities, then those of its roles.

    If the policies are too large together, they have no rules here, and the only rules deny everything.
    A join token has no sources, because its policies are for the agents that it enrols.
    """
    details = rows.token_details.get(token.accessor)
    if _is_join_token(details):
        return ()
    return _sources(rows, grants_of(token.policies, details), from_json(details.roles) if details is not None else ())


def authorizer_with(rows: Rows, grants: Grants, role_ids: Iterable[str]) -> Authorizer:
    """Return the authorizer that a token with these grants and roles would have."""
    sources = _sources(rows, grants, role_ids)
    policies = [load_policy(source.rules) for source in sources if source.rules]
    return Authorizer(policies, _is_management(rows, sources), default=default_policy(rows))


def _sources(rows: Rows, own: Grants, role_ids: Iterable[str]) -> tuple[Source, ...]:
    granted = [("", own)]
    for role_id in role_ids:
        if (role := rows.roles.get(role_id)) is not None:
            granted.append((f" of role {role.name}", grants_of(role.policies, role)))
    names = dict.fromkeys(name for _, grants in granted for name in grants.policies)
    if (limit := token_size.exceeded_limit(rows, names)) is not None:
        denial = Source(f"a limit: {limit.too_large}", "", DENY_EVERYTHING)
        return (denial, *(Source(f"policy {name}", name, "") for name in names))
    policies = {name: _policy_rules(rows, name) for name in names}
    sources = []
    for of_role, grants in granted:
        sources += [Source(f"policy {name}{of_role}", name, policies[name]) for name in grants.policies]
        sources += [Source(f"{what}{of_role}", "", rules) for what, rules in identity_rules(grants)]
    return tuple(sources)


def permissions_of(rows: Rows, token: TokenRow | None) -> Permissions:
    """Return what a token may do. `None` stands for a token that does not exist."""
    default = default_policy(rows)
    if token is None:
        return Permissions(False, (), default)
    sources = sources_of(rows, token)
    of_policies = {source.policy: source.rules for source in sources if source.policy and source.rules}
    policies = tuple(sorted(of_policies))
    strings = [of_policies[name] for name in policies] + [source.rules for source in sources if not source.policy]
    return Permissions(is_management_token(rows, token, sources), tuple(strings), default, policies)


def is_management_token(rows: Rows, token: TokenRow, sources: Iterable[Source]) -> bool:
    if token.management:
        return not _is_join_token(rows.token_details.get(token.accessor))
    return _is_management(rows, sources)


def _is_join_token(details: TokenDetailsRow | None) -> bool:
    return details is not None and details.method in JOIN_METHODS


def _is_management(rows: Rows, sources: Iterable[Source]) -> bool:
    """Return whether the sources include the built-in policy `global-management`. A user-defined
    policy of that name, which feature level 1 allowed, does not count."""
    named = any(source.policy == GLOBAL_MANAGEMENT for source in sources)
    return named and rows.policies.get(GLOBAL_MANAGEMENT) is None


def _policy_rules(rows: Rows, name: str) -> str:
    """Return the rules of a policy, or "" if it does not exist or apply in this datacenter."""
    row = rows.policies.get(name)
    if row is None:
        built_in = builtin(name)
        return built_in.rules if built_in is not None else ""
    if len(row.rules) > LARGE_LENGTH:  # the whole row has the written text, which is longer still
        here = next(iter(rows.policy_details.column("here", "WHERE name = ?", (name,))), None)
    else:
        here = details.here if (details := rows.policy_details.get(name)) is not None else None
    if here is None:
        return with_acl_read(row.rules)
    return row.rules if here else ""


def rules_of(rows: Rows, accessor: str, *, with_names: bool = False) -> TokenRules:
    """Return the rules of a token; "" stands for the anonymous token."""
    management, rules, default, names = permissions_of(rows, rows.tokens.get(accessor or ANONYMOUS))
    enabled = rows.acl_enabled > 0
    return TokenRules(accessor, enabled, management, rules, default, names if with_names else (), password_salt(rows))


class Authorizers:
    """A cache of authorizers by secret. Call `invalidate` after each applied batch."""

    def __init__(self, rows: Rows) -> None:
        self._rows = rows
        self._cache = AuthorizerCache()

    def of(self, secret: str) -> tuple[str, Authorizer] | None:
        """Return the accessor and the authorizer of the token with this secret, or None. "" stands
        for the anonymous token, and has the accessor ""."""
        return self._of_hash(token_topic(secret)[1]) if self._rows.acl_enabled else ("", ALLOW_ALL)

    def of_accessor(self, accessor: str, date: int = 0) -> Authorizer:
        """Return the authorizer of the token that a prepared query runs with. It denies everything
        if the token was deleted or has expired by `date`."""
        token = None if has_expired(self._rows, accessor, date) else self._rows.tokens.get(accessor)
        known = self._of_hash(token.secret_sha256) if token is not None else None
        return known[1] if known is not None else DENY_ALL

    def invalidate(self, changes: Set[Topic]) -> None:
        """Drop the authorizers of the tokens that these changes affect."""
        if ALL_TOKENS in changes:
            self.forget()
        elif PERMISSIONS in changes:
            for topic in changes:
                if topic[0] == TOKEN:
                    self._cache.remove(topic[1])

    def share(self, other: Authorizers) -> None:
        """Use the cache of another connection that is at the same index."""
        self._cache = other._cache

    def forget(self) -> None:
        self._cache.clear()

    def _of_hash(self, hashed: str) -> tuple[str, Authorizer] | None:
        if (known := self._cache.get(hashed)) is None:
            rows, accessor = self._rows, ""
            if hashed:
                tokens = rows.tokens.select("WHERE secret_sha256 <> '' AND secret_sha256 = ?", (hashed,))
                if not tokens:
                    return (GROUP, GROUP_AUTHORIZER) if rows.groups.count and is_secret(rows, hashed) else None
                accessor = tokens[0].accessor
            known = self._cache.put(hashed, replace(rules_of(rows, accessor), enabled=True))
        return known.rules.accessor, known.authorizer
