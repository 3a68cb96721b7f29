"""`coordctl group`: additional Raft groups on the same servers, each owning a shard of the keys.

    coordctl group add metrics --prefix metrics/    # the keys under metrics/ get their own leader
    coordctl group merge metrics                    # they move back, and the group is removed

Each command resumes if it is rerun after an interruption (`moves.py`).
"""

import secrets
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any

import typer

from coordd.errors import ConflictError, CoorddError, InvalidError, NotFoundError
from coordd.messages.client import Servers
from coordd.messages.command import Done
from coordd.messages.groups import AddGroup, GroupInfo, PrefixOwner, RemoveGroup
from coordd.messages.mirror import ListCopies, MirrorInfo, Mirrors
from coordd.types import server_name
from coordd_cli.core.call import Call, command
from coordd_cli.core.parsing import completion
from coordd_cli.core.parsing.command_groups import noun

if TYPE_CHECKING:
    from coordd_cli.groups.moves import Clusters

app = noun()

Name = Annotated[str, typer.Argument(help="The group's name.", autocompletion=completion.groups)]
_Force = Annotated[
    bool,
    typer.Option("--force", help="Move keys to a group although a datacenter is joined. Its mirrors of them stop."),
]


@app.command("list")
@command
def list_groups(call: Call) -> None:
    """List the Raft groups with their leaders and servers, and the prefixes that they own or are receiving."""
    from coordd_cli.groups.moves import Clusters

    clusters = Clusters(call)
    back = call.link.read(ListCopies(), Mirrors).copies if clusters.groups else ()
    rows = [_document(clusters, group, back) for group in clusters.groups.values()]
    if not call.render.json:
        for row in rows:
            row["servers"] = ", ".join(row["servers"])
            row["prefixes"] = ", ".join(
                entry["prefix"] + (f" ({entry['stage']})" if entry["stage"] != _HERE else "")
                for entry in row["prefixes"]
            )
    call.render.rows(rows, ["name", "leader", "servers", "prefixes", "fault"])


_HERE = "here"


def _document(clusters: Clusters, group: GroupInfo, back: Sequence[MirrorInfo]) -> dict[str, Any]:
    """Return a group's entry in `group list`. `back` holds the root cluster's mirrors."""
    from coordd_cli.groups.moves import describe_progress

    cluster = clusters.named(group.name)
    membership, copies, problem = Servers(cluster_id="", cluster_name="", servers=()), tuple[MirrorInfo, ...](), ""
    if not group.cluster_id:
        problem = "not reached yet"
    else:
        try:
            membership, copies = cluster.servers(), cluster.copies()
        except CoorddError as error:
            problem = str(error)
    first = clusters.first.name
    stages = {owner.prefix: _stage(owner, first) for owner in clusters.homes if owner.cluster == group.name}
    for mirror in copies:
        if not mirror.in_charge and mirror.prefix not in stages:
            stages[mirror.prefix] = f"copied from {first}{describe_progress(mirror)}"
    for mirror in back:
        if not mirror.in_charge and mirror.datacenter == group.name:
            stages[mirror.prefix] = f"copied to {first}{describe_progress(mirror)}"
    return {
        "name": group.name,
        "leader": next((server_name(server.id) for server in membership.servers if server.leader), ""),
        "servers": [server_name(server.id) for server in membership.servers],
        "prefixes": [{"prefix": prefix, "stage": stage} for prefix, stage in sorted(stages.items())],
        "fault": problem,
        "preferred_leader": group.leader,
        "cluster_id": group.cluster_id,
        "addresses": [f"{server.address}@{server.public_key}" for server in group.servers],
    }


def _stage(home: PrefixOwner, first: str) -> str:
    return ("the last keys are being copied", f"here, {first} deletes its old keys", _HERE)[min(home.stage, 2)]


