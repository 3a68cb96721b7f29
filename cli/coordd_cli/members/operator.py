"""`coordctl operator`: manage the servers of the cluster."""

import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from coordd import limits
from coordd.errors import ConflictError, CoorddError, NoLeaderError
from coordd.messages import reasons
from coordd.messages.bootstrap import UNREACHABLE
from coordd.messages.client import (
    AddServerRequest,
    BootstrapRequest,
    ChangeKeyRequest,
    ClusterHealth,
    HealthRequest,
    Info,
    MoveServerRequest,
    Ok,
    PeerInfo,
    RemoveServersRequest,
    ServerInfo,
    Servers,
    ServersRequest,
    TransferRequest,
)
from coordd.messages.command import Done
from coordd.messages.keyspace import GetHistory, HistoryInfo, SetHistory
from coordd.processes.advice import shell_command
from coordd.types import ServerId, server_name
from coordd_cli.backups.arguments import WrongClock
from coordd_cli.core.call import Call, UsageError, command
from coordd_cli.core.exits import ExitCode
from coordd_cli.core.explanations import explain, quorum_notes
from coordd_cli.core.parsing import completion
from coordd_cli.core.parsing.command_groups import Noun, noun
from coordd_cli.core.parsing.values import duration_in
from coordd_cli.core.raft_log import read_log
from coordd_cli.core.render import as_object
from coordd_cli.members import autopilot_config, upgrade
from coordd_cli.members.can_stop import can_stop
from coordd_cli.members.promote import promote

if TYPE_CHECKING:
    from coordd.backups.recovery import DirectoryContent, Plan

_CONFIG = Path("/etc/coordd/server.toml")

app = noun()
raft = noun("List, add, promote and remove servers, transfer leadership, and inspect the Raft log.")
app.add_typer(raft, name="raft")
app.add_typer(upgrade.app, name="upgrade")
autopilot_app = typer.Typer(cls=Noun, invoke_without_command=True)
app.add_typer(autopilot_app, name="autopilot")
autopilot_app.command("get-config")(autopilot_config.get_config)
autopilot_app.command("set-config", cls=autopilot_config.SetConfigCommand)(autopilot_config.set_config)
raft.command("can-stop")(can_stop)
raft.command("promote")(promote)


Name = Annotated[str, typer.Argument(help="The server's name.", autocompletion=completion.servers)]
Force = Annotated[bool, typer.Option("--force", help="Proceed even if the remaining servers might not form a quorum.")]


@autopilot_app.callback()
@command
def autopilot(call: Call) -> None:
    """Show which servers autopilot considers healthy, what it is about to do, and why it has moved leaders."""
    health = call.link.request(HealthRequest(), ClusterHealth)
    if call.render.json:
        call.render.record(as_object(health))
        return
    if health.backup_warning:
        call.render.note(health.backup_warning)
    rows = [
        {
            "name": server_name(server.id),
            "role": "leader"
            if server.leader
            else "voter"
            if server.voter
            else "standby"
            if server.standby
            else "learner",
            "zone": server.zone,
            "healthy": server.healthy,
            "healthy_s": server.stable_ms // 1000,
            "contact_ms": server.contact_ms,
        }
        for server in health.servers
    ]
    call.render.rows(rows, list(rows[0]))
    for server in health.servers:
        if server.problem:
            call.render.done(f"{server_name(server.id)} {server.problem}.")
    for group in health.groups:
        state = f"leader {group.leader or 'none'}, voters {', '.join(group.voters) or 'unknown'}"
        call.render.done(f"Group {group.name}: {state}, failure tolerance {group.failure_tolerance}.")
    call.render.done(f"Voter failures that the cluster can tolerate: {health.failure_tolerance}.")
    for sentence in health.advice or ("Autopilot has no changes planned.",):
        call.render.done(sentence)


@app.command("history")
@command
def history(
    call: Call,
    switch: Annotated[str, typer.Argument(metavar="[on|off]", help="Enable or disable the watch history.")] = "",
    keep: Annotated[float | None, duration_in("s", "How long changes are kept, such as 1h or 7d.")] = None,
    keep_mib: Annotated[
        int | None, typer.Option(help="Maximum size of the history's keys and values, in MiB.", min=1)
    ] = None,
) -> None:
    """Show or configure how long changes are kept for watches. `coordctl watch --changes` and etcd's API need this
    watch history. Writes are slightly faster without it. For a key's earlier values, see `kv history`."""
    current = call.link.read(GetHistory(), HistoryInfo)
    if switch not in ("", "on", "off"):
        raise UsageError(f"{switch!r} is neither on nor off")
    if not switch and keep is None and keep_mib is None:
        call.render.record(as_object(current))
        return
    if not switch and not current.enabled:
        raise UsageError("the watch history is off; enable it with `coordctl operator history on`")
    before = current if current.enabled else SetHistory()
    wanted = SetHistory(
        switch != "off",
        before.keep_ms if keep is None else round(keep * 1000),
        before.keep_bytes if keep_mib is None else keep_mib << 20,
        is_explicit=keep_mib == SetHistory().keep_bytes >> 20,  # any other size is explicit by itself
    )
    done = call.link.write(wanted, Done)
    call.render.done("the watch history is off" if switch == "off" else "the watch history is on", index=done.index)
    if switch == "off":
        from coordd_cli.core import losses

        losses.of_history(call, current)


