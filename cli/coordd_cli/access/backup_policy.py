"""The policy and the tokens that `coordctl setup` creates for backups."""

from collections.abc import Iterable

from coordd.messages.query import PolicyInfo, TokenInfo

POLICY, RULES, TOKEN_DESCRIPTION = "backup", 'acl = "write"', "Backups"
RENAMED_POLICY = "coordd-backup"
"""The policy's name once an import from Consul has needed the usual one."""


def has_backup_mark(token: TokenInfo) -> bool:
    return token.description == TOKEN_DESCRIPTION and token.policies in ((POLICY,), (RENAMED_POLICY,))


def is_backup_token(token: TokenInfo, policy: PolicyInfo) -> bool:
    return has_backup_mark(token) and token.policies == (policy.name,)


def backup_policy(policies: Iterable[PolicyInfo], tokens: Iterable[TokenInfo]) -> PolicyInfo | None:
    """Return the policy that a setup has created, or None. A policy without such a token is the operator's."""
    by_name, tokens = {policy.name: policy for policy in policies}, list(tokens)
    candidates = (by_name[name] for name in (RENAMED_POLICY, POLICY) if name in by_name)
    return next((policy for policy in candidates if any(is_backup_token(token, policy) for token in tokens)), None)
