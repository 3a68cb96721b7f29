"""Makes a new cluster an exact copy of Consul, and compares the two, for `coordctl setup import`.

Unlike `transfer.py` alone, this deletes what Consul lacks, and copies the nodes of agents too. That is safe only while
no agent and no program has used the cluster.

A copied node has no id, so that its agent can take it over, and no passing `serfHealth`, so that it does not fail
before then. A node that has failed in Consul keeps that check.
"""

import time
from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from datetime import datetime
from typing import NamedTuple

from coordd import limits
from coordd.access.builtin import ANONYMOUS, JOIN, SCOPED_JOIN, builtin
from coordd.errors import ConflictError, RequestError
from coordd.messages.acl import AclRemovePolicy, AclRemoveRole
from coordd.messages.command import AclDeleteToken, Command, Deregister, KvDelete
from coordd.messages.prepared_query import DeletePreparedQuery
from coordd.messages.query import ListNodes, Nodes, PolicyInfo, TokenInfo
from coordd.services.check_kinds import NODE_CHECK
from coordd_cli.access.backup_policy import is_backup_token
from coordd_cli.consul.nomad import with_nomad_policy
from coordd_cli.consul.settings import node_name
from coordd_cli.consul.source_state import ConsulApi, Document, OldState, read_node, read_state
from coordd_cli.consul.state_changes import KINDS, ImportChange, Present, changes
from coordd_cli.consul.transfer import predicted, read_present, setups_policy
from coordd_cli.core import progress
from coordd_cli.core.connect import Link

NODES = "external nodes"
"""The kind of all copied nodes in `KINDS`."""
DELETED = "deleted"
_SERVERS_SERVICE = "consul"
"""Agents serve this service for coordd's servers."""


class CopySource(NamedTuple):
    state: OldState
    """Consul's state, with the agents' nodes among `nodes`."""
    agents: list[str]
    """The names of the nodes with an agent, including failed ones."""


def read_source(consul: ConsulApi, servers: Collection[str], *, has_leader: bool) -> CopySource:
    """Read what is to be copied. `servers` has the nodes of Consul's servers, which count as alive, because the
    switch kills them first. Raises: CoorddError."""
    old = with_nomad_policy(read_state(consul, with_autopilot=has_leader))
    external, agents = {node["Node"] for node in old.nodes}, []
    nodes = [part for node in old.nodes for part in _in_parts(node)]
    for listed in progress.counted([node for node in consul.get("catalog/nodes") if node["Node"] not in external]):
        node = read_node(consul, listed)
        is_alive = node["Node"] in servers or all(_keeps_alive(check) for check in node["Checks"])
        checks = [check for check in node["Checks"] if check["CheckID"] != NODE_CHECK or not is_alive]
        node |= {"Node": node_name(node["Node"]), "ID": "", "Services": _without_servers(node), "Checks": checks}
        nodes += _in_parts(node)
        agents.append(node["Node"])
    tokens = [token for token in old.tokens if not token.get("AuthMethod") and not _has_expired(token)]
    return CopySource(replace(old, nodes=nodes, tokens=tokens), sorted({*agents, *map(node_name, servers)}))


def _without_servers(node: Document) -> list[Document]:
    return [service for service in node["Services"] if service["ID"] != _SERVERS_SERVICE]


def _keeps_alive(check: Document) -> bool:
    return bool(check["CheckID"] != NODE_CHECK or check["Status"] == "passing")


def _has_expired(token: Document) -> bool:
    return bool(at := token.get("ExpirationTime")) and datetime.fromisoformat(str(at)).timestamp() <= time.time()


def _in_parts(node: Document) -> Iterator[Document]:
    """Divide a node into registrations within the limit. A check follows its service."""
    items = [*(("Services", each) for each in node["Services"]), *(("Checks", each) for each in node["Checks"])]
    size = limits.REGISTRATION_PARTS.size
    for first in range(0, len(items) or 1, size):
        part = items[first : first + size]
        yield node | {field: [each for kind, each in part if kind == field] for field in ("Services", "Checks")}


def mesh_services(old: OldState) -> list[str]:
    return sorted({each["Service"] for node in old.nodes for each in node["Services"] if each.get("Kind")})


def planned_copy(old: OldState) -> Iterator[ImportChange]:
    """Yield the outcome that each object would have in the new cluster, which has no objects of Consul yet."""
    return predicted(old)