@raft.command("bootstrap")
@command
def bootstrap(
    call: Call,
    force: Annotated[
        bool, typer.Option("--force", help="Bootstrap even if the servers have heard of a cluster that is gone.")
    ] = False,
) -> None:
    """Bootstrap a new cluster, once, from the servers listed in the contacted server's configuration file.

    Name any one of them in COORD_SERVERS. With [initial_acl], the command needs its management token.
    """
    reply = call.link.request(BootstrapRequest(force), Ok)
    call.render.done("the cluster is bootstrapped", index=reply.index)


def _supersedes(current: Servers, known: Servers) -> bool:
    """Return False if the supposed leader has been deposed, or belongs to another cluster."""
    is_older = current.term < known.term
    return current.cluster_id == known.cluster_id and not is_older and any(server.leader for server in current.servers)


def _fetch_peers(call: Call) -> tuple[tuple[ServerInfo, ...], dict[str, Info]]:
    """Return the leader's list of servers, and their statuses by public key. If no leader responds,
    return the contacted server's list, which may be stale."""
    from coordd_cli.core.connect import role_of

    known = call.link.request(ServersRequest(), Servers)
    answers = call.link.ask_servers(known.servers, probe=True)
    terms = {
        server: int(answers[server.public_key].figures.get("term", 0))
        for server in known.servers
        if server.public_key in answers and role_of(server, answers) == "leader"
    }
    if leader := max(terms, key=lambda server: terms[server], default=None):
        with suppress(CoorddError):
            current = call.link.ask_server(leader, ServersRequest(), Servers)
            if current.servers != known.servers and _supersedes(current, known):
                return current.servers, call.link.ask_servers(current.servers, probe=True)
    return known.servers, answers


@raft.command("list-peers")
@command
def list_peers(call: Call) -> None:
    """List the servers' Raft roles and progress, as the leader sees them. Exit code 5 if there is no leader."""
    from coordd_cli.core.connect import role_of, version_of

    servers, answers = _fetch_peers(call)
    roles = {server.id: role_of(server, answers) for server in servers}
    leader = next((answers.get(server.public_key) for server in servers if roles[server.id] == "leader"), None)
    peers: dict[str, PeerInfo] = {peer.id: peer for peer in leader.peers} if leader else {}
    rows = []
    for server in servers:
        peer = peers.get(server.id)
        rows.append(
            {
                "name": server_name(server.id),
                "raft_address": server.raft_address,
                "client_address": server.client_address,
                "role": "standby" if peer and peer.role == "standby" else roles[server.id],
                "match": peer.match if peer else None,
                "contact_ms": peer.contact_ms if peer else None,
                "level": (peer.level or None) if peer else None,
                "priority": peer.priority if peer else None,
                "id": server.id,
                "public_key": server.public_key,
                "version": version_of(server, answers),
            }
        )
    columns = ["name", "raft_address", "client_address", "role", "match", "contact_ms", "level", "priority", "version"]
    call.render.rows(rows, columns)
    explain(call, quorum_notes(servers, answers))
    if "leader" not in roles.values():
        raise NoLeaderError("no server leads: the cluster is not bootstrapped, or has no quorum")


