"""What the rule `session "@own"` lets a token see. `access/permissions.py` decides about changes.

The rule has no effect below feature level 18, where a session on a node has no recorded owner.
"""

from coordd.access.authorizer import Access, Authorizer
from coordd.access.rules import OWN_SESSIONS
from coordd.messages import levels
from coordd.state.access import visible
from coordd.state.rows import Rows
from coordd.state.schema import SessionRow


def allows_own(rows: Rows, authorizer: Authorizer, node: str, access: Access) -> bool:
    return rows.feature_level >= levels.NODE_SESSION_OWNERS and authorizer.allows_own_sessions(node, access)


def level_hint(feature_level: int, authorizer: Authorizer, node: str, access: Access) -> str:
    """Return the end of a denial if only the feature level keeps `@own` from applying, or else ""."""
    if feature_level >= levels.NODE_SESSION_OWNERS or not authorizer.allows_own_sessions(node, access):
        return ""
    return (
        f'. The rule session "{OWN_SESSIONS}", which a rule for a lock implies, needs feature level '
        f"{levels.NODE_SESSION_OWNERS}, and the cluster is at {feature_level}: finish the upgrade, or add a rule for "
        "the sessions of this node"
    )


def is_creator(rows: Rows, authorizer: Authorizer, session: str) -> bool:
    owner = rows.session_owners.get(session)
    return owner is not None and owner.accessor == authorizer.accessor


def may_look_up(rows: Rows, authorizer: Authorizer, node: str) -> bool:
    """Return whether the token may read a session on this node by its id. With `@own` that includes
    the sessions of others, because clients take an empty result for a dead holder."""
    return authorizer.allows("session", node, "read") or allows_own(rows, authorizer, node, "read")


def may_list(rows: Rows, authorizer: Authorizer, session: SessionRow) -> bool:
    return authorizer.allows("session", session.node, "read") or (
        allows_own(rows, authorizer, session.node, "read") and is_creator(rows, authorizer, session.id)
    )


def listable(authorizer: Authorizer, node: str) -> tuple[visible.Sql, ...]:
    """Return conditions that select at least the sessions that `may_list` accepts, on one node or on all."""
    created = "SELECT session FROM session_owners WHERE accessor = ?"
    if node:
        if authorizer.allows("session", node, "read"):
            return (visible.Sql("node = ? COLLATE NOCASE", (node,)),)
        # The + keeps SQLite from reading the node's other sessions.
        return (visible.Sql(f"id IN ({created}) AND +node = ? COLLATE NOCASE", (authorizer.accessor, node)),)
    if visible.sees_all(authorizer, "session"):
        return ()
    by_node = visible.named(authorizer, "session", "sessions", "node")
    ids = f"SELECT id FROM {by_node.text} UNION ALL {created}"  # noqa: S608  no input
    return (visible.Sql(f"id IN ({ids})", (*by_node.values, authorizer.accessor)),)
