"""`coordctl dev`: run a server and an agent for development, in one terminal."""

import os
from pathlib import Path
from typing import Annotated

import typer

from coordd_cli.core.call import Call, command
lazy from coordd_cli.core.dev_probe import is_unconfigured
lazy from coordd_cli.dev.cluster import DevOptions, run


@command
def dev(
    call: Call,
    http_port: Annotated[
        int, typer.Option(min=0, max=65535, help="Port of Consul's HTTP API; 8500, or a free port if it is taken.")
    ] = 0,
    dns_port: Annotated[int, typer.Option(min=0, max=65535, help="DNS port; 8600, or a free port if it is taken.")] = 0,
    etcd_port: Annotated[
        int | None,
        typer.Option(
            min=0,
            max=65535,
            help="Port of etcd's API, if coordd[etcd] is installed; 2379, or a free port if it is taken; 0: off.",
        ),
    ] = None,
    raft_port: Annotated[
        int, typer.Option(min=0, max=65535, help="The first server's Raft port; 8310, or a free port if it is taken.")
    ] = 0,
    client_port: Annotated[
        int, typer.Option(min=0, max=65535, help="The first server's client port; 8311, or a free port if it is taken.")
    ] = 0,
    data_dir: Annotated[
        Path | None, typer.Option(help="Dedicated directory for keys and data. By default they are deleted on exit.")
    ] = None,
    datacenter: Annotated[str, typer.Option(help="Name of the datacenter.")] = "dc1",
    domain: Annotated[str, typer.Option(help="DNS domain of service names.")] = "coord",
    acl: Annotated[
        bool, typer.Option("--acl", help="Enable ACLs and deny by default. Start with `acl bootstrap`.")
    ] = False,
    initial_management: Annotated[
        str, typer.Option(metavar="TOKEN", help="With --acl: the secret of the first management token.")
    ] = "",
    scripts: Annotated[
        bool, typer.Option("--scripts", help="Allow script checks, including those registered over HTTP.")
    ] = False,
    verbose: Annotated[bool, typer.Option("--verbose", help="Show the logs of the servers and the agent.")] = False,
    servers: Annotated[
        int | None,
        typer.Option(
            min=1, max=5, help="Number of servers; 1, or as many as --data-dir has. Of 3, any one may be killed."
        ),
    ] = None,
) -> None:
    options = DevOptions(
        http_port,
        dns_port,
        data_dir,
        datacenter,
        domain,
        acl,
        initial_management,
        scripts,
        etcd_port=etcd_port,
        raft_port=raft_port,
        client_port=client_port,
        token=call.resolved.read_token(),
        servers=servers,
        is_host_unconfigured=is_unconfigured(call.resolved, os.environ),
    )
    run(call.render, options, verbose)
