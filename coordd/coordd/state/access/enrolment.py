"""Issues tokens to new agents that present a join token.

Each token is for a new node name. To claim the name of a known node, an agent must prove that it is
that node: either the same agent (by the run id that owns the node), or the same host if the
previous agent is dead. A join token alone is never sufficient.

The new token gets `builtin/agent`, or the policies of a scoped join token. If the operator's intent is
in doubt, enrolment is refused, because `builtin/agent` may register every service.
"""

from collections.abc import Sequence
from typing import NamedTuple

from coordd.access.builtin import AGENT, JOIN, JOIN_METHODS, JOIN_ONCE, SCOPED_JOIN_ONCE
from coordd.access.host_proofs import FIELD, mark_of
from coordd.messages import levels
from coordd.messages.acl import AclEnrol, AclSetToken, Grants, NodeIdentity
from coordd.messages.command import AclDeleteToken, Done
from coordd.messages.refusals import Conflict, Denied, Invalid, Refused
from coordd.state.access import acl, lookups
from coordd.state.access.authorizers import grants_of
from coordd.state.access.schema import TokenDetailsRow
from coordd.state.limits import check_name
from coordd.state.rows import Rows, from_json
from coordd.state.services import extension_fields
from coordd.state.services.health import node_is_dead
from coordd.state.topics import fold

_MAX_PROOFS = 20
_MAX_NAMED = 3


class JoinToken(NamedTuple):
    policies: tuple[str, ...]
    """The policies that its agents get."""
    is_single_use: bool


def enrol(rows: Rows, command: AclEnrol) -> Done:
    check_name("node name", command.node, strict=True)
    joining = require_join_token(rows, command)
    if len(command.secret_hash) != acl.HASH_BYTES:
        raise Refused(Invalid.HASH_LENGTH)
    known = rows.tokens.get(command.accessor)
    if known is not None and known.secret_sha256 == command.secret_hash.hex():
        return Done(rows.index)
    if rows.feature_level >= levels.STRICT_ENROLMENT and not acl.accessor_is_free(rows, command.accessor):
        raise Refused(Conflict.ACCESSOR_ID_IN_USE)
    if rows.feature_level < levels.ENROLMENT_PROOFS:
        _require_free(rows, command.node)
        return _create(rows, command, joining)
    with rows.all_or_nothing():
        if _is_proved(rows, command):
            _delete_tokens(rows, command.node)
        else:
            _require_free(rows, command.node)
        return _create(rows, command, joining)


def _create(rows: Rows, command: AclEnrol, joining: JoinToken) -> Done:
    identity = NodeIdentity(command.node, command.datacenter)
    description = f"The agent of node {command.node}"
    grants = Grants(joining.policies, nodes=(identity,))
    done = acl.set_token(
        rows, AclSetToken(command.accessor, command.secret_hash, description, grants=grants, method=AGENT)
    )
    if joining.is_single_use:
        acl.delete_token(rows, AclDeleteToken(command.by))
    return done


def require_join_token(rows: Rows, command: AclEnrol) -> JoinToken:
    """Return the sender's join token. Raises: Refused if the sender's token can't enrol an agent."""
    details, has_scopes = rows.token_details.get(command.by), rows.feature_level >= levels.JOIN_POLICIES
    if details is None or details.method not in (JOIN_METHODS if has_scopes else (JOIN, JOIN_ONCE)):
        raise Refused(Denied.NOT_A_JOIN_TOKEN)
    policies = _agent_policies(rows, details) if has_scopes else (AGENT,)
    return JoinToken(policies, is_single_use=details.method in (JOIN_ONCE, SCOPED_JOIN_ONCE))


