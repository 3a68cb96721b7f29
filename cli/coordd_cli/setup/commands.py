"""`coordctl setup`: install a cluster with one command on each host. The package's docstring is the contract."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from coordd_cli.access.token_options import AgentPolicies
from coordd_cli.backups.arguments import WrongClock
from coordd_cli.core.call import Call, UsageError, command
from coordd_cli.core.parsing.command_groups import noun
from coordd_cli.core.parsing.values import duration_in

if TYPE_CHECKING:
    from coordd_cli.setup.run import Run

app = noun()

DryRun = Annotated[bool, typer.Option("--dry-run", help="Show the files without their secrets, and change nothing.")]
CopyTo = Annotated[
    str,
    typer.Option(metavar="REMOTE", help="Copy the backups each minute to this remote of /etc/coordd/rclone.conf."),
]
TicketFile = Annotated[
    Path | None, typer.Option(metavar="FILE", help="Read the ticket from this file instead of standard input.")
]
DropWatches = Annotated[
    bool, typer.Option("--drop-watches", help="In a migration: accept that the watches in Consul's files end.")
]
AcceptLoss = Annotated[
    list[str] | None,
    typer.Option(
        metavar="KIND",
        help="In a migration: accept a loss that a refusal names: addresses, default-token, names, protections or"
        " runtime-files.",
    ),
]
SkipScripts = Annotated[
    bool, typer.Option("--skip-scripts", help="In a migration: don't try the script checks in the agent's sandbox.")
]


def _preparing(call: Call, dry_run: bool, accept_loss: list[str] | None, skip_scripts: bool) -> Run:
    from coordd_cli.setup.run import Run

    if accept_loss:
        from coordd_cli.setup.behaviour import LOSSES

        if unknown := [kind for kind in accept_loss if kind not in LOSSES]:
            raise UsageError(f"invalid --accept-loss {unknown[0]!r}: expected one of {', '.join(LOSSES)}")
    return Run(call, dry_run=dry_run, accepted_losses=accept_loss or (), skips_scripts=skip_scripts)


@app.command("cluster")
@command
def cluster(
    call: Call,
    name: Annotated[str, typer.Argument(help="The cluster's name.")],
    servers: Annotated[
        list[str],
        typer.Argument(metavar="HOST[=ADDRESS]...", help="The initial servers by host name, including this host."),
    ],
    no_wait: Annotated[
        bool, typer.Option("--no-wait", help="Return after the servers' ticket. A later run finishes the setup.")
    ] = False,
    dry_run: DryRun = False,
    restore: Annotated[
        Path | None,
        typer.Option(metavar="SOURCE", help="Begin with a lost cluster's backups: a directory or a file."),
    ] = None,
    at: Annotated[
        str | None,
        typer.Option(metavar="WHEN", help="With --restore: a time or an index, instead of the latest state."),
    ] = None,
    cluster_id: Annotated[
        str | None,
        typer.Option("--cluster", metavar="ID", help="With --restore: the cluster, if SOURCE has several."),
    ] = None,
    lower_indexes: WrongClock = False,
    copy_to: CopyTo = "",
    from_consul: Annotated[
        bool, typer.Option("--from-consul", help="Prepare to replace Consul, whose servers are the listed hosts.")
    ] = False,
    drop_watches: DropWatches = False,
    accept_loss: AcceptLoss = None,
    skip_scripts: SkipScripts = False,
) -> None:
    """Set up the first server of a new cluster, with access control and hourly backups.

    It prints the servers' ticket, waits up to 30 minutes for them, bootstraps the cluster, and prints the agents' ticket.

    For --restore, first disable all old servers, and put back /etc/coordd/cluster.secret and ~/root.token.
    """
    from coordd_cli.setup import steps
    from coordd_cli.setup.restore import RestoreSource

    if restore is None and (at is not None or cluster_id):
        raise UsageError("--at and --cluster require --restore")
    if restore is None and lower_indexes:
        raise UsageError("--lower-indexes requires --restore")
    if from_consul and restore is not None:
        raise UsageError("--from-consul and --restore exclude each other")
    if drop_watches and not from_consul:
        raise UsageError("--drop-watches requires --from-consul")
    if (accept_loss or skip_scripts) and not from_consul:
        raise UsageError("--accept-loss and --skip-scripts require --from-consul")
    with _preparing(call, dry_run, accept_loss, skip_scripts) as run:
        if from_consul:
            steps.set_up_from_consul(run, name, servers, waits=not no_wait, copy_to=copy_to, drops_watches=drop_watches)
        elif restore is None:
            steps.set_up_cluster(run, name, servers, waits=not no_wait, copy_to=copy_to)
        else:
            source = RestoreSource(restore, at or "latest", cluster_id or "", lower_indexes)
            steps.restore_cluster(run, name, servers, source, waits=not no_wait, copy_to=copy_to)


@app.command("server")
@command
def server(
    call: Call,
    ticket_file: TicketFile = None,
    foreground: Annotated[
        bool, typer.Option("--foreground", help="Wait for the bootstrap, instead of leaving that to a background job.")
    ] = False,
    dry_run: DryRun = False,
    drop_watches: DropWatches = False,
    accept_loss: AcceptLoss = None,
    skip_scripts: SkipScripts = False,
) -> None:
    """Set up this host as a server, with a ticket. It never bootstraps a cluster.

    If the cluster exists already, it prints the command that adds this server. During a restore, a listed server adds itself.
    """
    from coordd_cli.setup import steps

    with _preparing(call, dry_run, accept_loss, skip_scripts) as run:
        steps.set_up_server(run, ticket_file, waits=foreground, drops_watches=drop_watches)


@app.command("agent")
@command
def agent(
    call: Call,
    ticket_file: TicketFile = None,
    dry_run: DryRun = False,
    drop_watches: DropWatches = False,
    accept_loss: AcceptLoss = None,
    skip_scripts: SkipScripts = False,
) -> None:
    """Set up this host's agent with a ticket, and wait until it has joined the cluster.

    In a migration, a host that runs Consul only prepares its agent, which `setup switch` starts.
    """
    from coordd_cli.setup import steps

    with _preparing(call, dry_run, accept_loss, skip_scripts) as run:
        steps.set_up_agent(run, ticket_file, drops_watches=drop_watches)


@app.command("import")
@command
def import_(
    call: Call,
    source_token: Annotated[
        Path | None,
        typer.Option(
            "--from-token-file",
            metavar="FILE",
            help="File with a Consul management token; CONSUL_HTTP_TOKEN or CONSUL_HTTP_TOKEN_FILE by default.",
        ),
    ] = None,
    drop_auth_methods: Annotated[
        bool, typer.Option("--drop-auth-methods", help="Accept that Consul's auth methods and their tokens are lost.")
    ] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Check and count the objects, and change nothing.")
    ] = False,
) -> None:
    """Copy Consul's state, on the host of `setup cluster --from-consul`. First stop all writers and lock holders.

    It then waits up to 30 minutes for `setup switch` on Consul's other servers, and compares both sides.

    Without systemd, with several datacenters or from a snapshot file, see `coordctl import consul --help`.
    """
    from coordd_cli.consul.commands import consul_secret
    from coordd_cli.setup.consul_import import import_state
    from coordd_cli.setup.run import Run

    given = consul_secret(source_token, call) if source_token else None
    with Run(call, dry_run=dry_run) as run:
        import_state(
            run, lambda: consul_secret(None, call) if given is None else given, drops_auth_methods=drop_auth_methods
        )


@app.command("switch")
@command
def switch(
    call: Call,
    back: Annotated[
        bool,
        typer.Option("--back", help="Return this host to Consul. Once the migration is final, all hosts must do that."),
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Check the host, and change nothing.")] = False,
    wait: Annotated[bool, typer.Option("--wait", help="Has no effect: --back always waits for its turn.")] = False,
) -> None:
    """Replace this host's Consul with coordd's agent, which takes over its services, checks and maintenance.

    It waits up to 30 minutes for `setup import`, so all hosts may run it at once.
    """
    from coordd_cli.setup.run import Run
    from coordd_cli.setup.switch import switch_back, switch_host

    if wait and not back:
        raise UsageError("--wait requires --back")
    with Run(call, dry_run=dry_run) as run:
        if back:
            switch_back(run)
        else:
            switch_host(run)


@app.command("backups")
@command
def backups(call: Call, copy_to: CopyTo = "", dry_run: DryRun = False) -> None:
    """Make this server the backup host, or repair its backups. It needs the management token."""
    from coordd_cli.setup.backups import set_up_backups
    from coordd_cli.setup.run import Run

    with Run(call, dry_run=dry_run) as run:
        set_up_backups(run, copy_to)


@app.command("ticket")
@command
def ticket(
    call: Call,
    kind: Annotated[Literal["agent", "server"], typer.Argument(help="agent or server.")],
    hours: Annotated[
        float,
        duration_in(
            "h", "How long an agents' ticket is valid; a plain number means hours.", minimum=0.01, maximum=8_760
        ),
    ] = 24.0,
    policy: AgentPolicies = None,
) -> None:
    """Print a new ticket, on a server. One for agents needs a token that may write `acl`."""
    from coordd_cli.setup import steps
    from coordd_cli.setup.run import Run

    if policy and kind != "agent":
        raise UsageError("--policy applies only to a ticket for agents")
    with Run(call) as run:
        steps.print_ticket(run, kind, hours, policy or ())
