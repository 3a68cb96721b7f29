"""Decides which run of an agent process owns a node.

An agent's data directory lists its previous runs, so a restarted agent reclaims its node
immediately, even if the host was renamed. An agent with a different data directory can take over
only from a dead owner. From feature level 13 the same holds for a name that differs only in case.

A cloned data directory looks like a restart at first, so the clone takes the node. When the
original insists, it gets the node back and the clone is rejected permanently.
"""

from coordd.messages import levels
from coordd.messages.command import AgentRun, Register
from coordd.messages.refusals import Conflict, Invalid, Refused
from coordd.state.limits import check_name
from coordd.state.rows import Rows
from coordd.state.schema import NodeRunRow
from coordd.state.services import drains, health

_MAX_RUNS = 16


def next_owner(rows: Rows, command: Register, run: AgentRun) -> tuple[NodeRunRow, list[str]]:
    """Return the node's owner after this command, and its `earlier_names`, without changing anything.

    Raises: Refused if another live run owns the node.
    """
    check_name("id of the agent's run", run.id)
    if len(run.before) > _MAX_RUNS:
        raise Refused(Invalid.TOO_MANY_RUNS, _MAX_RUNS)
    others = _other_names(rows, command)
    for name in (command.node, *others):
        if not _may_take(rows, name, command.node_id, run):
            raise _owned_by_other(rows, name, command)
    former = next((row for name in (command.node, *others) if (row := rows.node_runs.get(name)) is not None), None)
    return _successor(former, command.node, run.id), others


def _successor(former: NodeRunRow | None, node: str, run: str) -> NodeRunRow:
    if former is None:
        return NodeRunRow(node, run, "", "")
    if former.run == run:
        return former._replace(node=node)
    if former.taken_from == run:
        return NodeRunRow(node, run, "", refused=former.run)
    return NodeRunRow(node, run, former.run, "")


def earlier_names(rows: Rows, command: Register, run: AgentRun) -> list[str]:
    """Return the nodes that the new name replaces: the agent's own under other names, and a dead one
    under another spelling."""
    return [name for name in _other_names(rows, command) if _may_take(rows, name, command.node_id, run)]


def names_at_stake(rows: Rows, command: Register, run: AgentRun) -> list[str]:
    """Return the `earlier_names`, and the nodes with drains that would be among them if they failed
    between the command's authorization and its turn in the log."""
    others = _other_names(rows, command)
    return [name for name in others if _may_take(rows, name, command.node_id, run) or drains.count(rows, name)]


def may_respell(rows: Rows, command: Register, node: str) -> bool:
    """Return whether the command replaces a node whose name differs from its own only in case."""
    if command.run is None or rows.feature_level < levels.NODE_RESPELLING:
        return False
    return node in earlier_names(rows, command, command.run)


def drop_orphans(rows: Rows) -> None:
    """Delete the owners of nodes that don't exist, as after a restore."""
    for (node,) in rows.look("SELECT node FROM node_runs WHERE node NOT IN (SELECT node FROM nodes) ORDER BY node", ()):
        rows.node_runs.delete(node)


def lives_for(rows: Rows, node: str, node_id: str, run: str) -> bool | None:
    """Return whether this run of an agent owns the node, or None if it must register it first."""
    known, owner = rows.nodes.get(node), rows.node_runs.get(node)
    if known is None or (run and owner is None and rows.feature_level >= levels.NODE_OWNERS):
        return None
    if node_id and known.node_id not in ("", node_id):
        return False
    return not run or owner is None or owner.run == run


def owns(rows: Rows, node: str, run: str) -> bool:
    owner = rows.node_runs.get(node)
    return owner is not None and owner.run == run


def require_owner(rows: Rows, node: str, run: str) -> None:
    owner = rows.node_runs.get(node)
    if owner is not None and owner.run != run:
        raise Refused(Conflict.NODE_HAS_NEW_OWNER, node)


def _other_names(rows: Rows, command: Register) -> list[str]:
    """Return the other nodes that have the command's node id, and then those that an agent has
    registered under another spelling of its name."""
    names: list[str] = []
    if command.node_id:
        nodes = rows.nodes.select("WHERE node_id = ? AND node <> ? ORDER BY node", (command.node_id, command.node))
        names += [row.node for row in nodes]
    if rows.feature_level >= levels.NODE_RESPELLING and rows.nodes.get(command.node) is None:
        alike = rows.nodes.select("WHERE node = ? COLLATE NOCASE ORDER BY node", (command.node,))
        names += [row.node for row in alike if rows.node_runs.get(row.node) or health.node_is_dead(rows, row.node)]
    return list(dict.fromkeys(names))


def _may_take(rows: Rows, name: str, node_id: str, run: AgentRun) -> bool:
    node, owner = rows.nodes.get(name), rows.node_runs.get(name)
    if node is None or health.node_is_dead(rows, name):
        return True
    if node.node_id not in ("", node_id):
        return False
    if owner is None:
        return True
    if run.id == owner.run or (run.insists and run.id == owner.taken_from):
        return True
    return owner.run in run.before and owner.refused != run.id


def _owned_by_other(rows: Rows, name: str, command: Register) -> Refused:
    node = rows.nodes.get(name)
    reason = Conflict.NODE_CLONED if node is not None and node.node_id == command.node_id else Conflict.NODE_OWNED
    return Refused(reason, name, node.address[:64] if node else "", command.address[:64])