@app.command("add")
@command
def add(
    call: Call,
    name: Annotated[str, typer.Argument(help="The group's name.")],
    prefix: Annotated[
        list[str] | None,
        typer.Option("--prefix", metavar="KEYPREFIX", help="A key prefix to move to the group. May be repeated."),
    ] = None,
    leader: Annotated[
        str | None,
        typer.Option(
            "--leader",
            metavar="SERVER",
            help="The preferred leader; by default autopilot places the leader.",
            autocompletion=completion.servers,
        ),
    ] = None,
    force: _Force = False,
) -> None:
    """Start another Raft group on these servers, and move keys to it without downtime."""
    from coordd_cli.groups.moves import Clusters, wait

    clusters = Clusters(call)
    prefixes = list(dict.fromkeys(prefix or []))
    _require_apart(prefixes, clusters.homes)
    for key_prefix in prefixes:
        clusters.require_unversioned(key_prefix)
        if not force:
            clusters.require_unmirrored(key_prefix)
    voters = [server for server in clusters.servers if server.voter]
    if leader is not None and leader not in [server_name(server.id) for server in voters]:
        raise NotFoundError(f"no voter is named {leader}: see `coordctl members`")
    if name not in clusters.groups:
        call.link.write(AddGroup(name, clusters.first.name, secrets.token_hex(32), leader or ""), Done)
        clusters = Clusters(call)
    elif leader not in (None, clusters.group(name).leader):
        raise ConflictError(f"{name} exists already, and {clusters.group(name).leader or 'any server'} should lead it")
    wait(call, lambda: _missing(call, name))
    clusters = Clusters(call)
    for key_prefix in prefixes:
        clusters.move(key_prefix, name)
    suffix = f" with {', '.join(prefixes)}" if prefixes else ""
    call.render.done(f"group {name} runs{suffix}", group=name, prefixes=prefixes)


def _require_apart(prefixes: Sequence[str], homes: Sequence[PrefixOwner]) -> None:
    """Check prefixes before anything is done. Raises: InvalidError, ConflictError."""
    if "" in prefixes:
        raise InvalidError("a group gets keys with a prefix, not all keys")
    known = {*prefixes, *(owner.prefix for owner in homes)}
    for prefix in prefixes:
        if other := next((candidate for candidate in known if candidate != prefix and _overlap(candidate, prefix)), ""):
            why = "name one of them" if other in prefixes else f"{other} was moved already"
            raise ConflictError(f"{prefix} and {other} overlap, so they can't be moved separately: {why}")


def _overlap(prefix: str, other: str) -> bool:
    return prefix.startswith(other) or other.startswith(prefix)


def _missing(call: Call, name: str) -> str:
    from coordd_cli.groups.moves import Clusters, servers_of

    clusters = Clusters(call)
    group = clusters.group(name)
    if group.cluster_id:
        return "" if clusters.named(name).servers().cluster_id else f"the servers of {name} don't agree yet"
    servers = servers_of(group, clusters.servers)
    answers = call.link.ask_servers(servers)
    silent = [
        f"{server_name(server.id)} ({server.client_address})" for server in servers if server.public_key not in answers
    ]
    if silent:
        return f"{name} starts on {', '.join(silent)}. If that takes long, see the server's log: its port may be in use"
    return f"the servers of {name} are bootstrapping"


@app.command("move")
@command
def move(
    call: Call,
    prefix: Annotated[str, typer.Argument(help="The key prefix.", autocompletion=completion.keys)],
    to: Annotated[
        str,
        typer.Option(
            "--to",
            metavar="GROUP",
            help="The name of a group, or of the root cluster.",
            autocompletion=completion.groups,
        ),
    ],
    force: _Force = False,
) -> None:
    """Move keys to a group or back to the root cluster, without downtime."""
    from coordd_cli.groups.moves import Clusters

    clusters = Clusters(call)
    _require_apart([prefix], clusters.homes)
    if clusters.named(to) is not clusters.first and not force:
        clusters.require_unmirrored(prefix)
    clusters.move(prefix, to)
    call.render.done(f"{prefix} lives in {to}", prefix=prefix, cluster=to)


@app.command("merge")
@command
def merge(call: Call, name: Name) -> None:
    """Move all keys of a group back to the root cluster, and remove the group."""
    from coordd_cli.groups.moves import Clusters

    clusters = Clusters(call)
    clusters.group(name)
    copies = call.link.read(ListCopies(), Mirrors).copies
    prefixes = {owner.prefix for owner in clusters.homes if owner.cluster == name}
    prefixes |= {mirror.prefix for mirror in copies if mirror.datacenter == name}
    for prefix in sorted(prefixes):
        clusters.move(prefix, clusters.first.name)
    _remove(call, name)


@app.command("remove")
@command
def remove(
    call: Call,
    name: Name,
    lose_keys: Annotated[
        bool, typer.Option("--lose-keys", help="Remove the group even if it owns keys. They are lost permanently.")
    ] = False,
) -> None:
    """Remove a group that owns no keys, and delete its files. `coordctl group merge` moves its keys back first."""
    _remove(call, name, lost=lose_keys)


def _remove(call: Call, name: str, *, lost: bool = False) -> None:
    if not call.link.write(RemoveGroup(name, lost), Done).ok:
        raise NotFoundError(f"there is no group {name}: see `coordctl group list`")
    call.render.done(f"group {name} is removed", group=name)