def _agent_policies(rows: Rows, joining: TokenDetailsRow) -> tuple[str, ...]:
    """Raises: Refused if a scoped join token has lost all its policies, or a join token has other permissions."""
    token, is_scoped = rows.tokens.need(joining.accessor), joining.method not in (JOIN, JOIN_ONCE)
    grants = grants_of(token.policies, joining)
    if token.management or from_json(joining.roles) or grants != Grants(grants.policies if is_scoped else ()):
        raise Refused(Denied.JOIN_TOKEN_CHANGED)
    if is_scoped and not grants.policies:
        raise Refused(Denied.JOIN_POLICIES_DELETED)
    return grants.policies if is_scoped else (AGENT,)


def _is_proved(rows: Rows, command: AclEnrol) -> bool:
    """Return whether the sender proves that it is the named node.

    Raises: Refused if the sender is on the same host but the node's agent is not dead.
    """
    if len(command.proofs) > _MAX_PROOFS:
        raise Refused(Invalid.TOO_MANY_PROOFS, _MAX_PROOFS)
    nodes = rows.nodes.select("WHERE node = ? COLLATE NOCASE", (command.node,))
    if not nodes:
        return False
    node = nodes[0].node
    owner = rows.node_runs.get(node)
    if owner is not None and owner.run in command.proofs:
        return True
    if not proves_host(rows, node, command.proofs):
        return False
    if not node_is_dead(rows, node):
        raise Refused(Conflict.AGENT_STILL_ALIVE, node)
    return True


def proves_host(rows: Rows, node: str, proofs: Sequence[str]) -> bool:
    """Return whether one of the proofs belongs to the host that registered the node."""
    marks = str(extension_fields.values_of(rows, node, "node", "").get(FIELD, "")).split()
    return any(mark_of(proof) in marks for proof in proofs[:_MAX_PROOFS])


def _delete_tokens(rows: Rows, node: str) -> None:
    for details in _details_for(rows, node, AGENT):
        acl.delete_token(rows, AclDeleteToken(details.accessor))


def _details_for(rows: Rows, node: str, method: str) -> list[TokenDetailsRow]:
    """Return the tokens that have an identity for this node and were created by `method` (""
    matches any)."""
    holders = map(rows.token_details.need, lookups.owners(rows, lookups.TOKENS_BY_NODE, fold(node)))
    return [row for row in holders if method in ("", row.method)]


def _require_free(rows: Rows, node: str) -> None:
    """Raises: Refused if the node name is taken, because a join token must not impersonate an
    existing host. Below level 4 a name is also free if its node is dead or it appears only in
    manually created tokens."""
    is_strict = rows.feature_level >= levels.STRICT_ENROLMENT
    holders = _details_for(rows, node, "" if is_strict else AGENT)
    known = rows.nodes.select("WHERE node = ? COLLATE NOCASE", (node,))
    if rows.feature_level >= levels.ENROLMENT_PROOFS and (holders or known):
        is_dead = bool(known) and node_is_dead(rows, known[0].node)
        raise _name_taken(node, holders, bool(known), is_dead)
    if holders:
        raise Refused(Conflict.NODE_HAS_TOKEN, node, holders[0].accessor)
    if known and (is_strict or not node_is_dead(rows, known[0].node)):
        raise Refused(Conflict.NODE_IN_CATALOG if is_strict else Conflict.LIVE_NODE_IN_CATALOG, node)


def _name_taken(node: str, holders: list[TokenDetailsRow], is_known: bool, is_dead: bool) -> Refused:
    """Return the refusal for an agent without proof, with the commands that free the name."""
    # Digests cover this text. Accessors and enrolled names have no characters that need quoting.
    remedies = [f"`coordctl acl token delete {holder.accessor}`" for holder in holders[:_MAX_NAMED]]
    remedies += [f"`coordctl nodes deregister {node}`"] if is_known else []
    of_node = Conflict.NAME_OF_DEAD_NODE if is_dead else Conflict.NAME_OF_LIVE_NODE
    return Refused(of_node if is_known else Conflict.NAME_HAS_TOKEN, node, " and ".join(remedies))
