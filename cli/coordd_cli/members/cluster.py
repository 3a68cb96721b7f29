"""`coordctl nodes`, `members` and `info`: the servers and agents of the cluster, and their state."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Annotated

import typer

from coordd.errors import CoorddError, NotFoundError, RequestError
from coordd.messages.client import Info, InfoRequest, ServerInfo, Servers, ServersRequest
from coordd.messages.command import Deregister, Done
from coordd.messages.diagnosis import problems_of
from coordd.messages.drain import RECORD
from coordd.messages.node_check import CONFLICT_CHECK, REFUSED_CHECK
from coordd.messages.query import Catalog, Checks, ListChecks, ListNodes, NodeCatalog, NodeInfo, Nodes
from coordd.services.check_kinds import NODE_CHECK, SCRIPTS_OFF
from coordd.types import server_name
from coordd_cli.core.call import Call, command
from coordd_cli.core.explanations import drain_notes, ended_drain_notes, explain, host_notes, quorum_notes
from coordd_cli.core.parsing import completion
from coordd_cli.core.parsing.command_groups import noun
from coordd_cli.core.render import as_object

_UNREACHABLE, _DATA_LOST = "unreachable", "data lost"
_SERVER_STATES = {"warning": "unhealthy", "critical": "failed"}
_STATES = {"passing": "alive", "warning": "leaving", "critical": "failed"}


nodes = noun()


@nodes.command("list")
@command
def list_nodes(
    call: Call, name: Annotated[str, typer.Argument(help="Show only this node.", autocompletion=completion.nodes)] = ""
) -> None:
    """List the hosts of the catalog, with addresses and status."""
    matching = [node for node in call.link.read(ListNodes(), Nodes).nodes if name in ("", node.node)]
    if name and not matching:
        call.link.require_readable(name, "node")
        raise NotFoundError(f"there is no node {name}")
    checks = call.link.read(ListChecks(node=name, without_services=True), Checks)
    statuses = _node_statuses(checks)
    rows = [{**as_object(node), "status": statuses.get(node.node, "")} for node in matching]
    call.render.rows(rows, ["node", "address", "status", "meta"])
    explain(call, host_notes(checks.checks))


@nodes.command("deregister")
@command
def deregister(
    call: Call,
    name: Annotated[str, typer.Argument(help="The node's name.", autocompletion=completion.nodes)],
    delete_token: Annotated[
        bool,
        typer.Option(
            "--delete-token",
            help="Retire the host: also delete the token that its agent got for a join token, even if the node is gone.",
        ),
    ] = False,
) -> None:
    """Remove a node with its services, checks, sessions and drains. If its agent is running, the node returns with the
    next heartbeat. After --delete-token, it returns only if the host has a valid join token or another
    token."""
    from coordd_cli.members import node_tokens

    exists = bool(call.link.read(NodeCatalog(name), Catalog).entries)
    checks = call.link.read(ListChecks(node=name), Checks) if exists else Checks(())
    alive = _node_statuses(checks).get(name) == "passing"
    # The token goes first, or a running agent could register the node again in between.
    deleted = node_tokens.delete_enrolled(call, name) if delete_token else []
    if not exists and not deleted:
        call.link.require_readable(name, "node")
        raise NotFoundError("; ".join([f"there is no node {name}", *node_tokens.remaining(call, name)]))
    outcome = f"its token {', '.join(deleted)} is deleted" if deleted else "no token was deleted"
    try:
        done = call.link.write(Deregister(name), Done)
    except CoorddError:
        if deleted:
            call.render.note(f"node {name} may still be registered, but {outcome}")
        raise
    if delete_token:
        call.render.done(f"node {name} is deregistered; {outcome}", node=name, index=done.index, deleted_tokens=deleted)
    else:
        call.render.done(f"node {name} is deregistered", node=name, index=done.index)
    for note in ended_drain_notes(info for info in checks.checks if info.node == name):
        call.render.note(note)
    if deleted:
        call.render.note(node_tokens.MAY_ENROL_AGAIN)
    elif alive:
        call.render.note("its agent is running and will register it again: stop the agent to remove it permanently")
    for sentence in node_tokens.remaining(call, name):
        call.render.note(sentence)


@command
def members(call: Call) -> None:
    from coordd_cli.groups.moves import groups_beside

    servers = call.link.request(ServersRequest(), Servers).servers
    answers = call.link.ask_servers(servers, probe=True)
    rows = _server_rows(servers, answers)
    try:
        rows += _agents(call)
    except RequestError as error:
        # Print the servers all the same: the user may want to know why there is no leader.
        call.render.note(f"no agents are listed: {error}")
    groups = groups_beside(call, servers, answers)
    for group in groups:
        rows += _server_rows(group.servers, group.answers, group.name)
    columns = ["name", "kind", "address", "state", "role", "version"]
    if groups:
        rows, columns = [row | {"group": row.get("group", "")} for row in rows], [*columns, "group"]
    call.render.rows(rows, columns)
    for name in [row["name"] for row in rows if row["state"] == _DATA_LOST and not row.get("group")]:
        call.render.note(
            f"{name} is running without its data: if the data is lost, add {name} again with the add-peer command from its log"
        )
    for server in servers:
        if server.public_key in answers:
            for sentence in problems_of(server_name(server.id), answers[server.public_key].figures):
                call.render.note(sentence)
    for note in _cut_off(servers, answers):
        call.render.note(note)
    explain(call, quorum_notes(servers, answers))


def _cut_off(servers: Iterable[ServerInfo], answers: Mapping[str, Info]) -> Iterator[str]:
    """Yield a note for each server that responds and knows no leader, while another server leads."""
    metrics = {
        server_name(server.id): answers[server.public_key].figures
        for server in servers
        if _server_state(server, answers) not in (_UNREACHABLE, _DATA_LOST)
    }
    leader = next((name for name, own in metrics.items() if own.get("role") == "leader"), "")
    for name, own in metrics.items():
        if leader and own.get("leader") == "":
            yield f"{name}: cut off from the leader {leader}: check the network between the servers' Raft ports, and its log"


def _server_rows(servers: Iterable[ServerInfo], answers: Mapping[str, Info], group: str = "") -> list[dict[str, str]]:
    from coordd_cli.core.connect import role_of, version_of

    return [
        {
            "name": server_name(server.id),
            "kind": "group" if group else "server",
            "address": server.client_address,
            "state": _server_state(server, answers),
            "role": role_of(server, answers),
            "id": server.id,
            "version": version_of(server, answers),
            **({"group": group} if group else {}),
        }
        for server in servers
    ]


def _server_state(server: ServerInfo, answers: Mapping[str, Info]) -> str:
    """Return the state of a server that answers, from its status, or else `unreachable` or `data lost`.
    A server with an empty data directory reports an id that differs from the member's. Before
    bootstrap, listed servers have no id."""
    if server.public_key not in answers:
        return _UNREACHABLE
    own = answers[server.public_key].figures.get("server", server.id)
    return _SERVER_STATES.get(server.status, "alive") if server.id in (own, server_name(server.id)) else _DATA_LOST


def _agents(call: Call) -> list[dict[str, str]]:
    catalog_nodes = call.link.read(ListNodes(), Nodes, "stale").nodes
    checks = call.link.read(ListChecks(ids=(NODE_CHECK, CONFLICT_CHECK, REFUSED_CHECK, RECORD)), Checks, "stale")
    if drains := drain_notes(checks.checks):
        explain(call, drains)
    for entry in checks.checks:
        if entry.check.id == CONFLICT_CHECK:
            call.render.note(entry.check.output)
        elif entry.check.id == REFUSED_CHECK:
            call.render.note(f"{entry.node}: {entry.check.output}")
    for entry in call.link.read(ListChecks(output=SCRIPTS_OFF), Checks, "stale").checks:
        if entry.check.output == SCRIPTS_OFF:
            call.render.note(f"{entry.node}: check {entry.check.id} is not run: {SCRIPTS_OFF}")
    statuses = _node_statuses(checks)
    for note in _same_addresses(node for node in catalog_nodes if statuses.get(node.node) == "passing"):
        call.render.note(note)
    return [
        {
            "name": node.node,
            "kind": "agent",
            "address": node.address,
            "state": _STATES.get(statuses[node.node], statuses[node.node]),
            "role": "",
            "id": node.node_id,
            "version": str(node.later.get("agent_version", "")),
        }
        for node in catalog_nodes
        if node.node in statuses
    ]


def _same_addresses(alive: Iterable[NodeInfo]) -> Iterator[str]:
    """Yield a warning for each address that several hosts advertise, since only one of them is
    reachable there."""
    from coordd.resolver.host_address import is_reachable

    by_address: dict[str, list[str]] = {}
    for node in alive:
        if is_reachable(node.address):
            by_address.setdefault(node.address, []).append(node.node)
    for address, names in by_address.items():
        if len(names) > 1:
            others = f" and {len(names) - 2} more" if len(names) > 2 else ""
            yield (
                f"{names[0]}, {names[1]}{others} have the same address, {address}: set `address` in the agents' files "
                "to a unique address for each host"
            )


@command
def info(
    call: Call,
    figure: Annotated[
        str, typer.Argument(metavar="[FIELD]", help="Print only this field, for scripts. Booleans are True or False.")
    ] = "",
) -> None:
    metrics = call.link.request(InfoRequest(), Info).figures
    if not figure:
        call.render.record(dict(sorted(metrics.items())))
        return
    if figure not in metrics:
        raise typer.BadParameter(f"unknown field {figure!r}; expected one of {', '.join(sorted(metrics))}")
    call.render.done(str(metrics[figure]), **{figure: metrics[figure]})


def _node_statuses(checks: Checks) -> dict[str, str]:
    return {entry.node: entry.check.status for entry in checks.checks if entry.check.id == NODE_CHECK}