def removals(old: OldState, present: Present, nodes: Collection[str], kept_token: str) -> Iterator[ImportChange]:
    """Yield a deletion for each object that Consul lacks, apart from those of the setup. `nodes` has this cluster's
    nodes, and `kept_token` is the accessor of another token to keep."""
    own_policy = setups_policy(old, present)
    for id_ in _absent_from(old.queries, "ID", present.queries):
        yield _removal("prepared queries", present.queries[id_].name or id_, DeletePreparedQuery(id_))
    for accessor in _absent_from(old.tokens, "AccessorID", present.tokens):
        token = present.tokens[accessor]
        if accessor not in (ANONYMOUS, present.own_token, kept_token) and not _is_left_alone(token, own_policy):
            yield _removal("tokens", f"{token.accessor} {token.description}".strip(), AclDeleteToken(token.accessor))
    for id_ in _absent_from(old.roles, "ID", present.roles):
        yield _removal("roles", present.roles[id_].name, AclRemoveRole(id_))
    for id_ in _absent_from(old.policies, "ID", present.policies):
        if not builtin(id_) and present.policies[id_] != own_policy:
            yield _removal("policies", present.policies[id_].name, AclRemovePolicy(id_))
    for name in sorted(present.keys.keys() - {key.name for key in old.keys}):
        yield _removal("keys", name, KvDelete(name))
    for name in _absent_from(old.nodes, "Node", nodes):
        yield _removal(NODES, name, Deregister(name))
    yield from _check_and_service_removals(old, present)


def _absent_from(documents: Iterable[Document], field: str, ids: Iterable[str]) -> list[str]:
    """Return, in order, the ids that none of Consul's documents has in this field."""
    return sorted(set(ids) - {document[field] for document in documents})


def _removal(kind: str, name: str, command: Command) -> ImportChange:
    return ImportChange(kind, name, DELETED, command, exists=True)


def _is_left_alone(token: TokenInfo, own_policy: PolicyInfo | None) -> bool:
    """Return whether a token belongs to the setup, or has expired, so that the leader deletes it."""
    is_setups = token.details.method in (JOIN, SCOPED_JOIN) or (
        own_policy is not None and is_backup_token(token, own_policy)
    )
    return is_setups or 0 < token.details.expires <= time.time_ns()


def _check_and_service_removals(old: OldState, present: Present) -> Iterator[ImportChange]:
    services = {(node["Node"], each["ID"]) for node in old.nodes for each in node["Services"]}
    checks = {(node["Node"], each["CheckID"]) for node in old.nodes for each in node["Checks"]}
    for name, entry in sorted(present.nodes.items()):
        for id_ in (row.check.id for row in entry.checks if (name, row.check.id) not in checks):
            yield _removal(NODES, f"{id_} on {name}", Deregister(name, check_id=id_))
        for id_ in (row.service.id for row in entry.services if (name, row.service.id) not in services):
            yield _removal(NODES, f"{id_} on {name}", Deregister(name, service_id=id_))


def read_removals(link: Link, old: OldState, secret: str, kept_token: str) -> list[ImportChange]:
    return list(removals(old, read_present(link, old, secret), _node_names(link), kept_token))


def read_differences(link: Link, old: OldState, secret: str, kept_token: str) -> list[ImportChange]:
    """Return the changes that would make this cluster equal to Consul. Deletions come first."""
    present = read_present(link, old, secret)
    writes = (change for kind in KINDS for change in changes(kind, old, present) if change.state != "the same")
    return [*removals(old, present, _node_names(link), kept_token), *writes]


def _node_names(link: Link) -> list[str]:
    return [node.node for node in link.read(ListNodes(), Nodes).nodes]


def catalog_update(differences: Iterable[ImportChange], servers: Collection[str]) -> list[ImportChange]:
    """Return the changes of the catalog. Consul's autopilot removes a killed server's node, whose agent needs its
    overridden tags and results."""
    removed = [Deregister(node_name(name)) for name in servers]
    return [change for change in differences if change.kind == NODES and change.command not in removed]


def write_all(link: Link, planned: Collection[ImportChange]) -> None:
    """Raises: ConflictError if a command is refused."""
    written = [change for change in planned if change.command is not None]
    outcomes = link.outcomes(change.command for change in written if change.command is not None)
    for change, outcome in zip(progress.counted(written), outcomes, strict=True):
        if isinstance(outcome, RequestError):
            raise ConflictError(f"{change.name} can't be copied: {outcome.text}") from outcome
