"""`coordctl setup`: install a cluster with one command on each host. `coordd_cli/setup/` has the contract."""

from pathlib import Path
from typing import Annotated, Literal

import typer

from coordd_cli.call import Call, command
from coordd_cli.parsing.command_groups import noun
from coordd_cli.parsing.values import duration_in

app = noun()

DryRun = Annotated[bool, typer.Option("--dry-run", help="Show the files without their secrets, and change nothing.")]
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
) -> None:
    """Set up the first server of a new cluster, with access control and hourly backups.

    It prints the servers' ticket, waits up to 30 minutes for them, bootstraps the cluster, and prints the agents' ticket.
    """
    from coordd_cli.setup import steps

    with steps.Run(call, dry_run=dry_run) as run:
        steps.set_up_cluster(run, name, servers, waits=not no_wait)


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

    If the cluster exists already, it prints the command that adds this server.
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
