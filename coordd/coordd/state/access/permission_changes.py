"""When a token may last have gained a permission. All servers compute the same index.

Most changes raise the modify index of the token, or of one of its roles or policies. Two kinds leave
no such trace: the deletion of a policy or role that denies something, and a change of the ACL
settings. From feature level 13 they touch a topic, which counts for all tokens.
"""

from coordd.access.builtin import ANONYMOUS
from coordd.messages import levels
from coordd.state.rows import Rows, from_json
from coordd.types import Index

_TOPIC = "acl-relaxed"


def record_relaxation(rows: Rows) -> None:
    if rows.feature_level >= levels.PERMISSION_WAKEUPS:
        rows.touch(_TOPIC)


def record_unlinking(rows: Rows, policy: str) -> None:
    """Record that tokens are about to lose a policy."""
    if (row := rows.policies.get(policy)) is not None and "deny" in row.rules:
        record_relaxation(rows)


def changed_at(rows: Rows, accessor: str) -> Index:
    """Return the index of the last such change since the token was created, or 0. "" stands for
    the anonymous token, which requests use even before it is stored."""
    topic = rows.topics.get(_TOPIC, "")
    indexes = [topic.modify_index if topic is not None else 0]
    if (token := rows.tokens.get(accessor or ANONYMOUS)) is None:
        return indexes[0]
    details = rows.token_details.get(token.accessor)
    roles = list(filter(None, map(rows.roles.get, from_json(details.roles) if details is not None else ())))
    names = sorted(set(from_json(token.policies)).union(*(from_json(role.policies) for role in roles)))
    indexes += [token.modify_index, *(role.modify_index for role in roles)]
    indexes += [policy.modify_index for policy in filter(None, map(rows.policies.get, names))]
    return max(indexes) if not accessor or max(indexes) > token.create_index else 0