@raft.command("add-peer")
@command
def add_peer(
    call: Call,
    name: Name,
    raft_address: Annotated[
        str, typer.Option("--raft", metavar="ADDRESS", help="Its Raft address, for other servers.")
    ],
    client_address: Annotated[str, typer.Option("--client", metavar="ADDRESS", help="Its address for clients.")],
    public_key: Annotated[str, typer.Option("--public-key", metavar="KEY", help="Its public key.")],
    learner: Annotated[
        bool, typer.Option("--learner", help="Keep it a learner: never promote it automatically.")
    ] = False,
    standby: Annotated[
        bool, typer.Option("--standby", help="Make it a standby, which replaces a voter that fails.")
    ] = False,
    replaces: Annotated[str, typer.Option(metavar="NAME", help="The server to remove once this one is a voter.")] = "",
    force: Force = False,
) -> None:
    """Add a server that was started with [join]. It becomes a voter when it has caught up.

    Exits with 9 if the leader can't connect to the server, which then stays a learner without data.
    """
    body = AddServerRequest(
        name, raft_address, client_address, public_key, learner or standby, replaces, force, standby
    )
    reply = call.link.request(body, Ok)
    if any(warning.startswith(UNREACHABLE) for warning in reply.warnings):
        text = f"{name} was added, and stays a learner until it is reached or removed: {'; '.join(reply.warnings)}"
        call.render.error(text, "not-now", ExitCode.NOT_NOW, "")
        raise typer.Exit(ExitCode.NOT_NOW)
    done = f"{name} stands by" if standby else f"{name} is a learner of the cluster"
    call.render.done(done, name=name, index=reply.index)
    _warn(call, reply)


@raft.command("remove-peer")
@command
def remove_peer(
    call: Call,
    names: Annotated[
        list[str],
        typer.Argument(metavar="NAME...", help="The servers' names or ids.", autocompletion=completion.servers),
    ],
    force: Force = False,
    shrink: Annotated[bool, typer.Option("--shrink", help="Leave fewer voters: promote no standby.")] = False,
) -> None:
    """Remove servers from the cluster, all in one change. Healthy standbys take the places of voters."""
    reply = call.link.request(RemoveServersRequest(tuple(names), force, shrink), Ok)
    call.render.done(f"removed from the cluster: {', '.join(names)}", names=names, index=reply.index)
    if promoted := reply.text.partition("; promoted: ")[2]:
        call.render.note(f"promoted from standby to voter: {promoted}")
    _warn(call, reply)


def _warn(call: Call, reply: Ok) -> None:
    for warning in reply.warnings:
        call.render.note(f"warning: {warning}")


@raft.command("move-peer")
@command
def move_peer(
    call: Call,
    name: Name,
    raft_address: Annotated[
        str, typer.Option("--raft", metavar="ADDRESS", help="Its Raft address, for other servers.")
    ] = "",
    client_address: Annotated[str, typer.Option("--client", metavar="ADDRESS", help="Its address for clients.")] = "",
    force: Force = False,
) -> None:
    """Change a server's addresses. An address that you omit is unchanged."""
    reply = call.link.request(MoveServerRequest(name, raft_address, client_address, force), Ok)
    call.render.done(f"updated the addresses of {name}", name=name, index=reply.index)


@raft.command("change-key")
@command
def change_key(
    call: Call,
    name: Name,
    public_key: Annotated[str, typer.Option("--public-key", metavar="KEY", help="The public key of its new pair.")],
) -> None:
    """Rotate a server's key pair. The old pair is rejected once the new one is in use."""
    reply = call.link.request(ChangeKeyRequest(name, public_key), Ok)
    done = f"{name} may be restarted with its new key pair"
    call.render.done(done, name=name, public_key=public_key, index=reply.index)
    _warn(call, reply)


@raft.command("transfer-leader")
@command
def transfer_leader(
    call: Call,
    name: Annotated[
        str | None,
        typer.Argument(help="The new leader; by default the best candidate.", autocompletion=completion.servers),
    ] = None,
) -> None:
    """Transfer leadership to another server."""
    try:
        reply = call.link.request(TransferRequest(name or ""), Ok)
    except ConflictError as error:
        if error.reason != reasons.ALREADY_LEADER:
            raise
        call.render.done(f"{name} already leads", leader=name)
        return
    # The text begins with the new leader's id.
    leader = name or server_name(ServerId(reply.text.partition(" ")[0])) or "another server"
    call.render.done(f"{leader} leads", leader=leader)


@raft.command("log")
@command
def log(
    call: Call,
    first: Annotated[int, typer.Option(min=0, help="Begin with this index; 0: show the newest.")] = 0,
    count: Annotated[int, typer.Option(min=1, max=1000, help="Number of entries.")] = 20,
) -> None:
    """Show entries of a server's log."""
    rows = [as_object(record) for record in read_log(call.link, count, first)]
    call.render.rows(rows, ["index", "term", "kind", "text"])


