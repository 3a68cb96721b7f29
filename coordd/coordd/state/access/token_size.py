"""The limits on the total size of a token's policies.

Only policies that need feature level 15 count. So raising the level changes no token's permissions.

A token that would exceed them can't be written. A change of a policy or role is not checked against
all of its tokens, so a token can still outgrow them. It is then denied everything (`authorizers.py`).
"""

from collections.abc import Iterable

from coordd import limits
from coordd.access.builtin import GLOBAL_MANAGEMENT
from coordd.access.rules import RANGES, byte_length, count_rules
from coordd.limits.limit import Limit
from coordd.messages import levels
from coordd.messages.refusals import Invalid, Refused
from coordd.state.rows import Rows, from_json

_MIN_RULE_BYTES = len('"":"read",')
_RANGE_WEIGHT = 2
"""Key ranges take longer to parse and to index than other rules."""


def exceeded_limit(rows: Rows, policies: Iterable[str]) -> Limit | None:
    """Return the limit that the policies with these names exceed together, or None."""
    if rows.feature_level < levels.LARGE_POLICIES:
        return None
    texts, size = [], 0
    for policy in filter(None, map(rows.policies.get, dict.fromkeys(policies))):
        if len(policy.rules) <= limits.POLICY_CHARACTERS_BELOW_15:
            continue
        texts.append(policy.rules)
        if (size := size + byte_length(policy.rules)) > limits.TOKEN_POLICIES.size:
            return limits.TOKEN_POLICIES
    if size * _RANGE_WEIGHT <= _MIN_RULE_BYTES * limits.TOKEN_RULES.size:  # spares counting
        return None
    count = sum(count_rules(text) * (_RANGE_WEIGHT if f'"{RANGES}"' in text else 1) for text in texts)
    return limits.TOKEN_RULES if count > limits.TOKEN_RULES.size else None


def policy_names(rows: Rows, policies: Iterable[str], roles: Iterable[str]) -> list[str]:
    return [
        *policies,
        *(name for role in filter(None, map(rows.roles.get, roles)) for name in from_json(role.policies)),
    ]


def check(rows: Rows, policies: Iterable[str], roles: Iterable[str]) -> None:
    """Raises: Refused if a token can't have these policies and roles."""
    names = policy_names(rows, policies, roles)
    if GLOBAL_MANAGEMENT not in names and (limit := exceeded_limit(rows, names)) is not None:
        raise Refused(Invalid.RELAYED, limit.too_large)
