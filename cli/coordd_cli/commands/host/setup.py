"""`coordctl setup`: install a cluster with one command on each host. `coordd_cli/setup/` has the contract."""

from pathlib import Path
from typing import Annotated, Literal

import typer

from coordd_cli.call import Call, UsageError, command
from coordd_cli.parsing.command_groups import noun
from coordd_cli.parsing.values import duration_in

app = noun()

DryRun = Annotated[bool, typer.Option("--dry-run", help="Show the files without their secrets, and change nothing.")]
CopyTo = Annotated[
    str,
    typer.Option(metavar="REMOTE", help="Copy the backups each minute to this remote of /etc/coordd/rclone.conf."),
]
TicketFile = Annotated[
    Path | None, typer.Option(metavar="FILE", help="Read the ticket from this file instead of standard input.")
]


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
        Path | None, typer.Option(metavar="SOURCE", help="Begin with a lost cluster's backups: a directory or a file.")
    ] = None,
    at: Annotated[
        str | None,
        typer.Option(metavar="WHEN", help="With --restore: a time or an index, instead of the latest state."),
    ] = None,
    cluster_id: Annotated[
        str, typer.Option("--cluster", metavar="ID", help="With --restore: the cluster, if SOURCE has several.")
    ] = "",
    copy_to: CopyTo = "",
) -> None:
    """Set up the first server of a new cluster, with access control and hourly backups.

    It prints the servers' ticket, waits up to 30 minutes for them, bootstraps the cluster, and prints the agents' ticket.

    For --restore, first disable all old servers, and put back /etc/coordd/cluster.secret and ~/root.token.
    """
    from coordd_cli.setup import steps
    from coordd_cli.setup.restore import Source

    if restore is None and (at is not None or cluster_id):
        raise UsageError("--at and --cluster require --restore")
    if at == "":
        raise UsageError("--at is empty: give a time, an index or `latest`")
    with steps.Run(call, dry_run=dry_run) as run:
        if restore is None:
            steps.set_up_cluster(run, name, servers, waits=not no_wait, copy_to=copy_to)
        else:
            source = Source(restore, at or "latest", cluster_id)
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
) -> None:
    """Set up this host as a server, with a ticket. It never bootstraps a cluster.

    If the cluster exists already, it prints the command that adds this server. During a restore, a listed server adds itself.
    """
    from coordd_cli.setup import steps

    with steps.Run(call, dry_run=dry_run) as run:
        steps.set_up_server(run, ticket_file, waits=foreground)


@app.command("agent")
@command
def agent(call: Call, ticket_file: TicketFile = None, dry_run: DryRun = False) -> None:
    """Set up this host's agent with a ticket, and wait until it has joined the cluster."""
    from coordd_cli.setup import steps

    with steps.Run(call, dry_run=dry_run) as run:
        steps.set_up_agent(run, ticket_file)


@app.command("backups")
@command
def backups(call: Call, copy_to: CopyTo = "", dry_run: DryRun = False) -> None:
    """Make this server the backup host, or repair its backups. It needs the management token."""
    from coordd_cli.setup import steps
    from coordd_cli.setup.backups import set_up_backups

    with steps.Run(call, dry_run=dry_run) as run:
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
) -> None:
    """Print a new ticket, on a server. One for agents needs a token that may write `acl`."""
    from coordd_cli.setup import steps

    with steps.Run(call) as run:
        steps.print_ticket(run, kind, hours)