@app.command("recover")
@command
def recover(
    call: Call,
    survivors: Annotated[
        list[str] | None,
        typer.Argument(metavar="NAME/TERM/INDEX...", help="All servers whose data directory survived."),
    ] = None,
    config: Annotated[
        Path,
        typer.Option(
            "--config",
            metavar="FILE",
            help="The stopped server's configuration file. COORDD_* variables override it, as for the server.",
        ),
    ] = _CONFIG,
    write: Annotated[
        bool, typer.Option("--write", help="Apply the recovery to this server; without --from, after confirmation.")
    ] = False,
    source: Annotated[
        Path | None,
        typer.Option(
            "--from",
            metavar="SOURCE",
            help="Begin a new cluster from a backup file, or a directory of backups.",
        ),
    ] = None,
    at: Annotated[
        str | None,
        typer.Option(
            "--at",
            metavar="TIME|INDEX",
            help="With --from: the point to restore; by default the latest.",
        ),
    ] = None,
    cluster_id: Annotated[
        str | None,
        typer.Option(
            "--cluster",
            metavar="ID",
            help="With --from: whose backups to use, if there are several clusters'.",
        ),
    ] = None,
    lower_indexes: WrongClock = False,
) -> None:
    """Recover a cluster that has permanently lost its quorum. Run it on each server's host, with the servers
    stopped.

    Without arguments, the command shows this server's state. Given that output from every surviving host, it shows
    which server is most up to date, what may be lost, and what to run on each host. Only --write changes anything.

    If no server survived, --from builds the first server's data directory from a backup. That requires a management
    token of the lost cluster.
    """
    if source is not None:
        from coordd_cli.backups.new_cluster import restore_first_server

        if survivors:
            raise UsageError("--from restores a backup, and takes no surviving servers: give one or the other")
        restore_first_server(
            call, _file_of(config), source, at or "latest", cluster_id or "", write=write, lower_indexes=lower_indexes
        )
    elif at is not None or cluster_id:
        raise UsageError("--at and --cluster need --from")
    else:
        _recover_quorum(call, config, survivors or [], write=write, lower_indexes=lower_indexes)


def _file_of(config: Path) -> Path | None:
    """Return None for a server that has only variables, as in a container."""
    from coordd.processes.file_access import exists
    from coordd.settings.environment import SERVER, has_variables

    return None if config == _CONFIG and has_variables(SERVER) and not exists(config) else config


def _recover_quorum(call: Call, config: Path, survivors: list[str], *, write: bool, lower_indexes: bool) -> None:
    from coordd.backups.recovery import Survivor, force_new_cluster, inspect_server, plan, require_usable_clock

    if write and not survivors:
        raise UsageError("--write needs all surviving servers: run it without arguments on each host first")
    content = inspect_server(_file_of(config))
    again = "coordctl operator recover"
    if config != _CONFIG:
        again = shell_command("coordctl operator recover --config {}", config)
    if not survivors:
        _show(call, content, again)
        return
    decided = plan(content, [Survivor.parse(text) for text in survivors])
    if not write:
        _explain(call, decided, again)
        return
    if decided.chosen != content.member.name:
        raise UsageError(f"{decided.chosen} is newer than this server: run it there")
    if not lower_indexes:  # before the prompt
        require_usable_clock(content)
    cluster = content.configuration.cluster_name
    for text in decided.may_be_lost:
        call.render.note(text)
    call.render.note(f"This server leaves its cluster, with {', '.join(decided.lost)}, and begins a new one.")
    call.render.note(f"Type the cluster's name, {cluster}, to continue:")
    if sys.stdin.readline(limits.COMMAND_INPUT.size).strip() != cluster:
        raise UsageError("wrong cluster name: nothing was changed")
    kept = force_new_cluster(content, lower_indexes=lower_indexes)
    call.render.done(f"Start the server now. Its previous files are in {kept}.", copy=kept)


def _show(call: Call, content: DirectoryContent, again: str) -> None:
    """Print what this server has. `again` is how to type this command on this host."""
    voters = [member.name for member in content.configuration.members if member.voter]
    call.render.record(
        {
            "server": content.member.name,
            "cluster": content.configuration.cluster_name,
            "last_term": content.end.term,
            "last_index": content.end.index,
            "committed": content.committed,
            "last_write": content.written,
            "voters": voters,
            "others": [member.name for member in content.configuration.members if not member.voter],
            "damage": content.damage,
            "survivor": str(content.end),
        }
    )
    if content.written:
        explain(call, [f"The last write was made at or after {content.written}: the cluster's own time may be behind."])
    if content.damage:
        call.render.note("This server can't bootstrap a new cluster: leave it out below.")
    call.render.note(f"Run this on each surviving host. Then: {again} {content.end} …")


def _explain(call: Call, decided: Plan, again: str) -> None:
    if call.render.json:
        call.render.record(as_object(decided))
        return
    call.render.done(f"{decided.chosen} is the newest. Lost: {', '.join(decided.lost)}.")
    for text in decided.may_be_lost:
        call.render.done(text)
    for number, (host, text) in enumerate(decided.steps, start=1):  # a table would break the commands
        call.render.done(f"{number}. On {host}: {text.replace('coordctl operator recover', again)}")
